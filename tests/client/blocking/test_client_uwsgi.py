"""Each worker of a real uWSGI gets its own clients, and settings that endanger a session get a warning."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import synod
from _cells import clean_environment, http
from _peers import uwsgi_command
from _waiting import wait_for
from synod.certs import Secret
from synod.server import free_ports
from synod.testing import CellFixture

pytestmark = [pytest.mark.slow, pytest.mark.requires("uwsgi")]

APPLICATION = """
import os, sys, threading, time
import flask, pydantic, synod, uwsgi

class Plan(pydantic.BaseModel):
    name: str

system = synod.DistributedSystem(["a"])
plans = synod.Service("shop").table("/plans/{name}", Plan)
for _ in range(5):
    system.read("flag", max_age=300)
plans.blocking.get("free")
loader = synod.process_cell()
lock = loader.lock("/loading")
lock.acquire(blocking=False)
application = flask.Flask("shop")

@application.get("/")
def facts():
    with synod.process_cell().lock("/order", timeout=30):
        return {
            "pid": os.getpid(),
            "holds_loaders_lock": lock.is_valid,
            "has_loaders_session": synod.process_cell().session_id == loader.session_id,
            "flag": system.read("flag", max_age=300),
            "plan": plans.blocking.get("free"),
            "has_threads": uwsgi.has_threads,
        }

def are_threads_idle():
    frames = [frame for thread, frame in sys._current_frames().items() if thread != threading.get_ident()]
    return all(frame.f_code.co_name == "select" and frame.f_locals["timeout"] != 0 for frame in frames)

while not are_threads_idle():  # uWSGI's fork is unsafe while another thread runs
    time.sleep(0.01)
"""

JOINING_APPLICATION = """
import os, flask, synod

system = synod.DistributedSystem([os.environ["SYNOD_HOST"]], join=True)
system.write("flag", "joined")
application = flask.Flask("shop")

@application.get("/")
def facts():
    return {"flag": system.read("flag")}
"""


def uwsgi(directory: Path, cell: CellFixture, *options: str) -> contextlib.AbstractContextManager[int]:
    return serving(APPLICATION, directory, {"SYNOD_CELL": cell.hosts}, options)


@contextlib.contextmanager
def serving(application: str, directory: Path, variables: dict[str, str], options: tuple[str, ...]) -> Iterator[int]:
    """Serve the application, and yield the port. The log is in `directory`."""
    (directory / "shop.py").write_text(application)
    environment = clean_environment(**variables, PYTHONPATH=os.pathsep.join([str(directory), *sys.path]))
    with socket.create_server(("127.0.0.1", 0)) as listener, (directory / "log").open("w") as log:
        server = subprocess.Popen(
            [
                *uwsgi_command(),
                "--http-socket",
                f"fd://{listener.fileno()}",
                "--module",
                "shop",
                "--need-app",
                *options,
            ],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        try:
            yield listener.getsockname()[1]
        finally:
            os.killpg(server.pid, signal.SIGKILL)
            server.wait()


def facts(port: int) -> dict[str, object]:
    status, text = http(port, "/")
    assert status == 200, text
    return json.loads(text)


def test_workers_get_their_own_clients_and_leave_the_masters_alone(tmp_path: Path, synod_cell: CellFixture) -> None:
    """A worker that is replaced runs Python's exit handlers, which must not end the master's session."""
    recycling = ("--max-requests", "1", "--min-worker-lifetime", "0")
    with synod.DistributedSystem(["a"]) as operator:
        operator.write("flag", "old")
        with uwsgi(tmp_path, synod_cell, "--master", "--enable-threads", "--processes", "2", *recycling) as port:
            assert facts(port)["flag"] == "old"
            operator.write("flag", "new")
            for _ in range(3):
                found = facts(port)
                assert (found["flag"], found["holds_loaders_lock"], found["has_loaders_session"]) == (
                    "new",
                    False,
                    False,
                )
            wait_for(lambda: "Respawned" in (tmp_path / "log").read_text(), "a replaced worker")
            assert len(synod.process_cell().children("/loading")) == 1
    log = (tmp_path / "log").read_text()
    assert log.count("Pass --lazy-apps") == 1
    assert "Pass --enable-threads" not in log


def test_the_defaults_work_and_name_the_option_for_threads(tmp_path: Path, synod_cell: CellFixture) -> None:
    with uwsgi(tmp_path, synod_cell) as port:
        has_threads = facts(port)["has_threads"]  # newer releases have threads by default
    log = (tmp_path / "log").read_text()
    assert log.count("Pass --enable-threads") == (0 if has_threads else 1)
    assert "Pass --lazy-apps" not in log


def test_the_advised_options_get_no_warning(tmp_path: Path, synod_cell: CellFixture) -> None:
    with uwsgi(tmp_path, synod_cell, "--master", "--processes", "2", "--enable-threads", "--lazy-apps") as port:
        assert facts(port)["has_loaders_session"]
    assert "to uWSGI" not in (tmp_path / "log").read_text()


def test_a_machine_starts_its_replica_although_the_interpreter_is_the_server(tmp_path: Path) -> None:
    variables = {
        "SYNOD_HOST": f"127.0.0.1:{free_ports(3).start}",
        "SYNOD_SECRET": Secret.new(time.time()).reveal(),
        "SYNOD_DATA_DIR": str(tmp_path / "data"),
    }
    with serving(JOINING_APPLICATION, tmp_path, variables, ("--master", "--enable-threads", "--lazy-apps")) as port:
        assert facts(port) == {"flag": "joined"}


def test_a_client_before_the_fork_gets_its_warning_under_gevent_too(synod_cell: CellFixture) -> None:
    program = """if True:
        import gevent.monkey; gevent.monkey.patch_all()
        import sys, types, synod
        uwsgi = sys.modules["uwsgi"] = types.SimpleNamespace(has_threads=0, opt={}, numproc=2)
        uwsgi.worker_id = uwsgi.mule_id = uwsgi.masterpid = lambda: 0
        synod.process_cell().exists("/")
    """
    environment = clean_environment(SYNOD_CELL=synod_cell.hosts)
    log = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True)
    assert "Pass --lazy-apps" in log.stderr
    assert "Pass --enable-threads" not in log.stderr
