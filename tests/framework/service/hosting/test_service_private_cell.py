"""A service without a configured cell keeps its records, under `synod run` and under other servers, and never splits them."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import psutil
import pytest

import synod
from _cells import clean_environment, free_ports, wait_for

pytestmark = pytest.mark.slow

SHOP = """
import contextlib, os, synod
from fastapi import FastAPI
from pydantic import BaseModel

class Counter(BaseModel):
    name: str
    value: int = 0

@contextlib.asynccontextmanager
async def lifespan(_api):
    if os.environ.get("SEED"):
        await seed()
    yield

api = FastAPI(lifespan=lifespan)
app = synod.Service(os.environ.get("SERVICE", "shop"), api)
counters = app.table("/counters/{name}", Counter)

@app.transaction
async def seed():
    await counters.put(Counter(name="visits", value=10))

@api.post("/visits")
async def visit():
    counter = await counters.get("visits") or await counters.add(Counter(name="visits"))
    counter.value += 1
    return {"value": counter.value, "pid": os.getpid()}
"""

JOBS = """
import contextlib, os, synod
from fastapi import FastAPI
from shop import Counter, api, app, counters

@app.transaction
async def add_bonus():
    counter = await counters.get("visits") or await counters.add(Counter(name="visits"))
    counter.value += 100

@synod.once(revision="1")
async def bonus():
    await add_bonus()

api.router.lifespan_context = synod.Jobs("shop", bonus, cell=os.environ.get("CELL")).lifespan
outer = FastAPI(lifespan=api.router.lifespan_context)
outer.mount("/", app)
"""

CLIENTS = """
import httpx, pydantic, synod
early = synod.connect("local")
from shop import api, app

class Limits(pydantic.BaseModel):
    visits: int = 1

limits = synod.Settings(Limits, "/settings/limits")
api.router.lifespan_context = limits.lifespan

@api.get("/clients")
async def clients():
    await limits.change({"visits": 5}, why="a test")
    values = [await app.cell.exists("/settings/limits") is not None]
    for client in (early, synod.connect("local"), synod.connect()):
        async with client as cell, httpx.AsyncClient(transport=synod.Transport(cell)) as http:
            values.append((await http.post("http://shop/visits")).json()["value"])
    return values
"""

EARLY_LOCK = """
import synod
early = synod.BlockingCell("local")
early.create("/held", ephemeral=True)
from jobs import api, app

@api.get("/held")
async def held():
    return await app.cell.exists("/held") is not None
"""

BESIDE_MOCK = """
import asyncio, fastapi, httpx, shop, sys, uvicorn
from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

async def main():
    mock = uvicorn.Server(uvicorn.Config(fastapi.FastAPI(), port=int(sys.argv[1])))
    serving = asyncio.create_task(mock.serve())
    transport = httpx.ASGITransport(ProxyHeadersMiddleware(shop.app))
    async with shop.app, httpx.AsyncClient(transport=transport) as http:
        (await http.post("http://shop/visits")).raise_for_status()
    mock.should_exit = True
    await serving

asyncio.run(main())
"""

AT_EXIT = """
import atexit, synod
from shop import api, app

@atexit.register
def last_words():
    with synod.BlockingCell(timeout=5) as cell:
        print("created", cell.create("/last", sequential=True), flush=True)

@api.get("/session")
async def session():
    return app.cell.session_timeout_ms
"""

CHANGED = SHOP.replace("    value: int = 0", "    owner: str\n    value: int = 0")

CONVERT = """
import asyncio, synod
from changed import api, app, counters

async def convert():
    async with app.connect():
        await counters.migrate(lambda record: {**record, "owner": "ann"})

@synod.once(revision="1")
async def job():
    await convert()

if __name__ == "__main__":
    asyncio.run(convert())
else:
    api.router.lifespan_context = synod.Jobs("shop", job).lifespan
"""

PROGRAMS = {
    "serve.py": "import asyncio, shop, sys, uvicorn\n"
    "asyncio.run(uvicorn.Server(uvicorn.Config(shop.app, port=int(sys.argv[1]), lifespan=sys.argv[2])).serve())",
    "reloading.py": "import sys, uvicorn\n"
    "if __name__ == '__main__':\n    uvicorn.run('shop:app', port=int(sys.argv[1]), reload=True)",
    "live_test.py": "import os, shop, threading, unittest, uvicorn\n"
    "class Test(unittest.TestCase):\n    def test(self):\n"
    "        threading.Thread(target=uvicorn.run, args=[shop.app], kwargs={'port': int(os.environ['PORT'])}).start()\n"
    "        threading.Event().wait()",
    "around.py": "import asyncio, shop, sys, uvicorn\n"
    "async def main():\n    async with shop.app:\n"
    "        await uvicorn.Server(uvicorn.Config(shop.app, port=int(sys.argv[1]))).serve()\n"
    "asyncio.run(main())",
    "mounted.py": "import asyncio, fastapi, shop, sys, uvicorn\n"
    "outer = fastapi.FastAPI()\nouter.mount('/', shop.app)\n"
    "async def main():\n    async with shop.app:\n"
    "        await uvicorn.Server(uvicorn.Config(outer, port=int(sys.argv[1]), proxy_headers=False)).serve()\n"
    "asyncio.run(main())",
    "behind_middleware.py": "import asyncio, fastapi, shop, sys, uvicorn\n"
    "outer = fastapi.FastAPI()\nouter.mount('/', shop.app)\n"
    "outer.middleware('http')(lambda request, call_next: call_next(request))\n"
    "asyncio.run(uvicorn.Server(uvicorn.Config(outer, port=int(sys.argv[1]))).serve())",
    "granian_reloading.py": "import granian, sys\nif __name__ == '__main__':\n"
    "    granian.Granian('shop:app', interface='asgi', port=int(sys.argv[1]), reload=True,\n"
    "                    reload_ignore_patterns=['.*log$']).serve()",
    "watching.py": "import sys, watchfiles\n"
    "watchfiles.run_process('sources', target=f'{sys.executable} -m uvicorn shop:app --port {sys.argv[1]}')",
    "jobs.py": JOBS,
    "clients.py": CLIENTS,
    "early_lock.py": EARLY_LOCK,
    "beside_mock.py": BESIDE_MOCK,
    "at_exit.py": AT_EXIT,
    "changed.py": CHANGED,
    "convert.py": CONVERT,
}

SYNOD_RUN = "synod run shop:app --port PORT --linger 0"
UVICORN = "uvicorn shop:app --port PORT"
GRANIAN = "granian --interface asgi --port PORT shop:app"
GUNICORN = "gunicorn shop:app -k uvicorn_worker.UvicornWorker --bind 127.0.0.1:PORT"


class Server:
    """A command that serves the shop."""

    def __init__(self, process: subprocess.Popen[bytes], port: int, log: Path) -> None:
        self.process, self.port, self._log = process, port, log

    @property
    def output(self) -> str:
        return self._log.read_text()

    def get(self, path: str) -> object:
        return httpx.get(f"http://127.0.0.1:{self.port}{path}", trust_env=False, timeout=30).json()

    def visit(self) -> dict[str, int]:
        """Count one visit, with the retries of a careful client."""
        headers, found = {"Idempotency-Key": os.urandom(16).hex()}, {}

        def is_counted() -> bool:
            assert self.process.poll() is None, self.output
            with contextlib.suppress(httpx.TransportError):
                response = httpx.post(f"http://127.0.0.1:{self.port}/visits", headers=headers, trust_env=False)
                if response.is_success:
                    found.update(response.json())
            return bool(found)

        wait_for(is_counted, "a response")
        return found


@contextlib.contextmanager
def serving(command: str, directory: Path, **variables: str) -> Iterator[Server]:
    """Run a command, and kill all its processes after the block."""
    for name, text in {"shop.py": SHOP, **PROGRAMS}.items():
        (directory / name).write_text(text)
    (port,) = free_ports(1)
    program, *arguments = command.replace("PORT", str(port)).split()
    log = directory / f"{port}.log"
    with (
        log.open("w") as output,
        subprocess.Popen(
            [Path(sys.executable).with_name(program), *arguments],
            cwd=directory,
            env=clean_environment(XDG_RUNTIME_DIR=str(directory), PORT=str(port), **variables),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        ) as process,
    ):
        try:
            yield Server(process, port, log)
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                for member in (parent := psutil.Process(process.pid), *parent.children(recursive=True)):
                    with contextlib.suppress(psutil.NoSuchProcess):
                        member.kill()


def test_records_survive_kills_and_a_change_of_server(tmp_path):
    for expected, command in enumerate((SYNOD_RUN, UVICORN, SYNOD_RUN), 1):
        with serving(command, tmp_path) as server:
            assert server.visit()["value"] == expected
            assert "is lost" not in server.output


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("python serve.py PORT off", id="in-code-without-lifespan"),
        pytest.param("python behind_middleware.py PORT", id="mounted-behind-middleware"),
        *(
            pytest.param(command, id=name, marks=pytest.mark.thorough)
            for name, command in {
                "in-code": "python serve.py PORT on",
                "gunicorn": f"{GUNICORN} --preload",
                "hypercorn": "hypercorn shop:app --bind 127.0.0.1:PORT",
                "granian": GRANIAN,
                "granian-without-lifespan": "granian --interface asginl --port PORT shop:app",
            }.items()
        ),
    ],
)
def test_each_server_keeps_the_records(tmp_path, command):
    for expected in (1, 2):
        with serving(command, tmp_path) as server:
            assert server.visit()["value"] == expected


def test_the_lifespan_writes_to_the_cell_of_the_instance(tmp_path):
    with serving("python serve.py PORT on", tmp_path, SEED="1") as server:
        assert server.visit()["value"] == 11
    with serving(UVICORN, tmp_path) as server:
        assert server.visit()["value"] == 12


def test_workers_share_the_records_also_while_they_are_replaced(tmp_path):
    visits = []
    with serving(f"{GUNICORN} --workers 2", tmp_path) as server, ThreadPoolExecutor(4) as pool:

        def has_seen(workers: int) -> bool:
            visits.extend(pool.map(lambda _: server.visit(), range(4)))
            return len({visit["pid"] for visit in visits}) >= workers

        wait_for(lambda: has_seen(2), "both workers")
        server.process.send_signal(signal.SIGHUP)
        wait_for(lambda: has_seen(4), "both new workers")
    assert sorted(visit["value"] for visit in visits) == list(range(1, len(visits) + 1))


def test_two_services_of_one_directory_outlive_each_other(tmp_path):
    with contextlib.ExitStack() as first:
        assert first.enter_context(serving(UVICORN, tmp_path)).visit()["value"] == 1
        with serving(SYNOD_RUN, tmp_path, SERVICE="blog") as blog:
            assert blog.visit()["value"] == 1
            first.close()
            assert blog.visit()["value"] == 2
            with serving(UVICORN, tmp_path) as shop:
                assert shop.visit()["value"] == 2


@pytest.mark.parametrize("chdir", ["current", "current/backend"])
def test_the_data_stays_when_a_link_leads_to_a_new_release(tmp_path, chdir):
    for expected in (1, 2):
        (release := tmp_path / f"release-{expected}").mkdir()
        (tmp_path / "current").unlink(missing_ok=True)
        (tmp_path / "current").symlink_to(release)
        (tmp_path / chdir).mkdir(exist_ok=True)
        (tmp_path / chdir / "shop.py").write_text(SHOP)
        with serving(f"{SYNOD_RUN} --chdir {tmp_path / chdir}", release) as server:
            assert server.visit()["value"] == expected
    assert (tmp_path / f"synod-local-{chdir.replace('/', '-')}").is_dir()


@pytest.mark.parametrize(
    ("command", "variables"),
    [
        pytest.param("uvicorn jobs:app --port PORT", {}, id="no-cell"),
        pytest.param("uvicorn jobs:app --port PORT", {"CELL": "local"}, id="local"),
        pytest.param("uvicorn jobs:outer --port PORT", {"CELL": "local"}, id="outer-lifespan"),
        pytest.param("synod run jobs:app --port PORT --linger 0", {"CELL": "local"}, id="run"),
    ],
)
def test_a_job_beside_the_service_runs_once_on_its_records(tmp_path, command, variables):
    for expected in (101, 102):
        with serving(command, tmp_path, **variables) as server:
            assert server.visit()["value"] == expected


def test_clients_and_settings_beside_the_service_use_its_cell(tmp_path):
    with serving("uvicorn clients:app --port PORT", tmp_path) as server:
        server.visit()
        response = httpx.get(f"http://127.0.0.1:{server.port}/clients", trust_env=False, timeout=30)
        assert response.json() == [True, 2, 3, 4], server.output


def test_a_client_that_has_started_in_memory_is_never_split_from_the_service(tmp_path):
    with serving("uvicorn early_lock:app --port PORT", tmp_path, CELL="local") as refused:
        wait_for(lambda: refused.process.poll() is not None or "startup complete" in refused.output, "the start")
        assert "Connect that client in the lifespan" in refused.output
    with serving("uvicorn early_lock:app --port PORT", tmp_path, SYNOD_CELL="local") as server:
        assert server.visit()["value"] == 101
        assert server.get("/held") is True
    with serving("synod run early_lock:app --port PORT --linger 0", tmp_path, CELL="local") as server:
        assert server.visit()["value"] == 101
        assert server.get("/held") is True


def test_only_the_process_of_the_replica_has_a_session_that_outlasts_a_breakpoint(tmp_path):
    """Any other client could miss a takeover, and trust its lease for a day."""
    with serving("uvicorn at_exit:app --port PORT", tmp_path) as first:
        first.visit()
        assert first.get("/session") == 86_400_000
        with synod.BlockingCell((tmp_path / "synod-local/address").read_text(), session_timeout_ms=5_000) as script:
            assert script.cell.session_timeout_ms == 5_000
        with serving("uvicorn at_exit:app --port PORT", tmp_path, SERVICE="blog") as second:
            second.visit()
            assert second.get("/session") == 4_000


def test_a_script_beside_a_mock_server_stays_in_memory(tmp_path):
    with serving("python beside_mock.py PORT", tmp_path) as script:
        assert script.process.wait(60) == 0, script.output
    assert not (tmp_path / "synod-local").exists()


def test_an_exit_handler_of_the_application_still_has_the_cell(tmp_path):
    with serving("uvicorn at_exit:app --port PORT", tmp_path) as server:
        server.visit()
        server.process.send_signal(signal.SIGINT)
        server.process.wait(60)
        assert "created /last" in server.output


def test_an_export_from_a_server_has_a_snapshot(tmp_path):
    with serving(UVICORN, tmp_path) as server:
        server.visit()
        command = [sys.executable, "-m", "synod", "state", "shop", "--export", "--snapshot"]
        environment = clean_environment(SYNOD_CELL=(tmp_path / "synod-local/address").read_text())
        assert b'"value":1' in subprocess.check_output(command, env=environment, timeout=60)
        assert "POST /visits" in server.output  # the cell's own HTTP server has left uvicorn's logging alone
        assert server.output.count("Started server process") == 1


def test_another_environment_is_told_how_to_use_the_records(tmp_path):
    with serving(UVICORN, tmp_path, SYNOD_ENV="development") as server:
        server.visit()
    with serving(UVICORN, tmp_path, SYNOD_ENV="staging") as refused:
        refused.process.wait(60)
        assert f"SYNOD_ENV_GROUP='development'. The records are in the private cell in {tmp_path}" in refused.output
    with serving(UVICORN, tmp_path, SYNOD_ENV="staging", SYNOD_ENV_GROUP="development") as server:
        assert server.visit()["value"] == 2


def test_a_paused_server_is_named_as_the_cause_of_an_outage(tmp_path):
    with serving(UVICORN, tmp_path) as first:
        first.visit()
        with serving(UVICORN, tmp_path, SERVICE="blog") as blog:
            blog.visit()
            first.process.send_signal(signal.SIGSTOP)
            with serving(SYNOD_RUN, tmp_path, SERVICE="late") as late:
                explanation = f"This is the private cell in {tmp_path / 'synod-local'}"
                wait_for(lambda: explanation in late.output, "the explanation")


@pytest.mark.parametrize("cure", ["script", "accept", "job"])
def test_the_cures_for_a_refused_model_work(tmp_path, cure):
    directory = tmp_path / "synod-local"
    with serving(UVICORN, tmp_path) as previous:
        previous.visit()
        with serving("uvicorn changed:app --port PORT", tmp_path) as refused:
            refused.process.wait(60)
            assert f"{directory / 'address'}. To discard all records instead, delete {directory}." in refused.output
        if cure != "job":
            command = ["convert.py"] if cure == "script" else ["-m", "synod", "state", "shop", "--accept-release"]
            environment = clean_environment(SYNOD_CELL=(directory / "address").read_text())
            subprocess.run([sys.executable, *command], cwd=tmp_path, env=environment, check=True, timeout=60)
    with serving(f"uvicorn {'convert' if cure == 'job' else 'changed'}:app --port PORT", tmp_path) as server:
        wait_for(lambda: server.process.poll() is not None or "startup complete" in server.output, "the start")
        assert "startup complete" in server.output
        if cure != "accept":
            assert server.visit()["value"] == 2


@pytest.mark.parametrize(
    ("command", "variables"),
    [
        pytest.param(f"{SYNOD_RUN} --reload", {}, id="run-reload"),
        pytest.param(SYNOD_RUN, {"SYNOD_CELL": "local"}, id="run-local"),
        pytest.param(UVICORN, {"SYNOD_CELL": "local"}, id="uvicorn-local"),
        pytest.param(f"{GUNICORN} --reload", {}, id="gunicorn-reload"),
        pytest.param("python reloading.py PORT", {}, id="uvicorn-reload-in-code"),
        pytest.param(GRANIAN, {"GRANIAN_RELOAD": "true", "GRANIAN_RELOAD_PATHS": "sources"}, id="granian-variable"),
        pytest.param(
            "python granian_reloading.py PORT",
            {},
            id="granian-reload-in-code",
            marks=pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the watches of a process"),
        ),
        pytest.param("python watching.py PORT", {}, id="watchfiles"),
        pytest.param("python -m unittest live_test", {}, id="server-in-a-test"),
    ],
)
def test_a_temporary_cell_leaves_no_directory(tmp_path, command, variables):
    (tmp_path / "sources").mkdir()
    with serving(command, tmp_path, **variables) as server:
        server.visit()
    assert not (tmp_path / "synod-local").exists()


@pytest.mark.parametrize("command", [SYNOD_RUN, UVICORN], ids=["run", "uvicorn"])
def test_a_read_only_directory_keeps_its_records_in_the_state_directory(tmp_path, command):
    (tmp_path / "synod-local").touch()  # this stops root too
    for expected in (1, 2):
        with serving(command, tmp_path, XDG_STATE_HOME=str(tmp_path / "state")) as server:
            assert server.visit()["value"] == expected


@pytest.mark.parametrize("command", [SYNOD_RUN, UVICORN], ids=["run", "uvicorn"])
def test_without_any_directory_the_cell_is_temporary_and_says_so(tmp_path, command):
    (tmp_path / "synod-local").touch()
    with serving(command, tmp_path, XDG_STATE_HOME=str(tmp_path / "synod-local")) as server:
        server.visit()
        wait_for(lambda: "synod-local cannot be created" in server.output, "the reason")


@pytest.mark.thorough
def test_a_second_worker_without_any_directory_names_the_cures_that_keep_the_data(tmp_path):
    (tmp_path / "synod-local").touch()
    with serving(f"{GUNICORN} --workers 2", tmp_path, XDG_STATE_HOME=str(tmp_path / "synod-local")) as server:
        server.process.wait(90)
        refusal = next(line for line in server.output.splitlines() if "This worker was not started" in line)
        assert f"To keep the data, create {tmp_path / 'synod-local'}" in refusal


def test_a_mounted_service_that_has_started_in_memory_acknowledges_no_write(tmp_path):
    def status() -> int | None:
        with contextlib.suppress(httpx.TransportError):
            return httpx.post(f"http://127.0.0.1:{server.port}/visits", trust_env=False).status_code
        return None

    with serving("python mounted.py PORT", tmp_path) as server:
        wait_for(status, "a response")
        assert status() == 503
        assert "was started before its server" in server.output


def test_a_server_refuses_an_instance_that_has_started_in_memory(tmp_path):
    with serving("python around.py PORT", tmp_path) as server:
        wait_for(lambda: server.process.poll() is not None or "startup complete" in server.output, "the start")
        assert "was started before its server" in server.output
    with serving("python around.py PORT", tmp_path, SYNOD_CELL="local") as server:
        assert server.visit()["value"] == 1
