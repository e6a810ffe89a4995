"""The applications in examples/ work as their READMEs say, with several instances under `synod run`."""

import contextlib
import re
import shutil
import signal
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from _cells import clean_environment, free_ports
from _waiting import PATIENCE_S, wait_for
from framework.stores import postgres_server

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.fixture(scope="module")
def database_url():
    with postgres_server.server() as socket:
        yield f"postgresql+psycopg://postgres@/postgres?host={socket}"


def copy_of(name, tmp_path):
    return Path(shutil.copytree(EXAMPLES / name, tmp_path / name))


def module(folder, environment, *words):
    command = [sys.executable, "-m", *words]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextlib.contextmanager
def served(folder, environment, target, instances="2"):
    """Run the instances, and yield a client that opens a new connection for each request. The log must stay clean."""
    (port,) = free_ports(1)
    log = folder / "log"
    options = ["--instances", instances, "--port", str(port), "--linger", "0.2"]
    command = [sys.executable, "-m", "synod", "run", target, *options]
    limits = httpx.Limits(max_keepalive_connections=0)
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output) as run,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", limits=limits, timeout=PATIENCE_S, trust_env=False) as http,
    ):
        try:
            wait_for(lambda: "Ctrl-C" in log.read_text() or run.poll() is not None, "the instances", 2 * PATIENCE_S)
            assert run.poll() is None, log.read_text()
            yield http
        finally:
            run.send_signal(signal.SIGTERM)
        assert run.wait(PATIENCE_S) == 0
    assert not re.search(r"Traceback|ERROR|synod\.fenced|no key is declared", log.read_text()), log.read_text()


@pytest.mark.thorough
@pytest.mark.requires("postgres")
def test_the_order_service_passes_its_own_tests(tmp_path, database_url):
    """And alembic finds no difference between its models and a database with synod's tables."""
    folder = copy_of("orders", tmp_path)
    environment = clean_environment(TEST_DATABASE_URL=database_url, DATABASE_URL=database_url)
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    assert "6 passed" in module(folder, environment, "pytest", "-q", "--tb=short", "-p", "synod.testing")
    module(folder, environment, "alembic", "check")


@pytest.mark.requires("postgres")
def test_the_order_service_loses_no_update_over_two_instances(tmp_path, database_url, synod_cell):
    folder = copy_of("orders", tmp_path)
    environment = clean_environment(DATABASE_URL=database_url, SYNOD_CELL=synod_cell.hosts)
    module(folder, environment, "synod", "migrate")
    with served(folder, environment, "shop.main:app") as http:
        token = http.post("/api/v1/customers", json={"name": "Test"}).json()["token"]
        http.headers["Authorization"] = f"Bearer {token}"
        order = "/api/v1/orders/" + http.post("/api/v1/orders").json()["id"]

        def add(number):
            """Every item is sent twice, with the same Idempotency-Key. 423 says that the key was busy for too long."""
            request = {"json": {"sku": "mug", "quantity": 1}, "headers": {"Idempotency-Key": f"item-{number // 2}"}}
            wait_for(lambda: http.post(f"{order}/items", **request).status_code == 200, "an accepted write")

        with ThreadPoolExecutor(6) as pool:
            list(pool.map(add, range(24)))
        assert http.get(order).json()["total"] == "96.00"


@pytest.mark.parametrize(("name", "count"), [("tickets", 4), ("auction", 5)])
def test_an_example_with_state_passes_its_own_tests(name, count, tmp_path):
    environment = clean_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    output = module(copy_of(name, tmp_path), environment, "pytest", "-q", "--tb=short", "-p", "synod.testing")
    assert f"{count} passed" in output


@pytest.fixture(params=["cell", pytest.param("postgres", marks=pytest.mark.requires("postgres"))])
def blog_database(request):
    """The URL of a new database, or "" for the cell."""
    if request.param == "cell":
        yield ""
    else:
        with postgres_server.server() as socket:
            yield f"postgresql://postgres@/postgres?host={socket}"


def test_the_blog_passes_its_own_tests(blog_database, tmp_path):
    environment = clean_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", TEST_DATABASE_URL=blog_database)
    output = module(copy_of("conduit", tmp_path), environment, "pytest", "-q", "--tb=short", "-p", "synod.testing")
    assert ("17 passed, 1 skipped" if blog_database else "18 passed") in output


def test_the_blog_runs_as_its_readme_says_and_keeps_its_sessions(blog_database, tmp_path, synod_cell):
    """A token works at every instance and after a restart, and is never logged. PostgreSQL needs no lasting cell."""
    folder = copy_of("conduit", tmp_path)
    target, instances = re.search(
        r"(?m)^synod run (\S+) --instances (\d)$", (folder / "README.md").read_text()
    ).groups()
    store = {"CONDUIT_DATABASE": blog_database, **({} if blog_database else {"SYNOD_CELL": synod_cell.hosts})}
    account = {"username": "ann", "email": "ann@example.com", "password": "password of ann"}
    article = {"title": "Tea", "description": "How to brew", "body": "Boil water.", "tagList": ["tea"]}
    with served(folder, clean_environment(**store), target, instances) as http:
        token = http.post("/api/users", json={"user": account}).json()["user"]["token"]
        http.headers["Authorization"] = f"Token {token}"
        slug = http.post("/api/articles", json={"article": article}).json()["article"]["slug"]

        def comment(number):
            return http.post(f"/api/articles/{slug}/comments", json={"comment": {"body": str(number)}}).json()

        with ThreadPoolExecutor(4) as pool:
            assert sorted(reply["comment"]["id"] for reply in pool.map(comment, range(12))) == list(range(1, 13))
    assert token not in (folder / "log").read_text()
    with served(folder, clean_environment(**store), target, instances) as http:
        assert http.get("/api/user", headers={"Authorization": f"Token {token}"}).json()["user"]["username"] == "ann"
        assert http.get("/api/tags").json() == {"tags": ["tea"]}


def test_the_chat_saves_a_cancelled_reply(tmp_path):
    chat = f"/chats/{uuid.uuid4()}"
    with served(copy_of("chat", tmp_path), clean_environment(), "chat:app") as http:
        assert "Cancel" in http.get("/").text
        with http.stream("POST", f"{chat}/messages", json={"text": "word " * 2_000}) as response:
            parts = response.iter_text()
            streamed = next(parts)
            assert http.post(f"{chat}/messages", json={"text": "too early"}).status_code == 409
            assert http.post(f"{chat}/cancel").status_code == 204
            with pytest.raises(httpx.TransportError):
                list(parts)
        retried = [
            http.post(f"{chat}/messages", json={"text": "hello"}, headers={"Idempotency-Key": "second"}).text
            for _ in range(2)
        ]
        _, cancelled, *rest = http.get(f"{chat}/messages").json()
    assert cancelled["text"].startswith(streamed)
    assert not cancelled["is_complete"]
    assert retried == ["You said: hello "] * 2
    assert [message["text"] for message in rest] == ["hello", "You said: hello "]
