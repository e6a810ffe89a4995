"""Each worker of a real uWSGI gets its own clients, and settings that endanger a session get a warning."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import synod
from _cells import clean_environment, http
from _peers import uwsgi_command
from _waiting import wait_for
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


@contextlib.contextmanager
def uwsgi(directory: Path, cell: CellFixture, *options: str) -> Iterator[int]:
    """Serve the application, and yield the port. The log is in `directory`."""
    (directory / "shop.py").write_text(APPLICATION)
    environment = clean_environment(SYNOD_CELL=cell.hosts, PYTHONPATH=os.pathsep.join([str(directory), *sys.path]))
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
