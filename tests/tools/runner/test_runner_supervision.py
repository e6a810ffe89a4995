"""`synod run` notices hung instances, drains for as long as the code asks, and rejects settings that cannot work."""

import asyncio
import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import httpx2
import pytest

import synod
from _cells import SYNOD, clean_environment, free_ports
from _forks import started
from _waiting import wait_for
from synod.processes import open_channel
from synod.tools.runner import _watchdog
from synod.tools.runner._heartbeat import ALIVE, ATTACHED, BLOCKED, PAUSED, HeartbeatReceiver
from synod.tools.runner._instance_process import InstanceProcess
from tools.runner.runner_process import APP, TWO_CLIENTS, Running, refuses, run  # noqa: F401 -- a fixture

HANGS = """
async def deadlocked(request):
    pathlib.Path("runs-hang").touch()
    time.sleep(600)

app.router.routes.insert(0, Route("/items/hang", deadlocked, methods=["POST"]))
"""


@pytest.mark.slow
def test_a_hung_instance_is_replaced_and_its_stack_is_logged(run):  # noqa: F811 -- the fixture
    """Its process lives, so nothing else would ever serve the port again."""
    running = run(1, more=HANGS, flags=("--linger", "0", "--hang-timeout", "3"))
    (old,) = running.children()
    running.post_in_background("hang").join()
    running.wait_said(f"instance {old} is hung")
    running.wait_said(" in deadlocked")
    wait_for(lambda: running.post("1")[0] == 200, "a response of the new instance")


class Scripted:
    """A process that sends the given heartbeats, one for each check of the watchdog, and then exits."""

    pid = 7
    extra_start_s = 0.0
    is_start_paused = False

    def __init__(self, beats: list[bytes], *, is_ready: bool = True, is_stopping: bool = False) -> None:
        reading, self._writing = open_channel()
        self.pulse, self._beats = HeartbeatReceiver(reading), beats
        self.is_ready, self.is_stopping = is_ready, is_stopping
        self.signals: list[int] = []
        self.signal = self.signals.append
        self.oom_watch = Mock()

    @property
    def is_alive(self) -> bool:
        return bool(self._beats) and os.write(self._writing, self._beats.pop(0)) >= 0

    async def watched(self, **limits: float) -> list[int]:
        with contextlib.closing(self.pulse), os.fdopen(self._writing, "wb"):
            await _watchdog.Watchdog(**{"start_s": 60, "hang_s": 60, **limits}).watch(self)
        return self.signals


async def test_an_instance_is_seen_alive_at_each_check():
    """Otherwise a kill by hand would be blamed on memory after any earlier kill in the container."""
    process = Scripted([ALIVE] * 2)
    await process.watched()
    assert process.oom_watch.note_alive.call_count == 2


DUMP, KILL = signal.SIGQUIT, signal.SIGKILL


@pytest.fixture
def _no_waiting(monkeypatch):
    sleep = asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda _seconds: sleep(0))


@pytest.mark.usefixtures("_no_waiting")
@pytest.mark.parametrize(
    ("beats", "limits", "signals"),
    [
        pytest.param([ALIVE, *[BLOCKED] * 300], {}, [DUMP, DUMP, KILL], id="blocked loop"),
        pytest.param([ALIVE, *[b""] * 300], {}, [DUMP, DUMP, KILL], id="stopped process"),
        pytest.param([ALIVE, *[BLOCKED] * 300], {"hang_s": 0}, [DUMP], id="no limit"),
        pytest.param([ALIVE, *[BLOCKED] * 30] * 20, {}, [], id="short blocks do not add up"),
        pytest.param([PAUSED] * 300, {}, [], id="pdb"),
        pytest.param([ATTACHED, *[b""] * 300], {}, [], id="IDE"),
        pytest.param([PAUSED, *[BLOCKED] * 300], {}, [DUMP, DUMP, KILL], id="hang after a breakpoint"),
        pytest.param([b""] * 300, {}, [], id="no heartbeat yet"),
    ],
)
async def test_only_a_lasting_block_outside_a_debugger_is_a_hang(beats, limits, signals):
    """The stack is logged once as a warning, and again before the kill."""
    assert await Scripted(list(beats)).watched(**limits) == signals


@pytest.mark.usefixtures("_no_waiting")
async def test_a_slow_start_is_explained_and_a_breakpoint_does_not_count(caplog):
    """A migration that outlasts --start is killed halfway, which the operator must learn."""
    assert await Scripted([PAUSED] * 300, is_ready=False).watched() == []
    assert await Scripted([ALIVE] * 300, is_ready=False).watched() == [DUMP, KILL]
    assert re.search("migration.*--start", caplog.text)


@pytest.mark.usefixtures("_no_waiting")
async def test_the_time_that_an_instance_asks_for_extends_its_start():
    for beats, signals in [(400, []), (450, [DUMP, KILL])]:
        process = Scripted([ALIVE] * beats, is_ready=False)
        process.extra_start_s = 45
        assert await process.watched() == signals


WAITS_FOR_VIEWS = """
import asyncio, pathlib, types
from synod.formats.services import Instance
from synod.framework.service.instance._first_load import FirstLoad
from synod.framework.service.instance._instance_views import InstanceViews
from synod.framework.state.queries import LoadProgress

async def main():
    engine = types.SimpleNamespace(
        is_loaded=asyncio.Event(), run=asyncio.Event().wait, preload=list, progress=LoadProgress(0, 0, "", 0)
    )
    views = InstanceViews([types.SimpleNamespace(shape="/{}", is_lazy=False)], lambda: engine, has_copy=True, on_change=int)

    async def find_others():
        return [] if pathlib.Path("alone").exists() else [Instance("other")]

    await FirstLoad(views, Instance("own"), None, int).wait(find_others)

asyncio.run(main())
"""


@pytest.mark.slow
async def test_the_wait_for_views_does_not_count_toward_the_start(tmp_path):
    with socket.socket() as public:
        process = InstanceProcess([sys.executable, "-c", WAITS_FOR_VIEWS], public, tmp_path, {})
        await process.start()
        try:
            await asyncio.to_thread(wait_for, lambda: round(process.extra_start_s) == 45, "the extension")
        finally:
            (tmp_path / "alone").touch()
            code = await process.wait()
    assert (code, 0 < process.extra_start_s < 45) == (0, True)


LONG_RUNS = """
import synod
import gc
item = synod.writes(run_s=900)(item)

async def drain(request):
    (service,) = [each for each in gc.get_objects() if type(each) is synod.Service]
    (server,) = [each for each in gc.get_objects() if type(each).__name__ == "Instance" and hasattr(each, "servers")]
    return JSONResponse([service.drain_s, server.config.timeout_graceful_shutdown])

app = Starlette(routes=[Route("/items/drain", drain, methods=["POST"]), Route("/items/{sku}", item, methods=["POST"])])
"""


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "drain_s"), [((), 900), (("--drain", "20"), 20)])
def test_the_drain_covers_the_longest_run_or_the_log_says_so(run, flags, drain_s):  # noqa: F811 -- the fixture
    """Both the service and uvicorn wait that long. A default of the command would cut long streams at each restart."""
    running = run(1, more=LONG_RUNS, flags=("--linger", "0", *flags))
    assert running.post("drain") == (200, [drain_s, drain_s])
    assert running.end() == 0
    assert ("pass --drain 900" in "".join(running.said)) == bool(flags)


@pytest.mark.slow
def test_a_restart_waits_for_the_first_free_internal_port(run):  # noqa: F811 -- the fixture
    """An instance that drains still has its port, and the oldest may have a stream that lasts for the whole drain time."""
    first = next(port for port in free_ports(20) if refuses(port + 1) and refuses(port + 2))
    running = run(1, flags=("--linger", "0", "--internal-ports", f"{first}-{first + 2}"))
    requests = []
    try:
        for count, name in enumerate(("long", "short"), 1):
            (running.directory / name).touch()
            requests.append(running.post_in_background(name))
            running.process.send_signal(signal.SIGHUP)
            wait_for(lambda: "".join(running.said).count("are serving") == count, "the restart")  # noqa: B023 -- called here
        running.process.send_signal(signal.SIGHUP)
        running.wait_said("all internal ports are in use")
        (running.directory / "short").unlink()
        wait_for(lambda: "".join(running.said).count("are serving") == 3, "the third restart")
        assert requests[0].is_alive()
    finally:
        for name in ("long", "short"):
            (running.directory / name).unlink(missing_ok=True)
        for request in requests:
            request.join()
    wait_for(lambda: "".join(running.said).count("all instances were restarted") == 3, "all restarts")
    assert [status for status, _ in running.answers] == [200, 200]


@pytest.mark.slow
def test_an_earlier_restart_is_not_reported_as_the_success_of_a_failed_one(run):  # noqa: F811 -- the fixture
    """A deploy script waits for one of two lines after its SIGHUP, while the previous deploy may still be draining."""
    running = run(1)
    busy = running.directory / "busy"
    busy.touch()
    long = running.post_in_background("busy")
    try:
        running.process.send_signal(signal.SIGHUP)
        running.wait_said("the new instances are serving")
        (running.directory / "shop.py").write_text("raise RuntimeError('a broken release')\n")
        running.process.send_signal(signal.SIGHUP)
        running.wait_said("the restart failed")
    finally:
        busy.unlink()
        long.join()
    wait_for(lambda: len(running.children()) == 1, "the end of the old instance")
    assert running.post("1")[0] == 200
    assert running.end() == 0
    assert "the restart is complete" not in "".join(running.said)
    assert "were restarted" not in "".join(running.said)


@pytest.mark.slow
def test_a_request_that_outlasts_the_drain_leaves_no_traceback(run):  # noqa: F811 -- the fixture
    """Server-sent events do that at every reload and deploy. A `CancelledError` that a handler lets escape is still logged."""
    more = "async def buggy(request):\n    raise asyncio.CancelledError('a bug')\napp.add_route('/buggy', buggy)\n"
    running = run(1, more=more, flags=("--linger", "0", "--drain", "0"))
    assert httpx2.get(f"http://127.0.0.1:{running.port}/buggy", trust_env=False, timeout=60).is_server_error
    (running.directory / "busy").touch()
    long = running.post_in_background("busy")
    assert running.end() == 0
    long.join()
    log = "".join(running.said)
    assert "Cancel 1 running task" in log
    assert "CancelledError: a bug" in log
    assert log.count("Exception in ASGI application") == 1


@pytest.mark.parametrize(
    ("flags", "credentials", "message"),
    [
        (["--instances", "3", "--internal-ports", "7200-7201"], None, "such as 7200-7205"),
        (["--internal-ports", "7210-7200"], None, "lower port first"),
        ([], "", "specifies no cell"),
        ([], "cell = ", "not valid TOML"),
    ],
)
def test_settings_that_cannot_work_are_usage_errors(tmp_path, flags, credentials, message):
    """An empty credentials file must not lead to a private cell: each machine would own every key."""
    environment = clean_environment()
    if credentials is not None:
        (tmp_path / "app.toml").write_text(credentials)
        environment["SYNOD_CONFIG"] = str(tmp_path / "app.toml")
    command = [*SYNOD, "run", "missing:app", "--port", "0", *flags]
    with started(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE) as process:
        _, said = process.communicate(timeout=60)
    assert process.returncode == 2
    assert message in said.decode()


async def test_the_sessions_of_a_killed_instance_are_ended_below_a_chroot():
    """Its keys would otherwise wait for the session timeout."""
    with socket.socket() as public:
        async with synod.local() as cell:
            process = InstanceProcess([sys.executable, "-c", TWO_CLIENTS, f"{cell.hosts}/team"], public)
            await process.start()
            await process.settled.wait()
            assert {"0", "1"} <= set(await cell.children("/team"))
            process.signal(signal.SIGKILL)
            await process.wait()
            await process.end_sessions(f"{cell.hosts}/team")
            assert not {"0", "1"} & set(await cell.children("/team"))


WITHOUT_PRCTL = """
import synod.processes._parent, synod.tools.cli
synod.processes._parent.parent_death_signal = lambda: None
synod.tools.cli.main()
"""


@pytest.mark.slow
def test_instances_end_with_their_supervisor_without_prctl(tmp_path):
    """On macOS the kernel sends no signal when a parent dies."""
    (tmp_path / "shop.py").write_text(APP)
    with synod.local() as cell:
        command = [sys.executable, "-c", WITHOUT_PRCTL, "run", "shop:app", "--name", "shop", "--key", "/items/{sku}"]
        command += ["--port", "0", "--linger", "0", "--cell", cell.hosts]
        with subprocess.Popen(command, cwd=tmp_path, env=clean_environment(), stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout.readline().startswith(b"1 instance at")
            finally:
                process.kill()
            process.communicate(timeout=60)  # the instance has the pipe too
    assert Path(tmp_path, "ended").exists()
