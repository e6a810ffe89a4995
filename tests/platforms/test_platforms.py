"""Development works without the calls that macOS and Windows lack; see `pretend/sitecustomize.py`."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import signal
import socket
import subprocess
import sys
import types
from pathlib import Path

import httpx
import pytest

from _waiting import wait_for
from synod.server import free_ports
from synod.system import platform

SYNOD = [sys.executable, "-m", "synod"]

APPLICATION = """
import contextlib, threading
import synod
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

async def item(request):
    return JSONResponse(synod.current_run().key)

app = synod.Service("shop", Starlette(routes=[Route("/items/{sku}", item, methods=["PUT"])]), key="/items/{sku}")
"""

ITS_TESTS = """
import asyncio, os, signal
import pytest
import synod
from starlette.testclient import TestClient
from shop import app

def test_a_lock(synod_cell):
    with synod.process_cell().lock("/report") as lock:
        assert lock.fencing_token > 0

def test_a_service(synod_cell):
    with TestClient(app) as client:
        assert client.put("/items/5").json() == "/items/5"

def test_jobs_run_until_a_signal(synod_cell):
    @synod.once(revision="1")
    async def migrate():
        os.kill(os.getpid(), signal.SIGTERM)

    synod.Jobs("shop", migrate).run()
    assert synod_cell.connect_blocking().exists("/jobs/shop")

def test_data_on_disk_is_refused():
    with pytest.raises(synod.SynodError, match="WSL"):
        synod.local("cell")
"""


def pretending(system, **more):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
    return variables | {"PRETEND": system, "PYTHONPATH": str(Path(__file__).with_name("pretend"))} | more


def run(words, environment, folder):
    return subprocess.run(words, env=environment, cwd=folder, capture_output=True, text=True, timeout=120, check=False)


@contextlib.contextmanager
def running(words, environment, folder):
    with subprocess.Popen(words, env=environment, cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.slow
def test_an_application_and_its_tests_run_on_windows(tmp_path):
    """The client, the fixture, `Service` and `Jobs` need no POSIX call."""
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "test_shop.py").write_text(ITS_TESTS)
    words = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        "-p",
        "synod.testing",
        "-p",
        "no:cacheprovider",
        "test_shop.py",
    ]
    done = run(words, pretending("windows", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"), tmp_path)
    assert "4 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
def test_commands_on_windows_work_or_name_the_alternative(tmp_path, synod_cell):
    windows = pretending("windows", SYNOD_CELL=synod_cell.hosts)
    listed = run([*SYNOD, "ls", "/"], windows, tmp_path)
    assert (listed.returncode, listed.stdout.split()) == (0, ["zookeeper"]), listed.stderr
    refused = run([*SYNOD, "run", "shop:app"], windows, tmp_path)
    assert refused.returncode == 2
    assert "uvicorn" in refused.stderr


@pytest.mark.slow
def test_a_cell_a_lock_and_a_service_run_on_macos(tmp_path):
    """Writes are flushed with F_FULLFSYNC, and child processes end with a parent that is killed."""
    (tmp_path / "shop.py").write_text(APPLICATION)
    client_port, web_port = free_ports(2)
    macos = pretending("macos", FULL_SYNCS=str(tmp_path / "syncs"), SYNOD_CELL=f"127.0.0.1:{client_port}")
    with running([*SYNOD, "up", "--json", "--replicas", "1", "--client-port", str(client_port)], macos, tmp_path) as up:
        assert json.loads(up.stdout.readline())
        before = (tmp_path / "syncs").stat().st_size
        locked = run([*SYNOD, "lock", "/report", "--", "sh", "-c", "echo $SYNOD_FENCING_TOKEN"], macos, tmp_path)
        assert locked.returncode == 0, locked.stderr
        assert int(locked.stdout) > 0
        assert (tmp_path / "syncs").stat().st_size > before

        with running([*SYNOD, "run", "shop:app", "--port", str(web_port), "--linger", "0"], macos, tmp_path):
            wait_for(lambda: is_listening(web_port), "the service")
            response = httpx.put(f"http://127.0.0.1:{web_port}/items/5", timeout=60, trust_env=False)
            assert response.json() == "/items/5"
        wait_for(lambda: not is_listening(web_port), "the end of the instance")
    wait_for(lambda: not is_listening(client_port), "the end of the replica")


def test_a_stopped_child_is_noticed_without_waitid(monkeypatch):
    """`synod lock` lends the terminal to a command that was stopped for reading it. Python 3.12 on macOS lacks `os.waitid`."""
    monkeypatch.delattr(os, "waitid")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        try:
            assert platform.stop_signal(child.pid) is None
            child.send_signal(signal.SIGSTOP)
            wait_for(lambda: platform.stop_signal(child.pid, consume=False) == signal.SIGSTOP, "the stop")
            assert platform.stop_signal(child.pid) == signal.SIGSTOP
            assert platform.stop_signal(child.pid) is None
        finally:
            child.kill()


@pytest.mark.parametrize(("number", "falls_back"), [(errno.ENOTSUP, True), (errno.EIO, False)])
def test_a_full_sync_falls_back_only_where_it_is_not_supported(monkeypatch, number, falls_back):
    """Network file systems refuse F_FULLFSYNC. After an I/O error, a plain fsync could report success for lost data."""

    def fail(*_):
        raise OSError(number, os.strerror(number))

    synced = []
    monkeypatch.setattr(platform, "_FULL_SYNC", 51)
    monkeypatch.setattr(platform, "_fcntl", types.SimpleNamespace(fcntl=fail))
    monkeypatch.setattr(os, "fsync", synced.append)
    with contextlib.nullcontext() if falls_back else pytest.raises(OSError, match="Input/output"):
        platform.sync_data(7)
    assert synced == ([7] if falls_back else [])
