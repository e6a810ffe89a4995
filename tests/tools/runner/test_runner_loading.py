"""`synod reload` waits for a load of the tables that makes progress, shows it, and fails for one that does not."""

import json
import os
import subprocess
import threading

import httpx2
import pytest

from _cells import FEW_SHARDS, SYNOD, RealCell, clean_environment, free_ports
from _forks import started
from _waiting import wait_for
from synod.tools.runner import _reload_socket, request_reload

APP = """
import asyncio, dataclasses, itertools, os
import synod
from fastapi import FastAPI
from synod.framework.service.instance import _first_load
from synod.framework.state.queries import LoadProgress, SqliteViews

run, steps = SqliteViews.run, itertools.count()

async def held(views):
    while os.path.exists("hold"):
        await asyncio.sleep(0.01)
    await run(views)

SqliteViews.run = held
SqliteViews.progress = property(lambda _: LoadProgress(5, 9, "/users/{id}", 0 if os.path.exists("stall") else next(steps)))
_first_load.STALL_S, _first_load._STEP_S = 0.5, 0.05

@dataclasses.dataclass
class User:
    id: int
    email: str

api = FastAPI()
app = synod.Service("shop", api)
users = app.table("/users/{id}", User, unique=["email"])

@api.get("/pid")
async def pid():
    return os.getpid()
"""

PROGRESS = "loading /users/{id}: 5 of 9 records"


class Machine:
    def __init__(self, directory, hosts):
        self.hold, self.stall = directory / "hold", directory / "stall"
        self._directory, self._environment = directory, clean_environment(SYNOD_CELL=hosts)
        (self._port,) = free_ports(1)
        self.process = None

    def start(self, *flags):
        (self._directory / "shop.py").write_text(FEW_SHARDS + APP)
        command = [*SYNOD, "run", "shop:app", "--port", str(self._port), "--linger", "0", *flags]
        self.process = started(command, cwd=self._directory, env=self._environment)

    def get(self, path):
        return httpx2.get(f"http://127.0.0.1:{self._port}{path}", timeout=60, trust_env=False)

    def wait_until_ready(self):
        def is_ready():
            try:
                return self.get("/.synod/ready").status_code == 200
            except httpx2.TransportError:
                return False

        wait_for(is_ready, "the health check")

    def reload(self):
        return subprocess.Popen([*SYNOD, "reload", str(self.process.pid)], stderr=subprocess.PIPE, text=True)

    def services(self, *flags):
        return subprocess.check_output([*SYNOD, "services", *flags], env=self._environment, text=True)


@pytest.fixture
def machine(tmp_path):
    with RealCell(tmp_path / "cell", replicas=1) as cell:
        machine = Machine(tmp_path, cell.hosts)
        yield machine
        machine.hold.unlink(missing_ok=True)
        machine.process.terminate()
        machine.process.wait()


@pytest.mark.slow
def test_a_reload_waits_for_a_load_and_fails_if_it_stalls(machine):
    machine.start()
    machine.wait_until_ready()
    old = machine.get("/pid").json()
    machine.hold.touch()
    with machine.reload() as reload:
        assert reload.stderr.readline().endswith(f" is {PROGRESS}\n")
        assert PROGRESS in machine.services()
        (service,) = json.loads(machine.services("--json"))["services"]
        assert [(load["loaded"], load["total"]) for load in service["loading"]] == [(5, 9)]
        assert len(service["instances"]) == 1
        machine.stall.touch()
        assert f"a new instance made no progress for 0.5 s while {PROGRESS}" in reload.stderr.read()
    assert (reload.returncode, machine.get("/pid").json()) == (1, old)

    machine.stall.unlink()
    with machine.reload() as reload:
        assert PROGRESS in reload.stderr.readline()
        machine.hold.unlink()
        reload.stderr.read()
    assert reload.returncode == 0
    assert machine.get("/pid").json() != old
    assert json.loads(machine.services("--json"))["services"][0]["loading"] == []


@pytest.mark.slow
def test_in_development_routes_are_served_during_a_load_and_the_command_waits(machine):
    machine.start("--reload")
    machine.wait_until_ready()
    machine.hold.touch()
    with machine.reload() as reload:
        assert PROGRESS in reload.stderr.readline()
        assert [machine.get(path).status_code for path in ("/pid", "/.synod/ready")] == [200, 503]
        assert reload.poll() is None
        machine.hold.unlink()
        reload.stderr.read()
    assert (reload.returncode, machine.get("/.synod/ready").status_code) == (0, 200)


def test_a_supervisor_that_tells_no_progress_is_still_waited_for(monkeypatch):
    """A failed request for the progress must not end the wait for the result."""
    monkeypatch.setattr(_reload_socket, "STATUS_S", 0.01)

    def serve(listening):
        with listening.accept()[0] as first:
            first.recv(7)
            listening.accept()[0].close()
            first.sendall(b'{"failure": null, "warnings": []}\n')

    with _reload_socket.reload_socket() as listening:
        thread = threading.Thread(target=serve, args=(listening,))
        thread.start()
        assert request_reload(os.getpid(), 60) is None
        thread.join()
