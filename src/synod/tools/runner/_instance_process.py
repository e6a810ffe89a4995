"""The supervisor's view of one instance: the events that its process reports, and the cleanup after it dies."""

import asyncio
import contextlib
import json
import math
import os
import signal
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from synod.base import SynodError
from synod.client import SessionInfo, connect
from synod.formats.services import Load
from synod.framework.http.serving import PIPE as SUPERVISOR_PIPE
from synod.processes import (
    GroupLeader,
    close_channel,
    connect_reader,
    open_channel,
    send_sockets,
    start_group,
    wait_for_group,
)
from synod.runtime.memory import OomWatch

from ._handover import PIPE as HANDOVER_PIPE
from ._heartbeat import PIPE as HEARTBEAT_PIPE
from ._heartbeat import HeartbeatReceiver

DRAIN_S: Final = 30.0
"""The drain time of an instance until it is ready, and reports its own."""


class InstanceProcess:
    """The child process of one instance.

    Args:
        command: the program and its arguments.
        public: the listening socket.
        directory: the working directory; None for the supervisor's.
        variables: additional environment variables.
    """

    def __init__(
        self,
        command: list[str],
        public: socket.socket,
        directory: Path | None = None,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        self._command = command
        self._directory = directory
        self._variables = variables or {}
        self._public = public
        self._process: GroupLeader | None = None
        self._channel: socket.socket | None = None
        self._handover: socket.socket | None = None
        self._sessions: dict[int, dict[str, Any]] = {}
        self.oom_watch = OomWatch()
        self.oom_kill = ""
        """The cause and the cure, if the kernel has killed it for lack of memory."""
        self.began = time.monotonic()
        self.service = ""
        """The name of its service, once it has loaded the application."""
        self.is_ready = False
        self.extra_start_s = 0.0  # the wait for its views, which does not count toward --start
        self._start_pauses: dict[str, float] = {}  # for each `once` job that it runs or awaits, the latest end
        self.load: Load | None = None
        """Its progress while it loads its copy of the tables. That can last beyond `is_ready`."""
        self.is_stopping = False
        self.failure: str | None = None
        """Why it did not start, if that is known. Callers see this, so it never has the text of an exception."""
        self.drain_s = DRAIN_S
        """How long the instance waits for its requests in flight when it leaves. It reports that when it is ready."""
        self.run_s = 0.0
        """The longest `run_s` that its code sets."""
        self.warnings: list[str] = []
        """What `synod reload` prints about this instance's release."""
        self.settled = asyncio.Event()
        """It is ready, or has ended."""
        self.left = asyncio.Event()
        """It accepts no more requests, or has ended."""
        self.ended = asyncio.Event()
        """It has ended, or could not be started, and its sessions are closed."""

    @property
    def pid(self) -> int:
        """The process id."""
        assert self._process is not None
        return self._process.pid

    @property
    def is_start_paused(self) -> bool:
        """Whether it runs a `once` job that is within its timeout, or waits for another process's run."""
        return any(time.monotonic() < end for end in self._start_pauses.values())

    @property
    def exit_cause(self) -> str:
        """The exit code or the signal with which the process has ended, or that it ran out of memory."""
        assert self._process is not None
        if self.oom_kill:
            return "out of memory"
        code = self._process.returncode or 0
        return signal.Signals(-code).name if -code in set(signal.Signals) else f"exit code {code}"

    async def start(self) -> None:
        """Start the process.

        Raises:
            OSError: it cannot be started.
        """
        with contextlib.ExitStack() as theirs, contextlib.ExitStack() as ours:
            self._channel, other = socket.socketpair()
            ours.enter_context(self._channel)
            theirs.enter_context(other)
            self._handover, receiving = socket.socketpair()
            ours.enter_context(self._handover)
            theirs.enter_context(receiving)
            reading, writing = open_channel()
            self.pulse = ours.enter_context(contextlib.closing(HeartbeatReceiver(reading)))
            theirs.callback(close_channel, writing)
            descriptors = {SUPERVISOR_PIPE: other.fileno(), HEARTBEAT_PIPE: writing, HANDOVER_PIPE: receiving.fileno()}
            pipes = {name: str(descriptor) for name, descriptor in descriptors.items()}
            environment = {**os.environ, **self._variables, **pipes}
            inherited = (self._public.fileno(), *descriptors.values())
            self._process = await start_group(self._command, environment, self._directory, inherited)
            ours.pop_all()
        stream = asyncio.StreamReader()
        transport = await connect_reader(self._channel, asyncio.StreamReaderProtocol(stream))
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
                elif event["event"] == "service":
                    self.service = event["name"]
                elif event["event"] == "ready":
                    self.drain_s, self.run_s = event["drain_s"], event["run_s"]
                    self.is_ready = True
                    self.settled.set()
                elif event["event"] == "extend start":
                    self.extra_start_s += event["seconds"]
                elif event["event"] == "pause start":
                    self._start_pauses[event["id"]] = time.monotonic() + (event["seconds"] or math.inf)
                elif event["event"] == "resume start":
                    self._start_pauses.pop(event["id"], None)
                elif event["event"] == "loading":
                    self.load = Load.of(event)
                elif event["event"] == "loaded":
                    self.load = None
                elif event["event"] == "failed":
                    self.failure = event["reason"]
                elif event["event"] == "warning":
                    self.warnings.append(event["text"])
                elif event["event"] == "left":
                    self.left.set()
        except ConnectionError:
            pass  # it has ended without closing the socket
        finally:
            transport.close()

    async def wait(self) -> int:
        """Wait for the end of the process, and of all that is left of its group; return the exit code."""
        assert self._process is not None
        code = await wait_for_group(self._process)
        self.oom_kill = self.oom_watch.explain(code)
        await asyncio.wait([self._listening], timeout=1.0)  # the pipe's end: everything was read
        self._listening.cancel()
        self.pulse.close()
        if self._handover is not None:
            self._handover.close()
        self.settled.set()
        self.left.set()
        return code

    async def end_sessions(self, hosts: str) -> None:
        """End the sessions that a dead instance has left, so that others get its keys immediately."""
        await asyncio.gather(*(_end_session(hosts, session) for session in self._sessions.values()))

    def take_connections(self, connections: list[socket.socket]) -> bool:
        """Pass accepted connections to the instance, once it is ready. Return whether that was possible."""
        if self._handover is not None and self.is_ready:
            with contextlib.suppress(OSError):  # it has ended
                send_sockets(self._handover, connections, self.pid)
                return True
        return False

    def tell_leaving(self) -> None:
        """Tell the instance that the others of this machine leave too."""
        if self._channel is not None:
            with contextlib.suppress(OSError):  # it has ended
                self._channel.shutdown(socket.SHUT_WR)

    @property
    def is_alive(self) -> bool:
        """Whether the process has started and has not exited."""
        return self._process is not None and self._process.returncode is None

    def signal(self, number: int) -> None:
        """Send a signal, if the process lives."""
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)


async def _end_session(hosts: str, session: dict[str, Any]) -> None:
    """End a session that an instance has told."""
    info = SessionInfo(session["id"], bytes.fromhex(session["password"]), session["timeout_ms"], "suspended", "", 0)
    with contextlib.suppress(SynodError):  # it has expired, or the cell is away: the timeout ends it
        cell = await connect(hosts, session=info, timeout=5.0)
        await cell.close()
