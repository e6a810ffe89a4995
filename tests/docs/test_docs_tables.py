"""The applications of the guides to tables behave as the pages say, and the tests on those pages pass."""

from __future__ import annotations

import ast
import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from pathlib import Path
from types import ModuleType

import pytest
from fastapi.testclient import TestClient

from _cells import clean_environment
from _docs import example, page
from _waiting import PATIENCE_S

TABLES = page("guide/tables")
FUNCTIONS = page("guide/transactions-and-tasks")
FRAMEWORKS = page("guide/flask-and-django")
LIBRARY = "\n".join(
    [example(TABLES, name) for name in ("library", "library-taken", "library-sessions")]
    + [example(FUNCTIONS, name) for name in ("library-transaction", "library-task", "library-timer")]
)
PROJECTS = {
    "fastapi": [LIBRARY, example(FUNCTIONS, "library-tests")],
    "flask": [example(FRAMEWORKS, name) for name in ("flask-notes", "flask-tests")],
    "django": [
        example(FRAMEWORKS, name) for name in ("django-service", "django-urls", "django-shop-settings", "django-tests")
    ],
}
NOTES = """
@dataclass
class Note:
    id: int
    text: str

notes = app.table("/notes/{id}", Note).blocking
"""
MIDDLEWARE = """# shop/middleware.py
from django.utils.translation import gettext_lazy
from shop.service import Note, app, notes, report_sold_out

@app.transaction
def greet():
    notes.put(Note(1, gettext_lazy("hello")))

def count_requests(get_response):
    def counting(request):
        greet()
        if request.method == "POST":
            report_sold_out.send(gettext_lazy("nothing"))
        return get_response(request)
    return counting
"""
MIDDLEWARE_TEST = """# test_shop.py
import asyncio
from django.core import mail
from shop.service import app, notes, restock
from django.test import Client

def test_middleware_uses_tables_and_translations(synod_cell, caplog):
    mail.outbox = []
    FIRST
    restock("tea", 2)
    assert Client().post("/items/tea/buy").json() == {"stock": 1}
    asyncio.run(app.run_calls())
    assert (notes.get(1).text, [message.subject for message in mail.outbox]) == ("hello", ["nothing is sold out"])
    assert "comes back" not in caplog.text
"""
SETTINGS = """
MIDDLEWARE = ["shop.middleware.count_requests"]
EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
"""
WITH_MIDDLEWARE = [PROJECTS["django"][0] + NOTES, PROJECTS["django"][1], PROJECTS["django"][2] + SETTINGS, MIDDLEWARE]
PROJECTS["middleware-after-a-script"] = [*WITH_MIDDLEWARE, MIDDLEWARE_TEST.replace("FIRST", "notes.count()")]
PROJECTS["middleware-in-a-request"] = [*WITH_MIDDLEWARE, MIDDLEWARE_TEST.replace("FIRST", "Client().get('/')")]


@pytest.fixture
def library(monkeypatch):
    module = ModuleType("library")
    monkeypatch.setitem(sys.modules, "library", module)
    exec(compile(LIBRARY, "library.py", "exec", dont_inherit=True), vars(module))
    return module


@pytest.fixture
def client(synod_cell, library):
    with TestClient(library.app) as client:
        yield client


def join(client, *names):
    for name in names:
        assert client.post(f"/members?name={name}&email={name}@example.com").status_code == 201


def save(files, directory):
    """Save each program under the name in its first line."""
    for code in files:
        path = directory / code.splitlines()[0].removeprefix("# ")
        path.parent.mkdir(exist_ok=True)
        path.write_text(code)


def test_the_requests_get_the_responses_that_are_shown(client):
    lines = example(TABLES, "library-requests").splitlines()
    for command, response in zip(lines[::2], lines[1::2], strict=True):
        path = command.partition(":8000")[2].rstrip("'")
        assert client.request("POST" if "POST" in command else "GET", path).text == response


def test_only_one_member_gets_a_book(client):
    names = [f"member-{number}" for number in range(6)]
    join(client, *names)
    with ThreadPoolExecutor(len(names)) as pool:
        statuses = pool.map(lambda name: client.post(f"/books/emma/borrow?name={name}").status_code, names)
    assert sorted(statuses) == [200] + [409] * 5


def test_the_queries_page_through_the_members(client, library):
    join(client, *(f"member-{number:02}" for number in range(21)))
    names = {"date": date, "members": library.members, "loans": library.loans}
    code = compile(example(TABLES, "library-queries"), "queries", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    asyncio.run(eval(code, names))
    assert ([member.name for member in names["page"].items], names["page"].next) == (["member-20"], None)


def test_a_taken_address_is_refused(client):
    join(client, "ann", "bob")
    assert client.post("/members?name=ann&email=other@example.com").status_code == 409
    assert client.post("/members?name=other&email=ann@example.com").status_code == 409
    assert client.put("/members/bob/email?email=ann@example.com").json() == {"detail": "this email is in use"}
    assert client.put("/members/bob/email?email=new@example.com").json()["email"] == "new@example.com"


def test_a_retried_request_sends_one_mail(client, library):
    join(client, "ann")
    for _ in range(2):
        assert client.post("/members/ann/greet", headers={"Idempotency-Key": "greeting"}).is_success
    asyncio.run(library.app.run_calls())
    assert library.OUTBOX == [("ann@example.com", "Welcome!")]


def test_the_migration_changes_an_address_once(client, library, capsys):
    join(client, "Ann", "bob")
    for _ in range(2):
        exec(example(TABLES, "library-migrate"), {})
    assert capsys.readouterr().out == "changed: 1\nchanged: 0\n"
    assert library.members.blocking.get("Ann").email == "ann@example.com"


def test_a_session_expires_by_the_clock_of_the_fixture(synod_cell, client, library):
    sessions = library.sessions.blocking

    @library.app.transaction
    def log_in():
        sessions.add(library.Session(token="secret", member="ann"))

    log_in()
    synod_cell.clock.advance(days=13)
    assert sessions.get("secret").member == "ann"
    synod_cell.clock.advance(days=2)
    assert (sessions.get("secret"), sessions.count()) == (None, 0)


@pytest.mark.slow
def test_the_script_returns_the_books(client, tmp_path):
    save([LIBRARY], tmp_path)
    join(client, "ann")
    assert client.post("/books/emma/borrow?name=ann").is_success
    command = [sys.executable, "-c", example(FUNCTIONS, "library-script")]
    subprocess.run(command, cwd=tmp_path, timeout=2 * PATIENCE_S, check=True)
    assert client.get("/members/ann/books").json() == []


@pytest.mark.slow
@pytest.mark.parametrize("framework", PROJECTS)
def test_the_tests_of_the_pages_pass(framework, tmp_path: Path):
    save(PROJECTS[framework], tmp_path)
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "synod.testing"]
    environment = clean_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=4 * PATIENCE_S, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
