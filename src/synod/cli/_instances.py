"""`synod run`: several instances of a service on one machine, with one public port.

The processes share the listening socket, so that no connection is lost when one of them leaves. This process sees them end:

    an instance has ended       what happens
    --------------------------  ---------------------------------------------------------------------
    after SIGTERM from here     the rest of its process group is killed; it has handed over its keys
    after SIGTERM from others   a new instance starts as soon as this one accepts no more requests
    for any other reason        the rest of its process group is killed, then its sessions at the cell
                                are ended, so that others get its keys; a new instance starts

The order matters: while a part of the old instance lives, its sessions must live too.

When all instances leave, this process closes its socket first. So the port refuses connections as soon as the last instance
has accepted its last one, while runs are still under way. Otherwise the kernel would accept connections that no process serves.

Read `Instances.run`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Coroutine
from typing import Any, Final, TextIO

from synod._parent import dying_with_parent
from synod.base import SynodError, UserError, counted
from synod.client import SessionInfo, connect
from synod.service import SUPERVISOR_PIPE

AGAIN_S: Final = 0.1
"""Pause before a dead instance is started again. It doubles up to `AGAIN_S_MAX` if new ones die soon."""

AGAIN_S_MAX: Final = 5.0

HEALTHY_S: Final = 10.0
"""Time after which an instance that dies has not died soon."""

KILL_AFTER_S: Final = 10.0
"""Time beyond `linger` and `drain` after which an instance that does not end is killed. One that is not ready yet has nothing
to drain, and gets only this time."""


class Process:
    """One instance.

    Args:
        command: to run.
        public: the listening socket.
    """

    def __init__(self, command: list[str], public: socket.socket) -> None:
        self._command = command
        self._public = public
        self._process: asyncio.subprocess.Process | None = None
        self._channel: socket.socket | None = None
        self._sessions: dict[int, dict[str, Any]] = {}
        self.began = time.monotonic()
        self.is_ready = False
        self.is_stopping = False
        self.settled = asyncio.Event()
        """It is ready, or has ended."""
        self.left = asyncio.Event()
        """It accepts no more requests, or has ended."""

    @property
    def pid(self) -> int:
        """The process id."""
        assert self._process is not None
        return self._process.pid

    async def start(self) -> None:
        """Start the process."""
        self._channel, other = socket.socketpair()
        with other:
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                pass_fds=(self._public.fileno(), other.fileno()),
                process_group=0,  # Ctrl-C reaches this process only, which ends the others in order
                preexec_fn=dying_with_parent(),
                env={**os.environ, SUPERVISOR_PIPE: str(other.fileno())},
            )
        stream = asyncio.StreamReader()
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(stream), self._channel
        )
        self._listening = asyncio.create_task(self._listen(stream, transport))

    async def _listen(self, stream: asyncio.StreamReader, transport: asyncio.BaseTransport) -> None:
        """Take note of what the instance tells."""
        try:
            async for line in stream:
                event = json.loads(line)
                if event["event"] == "session":
                    self._sessions.pop(event["replaces"], None)
                    self._sessions[event["id"]] = event
                elif event["event"] == "session over":
                    self._sessions.pop(event["id"], None)
                elif event["event"] == "ready":
                    self.is_ready = True
                    self.settled.set()
                elif event["event"] == "left":
                    self.left.set()
        finally:
            transport.close()

    async def wait(self) -> int:
        """Wait for the end of the process, and of all that is left of its group; return the exit code."""
        assert self._process is not None
        code = await self._process.wait()
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)
        await asyncio.to_thread(_reap, self._process.pid)
        await asyncio.wait([self._listening], timeout=1.0)  # the pipe's end: everything was read
        self._listening.cancel()
        self.settled.set()
        self.left.set()
        return code

    async def end_sessions(self, hosts: str) -> None:
        """End the sessions that a dead instance has left, so that others get its keys at once."""
        await asyncio.gather(*(_end_session(hosts, session) for session in self._sessions.values()))

    def tell_leaving(self) -> None:
        """Tell the instance that the others of this machine leave too."""
        if self._channel is not None:
            with contextlib.suppress(OSError):  # it has ended
                self._channel.shutdown(socket.SHUT_WR)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, if the process lives."""
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)


class Instances:
    """All instances on this machine.

    Args:
        arguments: of the hidden command `synod instance`, without the socket.
        count: how many.
        host: the public address.
        port: the public port; 0 for any free one.
        hosts: the addresses of the cell.
        start_s: maximum time for the start of an instance, with the application's own start.
        end_s: maximum time for the end of an instance.
    """

    def __init__(
        self, arguments: list[str], *, count: int, host: str, port: int, hosts: str, start_s: float, end_s: float
    ) -> None:
        self._hosts = hosts
        self._start_s = start_s
        self._count = count
        self._end_s = end_s + KILL_AFTER_S
        self._public = _listen(host, port)
        self._command = [sys.executable, "-m", "synod", "instance", "--fd", str(self._public.fileno()), *arguments]
        self._running: list[Process] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._planned = 0  # instances that start after a pause
        self._has_begun = False
        self._is_stopping = False
        self._is_restarting = False
        self._wants_restart = False
        self._pause_s = AGAIN_S

    @property
    def url(self) -> str:
        """The public address."""
        host, port = self._public.getsockname()[:2]
        return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"

    async def run(self) -> int:
        """Run until SIGTERM or SIGINT; return the exit code."""
        loop = asyncio.get_running_loop()
        stopped = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._signalled, stopped)
        loop.add_signal_handler(signal.SIGHUP, self._ask_for_restart)
        try:
            started = await asyncio.gather(*(self._start() for _ in range(self._count)))
            if not all(started) and not self._is_stopping:
                _say("an instance did not start: see its messages above", sys.stderr)
                return 1
            if not self._is_stopping:
                them = "it" if self._count == 1 else "them"
                _say(f"{counted(self._count, 'instance')} at {self.url}; Ctrl-C stops {them}, SIGHUP restarts {them}")
            self._has_begun = True
            self._fill()
            if self._wants_restart:
                self._ask_for_restart()
            await stopped.wait()
            return 0
        finally:
            await self._stop()

    def _signalled(self, stopped: asyncio.Event) -> None:
        if self._is_stopping:  # the second signal: do not wait for the runs under way
            for process in self._running:
                self._end(process, KILL_AFTER_S, signal.SIGINT)
        self._leave()
        stopped.set()

    # -- start ----------------------------------------------------------------------------------------

    async def _start(self) -> bool:
        """Start one instance, and return whether it got ready."""
        process = Process(self._command, self._public)
        self._running.append(process)
        try:
            await process.start()
        except OSError as error:  # no memory, or too many processes
            self._running.remove(process)
            _say(f"cannot start an instance: {error}", sys.stderr)
            self._fill()
            return False
        self._spawn(self._watch(process))
        if self._is_stopping:
            self._leave()
        try:
            async with asyncio.timeout(self._start_s):
                await process.settled.wait()
        except TimeoutError:
            _say(
                f"instance {process.pid} was not ready after {self._start_s:g} s, and is killed; --start allows more time",
                sys.stderr,
            )
            process.is_stopping = True
            process.signal(signal.SIGKILL)
        return process.is_ready

    async def _watch(self, process: Process) -> None:
        """Replace an instance that leaves unasked, and end the sessions that it leaves behind."""
        ending = asyncio.create_task(process.wait())
        await process.left.wait()
        if process.is_ready and not process.is_stopping and not self._is_stopping:
            what = f"has ended ({_cause(ending.result())})" if ending.done() else "was told to leave by another process"
            _say(f"instance {process.pid} {what}; starting another one", sys.stderr)
            if time.monotonic() - process.began > HEALTHY_S:
                self._pause_s = AGAIN_S
            self._fill()
        await ending
        await process.end_sessions(self._hosts)
        self._running.remove(process)
        self._fill()

    def _fill(self) -> None:
        """Start as many instances as are missing, after a pause."""
        staying = sum(not process.is_stopping and not process.left.is_set() for process in self._running)
        if self._has_begun and not self._is_stopping:
            for _ in range(self._count - staying - self._planned):
                self._planned += 1
                self._spawn(self._start_later())

    async def _start_later(self) -> None:
        await asyncio.sleep(self._pause_s)
        self._pause_s = min(self._pause_s * 2, AGAIN_S_MAX)
        self._planned -= 1
        if not self._is_stopping:
            await self._start()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # -- restart --------------------------------------------------------------------------------------

    def _ask_for_restart(self) -> None:
        """Restart the instances when they have started, and once more if a restart is under way."""
        self._wants_restart = True
        if self._has_begun and not self._is_restarting:
            self._is_restarting = True
            self._spawn(self._restart())

    async def _restart(self) -> None:
        try:
            while self._wants_restart and not self._is_stopping:
                self._wants_restart = False
                if await self._replace_all():
                    _say("all instances were restarted")
        finally:
            self._is_restarting = False

    async def _replace_all(self) -> bool:
        """Replace the instances one by one, and return whether that was done. An old one leaves when the new one is ready."""
        for old in tuple(self._running):
            await old.settled.wait()
            if old.is_stopping or old.left.is_set():  # it leaves, or `_fill` replaces it
                continue
            is_ready = await self._start()
            if self._is_stopping:
                return False
            if not is_ready:
                _say("a new instance did not start: the others stay as they are", sys.stderr)
                return False
            self._end(old)
            self._fill()  # another instance may have ended by now
            await old.left.wait()
        return not self._is_stopping

    # -- end ------------------------------------------------------------------------------------------

    def _end(self, process: Process, patience_s: float | None = None, number: signal.Signals = signal.SIGTERM) -> None:
        """Ask an instance to leave, and kill it if it has not ended in time."""
        if patience_s is None:
            patience_s = self._end_s if process.is_ready else KILL_AFTER_S
        process.is_stopping = True
        process.signal(number)
        asyncio.get_running_loop().call_later(patience_s, process.signal, signal.SIGKILL)

    def _leave(self) -> None:
        """Ask all instances to leave, and give the port up."""
        self._is_stopping = True
        self._public.close()
        for process in self._running:
            process.tell_leaving()
            if not process.is_stopping:
                self._end(process)

    async def _stop(self) -> None:
        """End all instances in order."""
        self._leave()
        while self._running:
            await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tuple(self._tasks):
            task.cancel()


def _reap(group: int) -> None:
    """Wait for the killed processes of a group that this process has adopted, as the first one of a container does."""
    with contextlib.suppress(ChildProcessError):
        while True:
            os.waitpid(-group, 0)


async def _end_session(hosts: str, session: dict[str, Any]) -> None:
    """End a session that an instance has told."""
    info = SessionInfo(session["id"], bytes.fromhex(session["password"]), session["timeout_ms"], "suspended", "", 0)
    with contextlib.suppress(SynodError):  # it has expired, or the cell is away: the timeout ends it
        cell = await connect(hosts, session=info, timeout=5.0)
        await cell.close()


def _listen(host: str, port: int) -> socket.socket:
    """Open the public port.

    Raises:
        UserError: it cannot be opened.
    """
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        listening = socket.create_server((host, port), family=family, backlog=2048)
    except OSError as error:
        raise UserError(f"cannot listen at {host} port {port}: {error}; nothing was started") from error
    listening.setblocking(False)
    return listening


def _say(text: str, stream: TextIO | None = None) -> None:
    """Print a line. The instances go on if nothing reads it any more."""
    with contextlib.suppress(OSError):
        print(text, file=stream or sys.stdout, flush=True)


def _cause(code: int) -> str:
    return signal.Signals(-code).name if code < 0 else f"exit code {code}"
