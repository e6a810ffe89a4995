"""A service without a configured cell keeps its records, under `synod run` and under other servers, and never splits them."""

from __future__ import annotations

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
}

SYNOD_RUN = "synod run shop:app --port PORT --linger 0"
UVICORN = "uvicorn shop:app --port PORT"
GUNICORN = "gunicorn shop:app -k uvicorn_worker.UvicornWorker --bind 127.0.0.1:PORT"


class Server:
    """A command that serves the shop."""

    def __init__(self, process: subprocess.Popen[bytes], port: int, log: Path) -> None:
        self.process, self._port, self._log = process, port, log

    @property
    def output(self) -> str:
        return self._log.read_text()

    def visit(self) -> dict[str, int]:
        """Count one visit, with the retries of a careful client."""
        headers, found = {"Idempotency-Key": os.urandom(16).hex()}, {}

        def is_counted() -> bool:
            assert self.process.poll() is None, self.output
            with contextlib.suppress(httpx.TransportError):
                response = httpx.post(f"http://127.0.0.1:{self._port}/visits", headers=headers, trust_env=False)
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
        *(
            pytest.param(command, id=name, marks=pytest.mark.thorough)
            for name, command in {
                "in-code": "python serve.py PORT on",
                "gunicorn": f"{GUNICORN} --preload",
                "hypercorn": "hypercorn shop:app --bind 127.0.0.1:PORT",
                "granian": "granian --interface asgi --port PORT shop:app",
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


def test_the_data_stays_when_a_link_leads_to_a_new_release(tmp_path):
    for expected in (1, 2):
        (release := tmp_path / f"release-{expected}").mkdir()
        (release / "shop.py").write_text(SHOP)
        (tmp_path / "current").unlink(missing_ok=True)
        (tmp_path / "current").symlink_to(release)
        with serving(f"{SYNOD_RUN} --chdir current", tmp_path) as server:
            assert server.visit()["value"] == expected


@pytest.mark.parametrize(
    ("command", "variables"),
    [
        pytest.param(f"{SYNOD_RUN} --reload", {}, id="run-reload"),
        pytest.param(SYNOD_RUN, {"SYNOD_CELL": "local"}, id="run-local"),
        pytest.param(UVICORN, {"SYNOD_CELL": "local"}, id="uvicorn-local"),
        pytest.param(f"{GUNICORN} --reload", {}, id="gunicorn-reload"),
        pytest.param("python reloading.py PORT", {}, id="uvicorn-reload-in-code"),
        pytest.param("python -m unittest live_test", {}, id="server-in-a-test"),
    ],
)
def test_a_temporary_cell_leaves_no_directory(tmp_path, command, variables):
    with serving(command, tmp_path, **variables) as server:
        server.visit()
    assert not (tmp_path / "synod-local").exists()


@pytest.mark.parametrize("command", [SYNOD_RUN, UVICORN], ids=["run", "uvicorn"])
def test_without_a_directory_the_cell_is_temporary_and_says_so(tmp_path, command):
    (tmp_path / "synod-local").touch()  # this stops root too
    with serving(command, tmp_path) as server:
        server.visit()
        wait_for(lambda: "synod-local cannot be created" in server.output, "the reason")


def test_a_server_refuses_an_instance_that_has_started_in_memory(tmp_path):
    with serving("python around.py PORT", tmp_path) as server:
        wait_for(lambda: server.process.poll() is not None or "startup complete" in server.output, "the start")
        assert "was started before its server" in server.output
    with serving("python around.py PORT", tmp_path, SYNOD_CELL="local") as server:
        assert server.visit()["value"] == 1
