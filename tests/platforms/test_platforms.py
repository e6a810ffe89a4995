"""Development works without the calls that macOS lacks; see `pretend/sitecustomize.py`. `steps` runs on the systems themselves."""

import contextlib
import errno
import json
import os
import re
import signal
import socket
import subprocess
import sys
import types
from pathlib import Path

import httpx
import pytest

from _waiting import wait_for
from synod.runtime import _posix, platform
from synod.server import free_ports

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


def like_macos(**more):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
    return variables | {"PYTHONPATH": str(Path(__file__).with_name("pretend"))} | more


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
def test_a_cell_a_lock_and_a_service_run_on_macos(tmp_path):
    """Writes are flushed with F_FULLFSYNC, and child processes end with a parent that is killed."""
    (tmp_path / "shop.py").write_text(APPLICATION)
    client_port, web_port = free_ports(2)
    macos = like_macos(FULL_SYNCS=str(tmp_path / "syncs"), SYNOD_CELL=f"127.0.0.1:{client_port}")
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


def test_a_stopped_child_is_noticed():
    """`synod lock` lends the terminal to a command that was stopped for reading it."""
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
    monkeypatch.setattr(_posix, "_FULL_SYNC", 51)
    monkeypatch.setattr(_posix, "fcntl", types.SimpleNamespace(fcntl=fail))
    monkeypatch.setattr(os, "fsync", synced.append)
    with contextlib.nullcontext() if falls_back else pytest.raises(OSError, match="Input/output"):
        platform.sync_data(7)
    assert synced == ([7] if falls_back else [])


def test_only_two_places_ask_which_system_this_is():
    source = Path(platform.__file__).parents[1]
    allowed = re.compile(r"processes/|runtime/(platform|kernel32|_posix|_windows)")
    check = re.compile(r"sys\.platform|os\.name [=!]=|IS_POSIX")
    asking = [str(path.relative_to(source)) for path in source.rglob("*.py") if check.search(path.read_text())]
    assert "runtime/platform.py" in asking
    assert [name for name in asking if not allowed.match(name)] == []


@pytest.mark.slow
@pytest.mark.tooling
@pytest.mark.parametrize(
    "steps", sorted(Path(__file__).with_name("steps").glob("steps_*.py")), ids=lambda path: path.stem
)
def test_the_steps_for_other_systems_also_work_here(steps, tmp_path):
    """Otherwise a fault in their branches for Unix would first show on macOS."""
    words = [sys.executable, "-m", "pytest", "--basetemp", tmp_path / "steps", steps]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
