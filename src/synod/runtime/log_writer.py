"""Writes standard error from a thread, so that a log which nobody reads cannot stop a process.

    the reader of the log  a caller                                            its line
    ---------------------  --------------------------------------------------  -------------------------------------
    keeps up               waits until the line is written                     survives a crash that follows
    has stalled            waits `WRITE_S` once, and later callers not at all  is kept, unless newer lines displace it

The descriptor itself must stay blocking, because other processes share that setting.

In an instance of a service, the application's threads can hold the interpreter's lock for longer than `WRITE_S`. The writing
thread then looks stalled although the log is fine. So an instance has three more rules:

1. A caller writes its line itself if the kernel promises not to block. Linux does for sockets, and since 6.4 for pipes.
   Asking `select` first would be no promise: another process can fill the pipe, and a file is ready even if its disk hangs.
2. Otherwise, a caller gives the thread `TURNS` more chances to run. They pass quickly if the interpreter is free and the log
   is at fault, and take as long as the other threads make them take.
3. Either way costs the caller the interpreter's lock. A burst of lines could thus block an event loop until its session has
   expired, so `_LoopDelays` limits the waits within one step of the loop.
"""

import atexit
import contextlib
import logging
import os
import select
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from typing import Final, TextIO
lazy import asyncio

from .forks import after_fork_in_child, notice_fork
from .platform import unbuffered_writer, write_without_blocking

WRITE_S: Final = 0.05
"""How long a caller waits for its line. It is a tenth of the default election timeout."""

TURNS: Final = 25
"""How often a caller in an instance then releases the interpreter's lock. The thread needs to get that lock twice."""

TURN_S: Final = WRITE_S / TURNS
"""The length of a turn if no other thread wants that lock."""

BUSY_S: Final = 2.0
"""The limit for all turns together, so that a log which has stalled does not cost a busy instance its session."""

STEP_S: Final = 1.0
STEP_LINES: Final = 8
"""One step of an event loop stops waiting once both its delay and its delayed lines have reached these numbers."""

EXIT_S: Final = 2.0
"""How long the end of the process waits for the reader."""

WAITING_BYTES_MAX: Final = 1 << 20
"""About 10,000 lines."""

PROBE_S: Final = 5.0
"""Time between two checks whether the log is full. Other processes can fill it while this one has nothing to say."""


class _LoopDelays:
    """How much the log has delayed the current step of each event loop. Only a loop's own thread uses its entry."""

    def __init__(self) -> None:
        self._delays: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, list[float]] = weakref.WeakKeyDictionary()

    def may_wait(self) -> bool:
        """Whether the caller may wait for another line."""
        if not self._delays or (loop := _running_loop()) is None:
            return True
        delays = self._delays.get(loop, ())
        return len(delays) < STEP_LINES or sum(delays) < STEP_S

    def add(self, seconds: float) -> None:
        """Count the time that a line has cost the caller. A line without a rival for the interpreter takes less than a turn."""
        if seconds < TURN_S or (loop := _running_loop()) is None:
            return
        if loop not in self._delays:
            loop.call_soon(self._delays.pop, loop, None)
        self._delays.setdefault(loop, []).append(seconds)


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class LogWriter:
    """Writes to the descriptor of a stream. It bypasses the stream's buffer, whose lock Python needs when it exits.

    Args:
        stream: with a descriptor.
        describe_loss: returns the line that stands in for a number of dropped messages.
        has_busy_threads: whether the rules for an instance apply.
    """

    def __init__(self, stream: TextIO, describe_loss: Callable[[int], str], *, has_busy_threads: bool) -> None:
        self._turns = TURNS if has_busy_threads else 0
        self._writes_directly = has_busy_threads
        self._loop_delays = _LoopDelays() if has_busy_threads else None
        self._descriptor, self._encoding = stream.fileno(), stream.encoding
        self._write_some = unbuffered_writer(self._descriptor)
        self._describe_loss = describe_loss
        self._changed = threading.Condition()  # guards the fields below
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._unreported = 0  # dropped messages
        self._queued = self._finished = 0  # all messages so far, and those that were written or dropped
        self._is_behind = False  # a caller has waited in vain, and the thread has not caught up since
        self._busy_since: float | None = None
        threading.Thread(target=self._run, name="synod-log", daemon=True).start()

    @property
    def stalled_s(self) -> float:
        """For how long the log has accepted nothing."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    def write(self, text: str, *, waits: bool = True) -> None:
        """Write or queue complete lines."""
        data = self._encoded(text)
        if self._loop_delays is None or not waits:
            self._write(data, waits=waits)
        elif self._loop_delays.may_wait():
            began = time.monotonic()
            self._write(data, waits=True)
            self._loop_delays.add(time.monotonic() - began)
        else:
            self._write(data, waits=False)

    def _write(self, data: bytes, *, waits: bool) -> None:
        with self._changed:
            if waits and self._writes_directly and self._finished == self._queued:
                data = data[self._write_directly(data) :]
                if not data:
                    return
            while self._waiting and self._waiting_bytes + len(data) > WAITING_BYTES_MAX:
                self._waiting_bytes -= len(self._waiting.popleft())
                self._unreported += 1
            self._waiting.append(data)
            self._waiting_bytes += len(data)
            self._queued += 1
            self._changed.notify_all()
            if waits and not self._is_behind and not self._wait_for_thread():
                self._is_behind = True

    def flush(self, seconds: float) -> bool:
        """Wait for the lines that are queued now, and return whether they were written in time."""
        with self._changed:
            queued = self._queued
            return self._changed.wait_for(lambda: self._finished >= queued, seconds)

    def _write_directly(self, data: bytes) -> int:
        """Write what the log accepts without blocking, and return the number of bytes."""
        written = write_without_blocking(self._descriptor, data)
        self._writes_directly = written is not None
        return written or 0

    def _wait_for_thread(self) -> bool:
        """Like `flush(WRITE_S)`, followed by the turns."""
        queued = self._queued
        if self.flush(WRITE_S):
            return True
        deadline = time.monotonic() + BUSY_S
        for _ in range(self._turns):
            if self._finished >= queued or time.monotonic() >= deadline:
                break
            self._changed.wait(TURN_S)
        return self._finished >= queued

    def _encoded(self, text: str) -> bytes:
        return text.replace("\n", os.linesep).encode(self._encoding, "backslashreplace")

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting, PROBE_S)
                batch, dropped, self._unreported = self._take_batch(), self._unreported, 0
            self._busy_since = time.monotonic()
            with contextlib.suppress(OSError):  # the reader has gone, or the disk is full
                if dropped:
                    self._write_all(self._encoded(self._describe_loss(dropped)))
                if batch:
                    self._write_all(b"".join(batch))
                else:
                    self._wait_for_space()
            self._busy_since = None
            with self._changed:
                self._finished += dropped + len(batch)
                if not self._waiting:
                    self._is_behind = False
                self._changed.notify_all()

    def _take_batch(self) -> list[bytes]:
        """Take as many messages as a pipe accepts without mixing them with those of other processes, and at least one."""
        batch: list[bytes] = []
        size, size_max = 0, getattr(select, "PIPE_BUF", 0)
        while self._waiting and (not batch or size + len(self._waiting[0]) <= size_max):
            batch.append(self._waiting.popleft())
            size += len(batch[-1])
        self._waiting_bytes -= size
        return batch

    def _write_all(self, data: bytes) -> None:
        while data:
            try:
                data = data[self._write_some(data) :]
            except BlockingIOError:  # another process has made the descriptor non-blocking
                self._wait_for_space()

    def _wait_for_space(self) -> None:
        select.select([], [self._descriptor], [])


_writers: Final[dict[int, LogWriter]] = {}
"""By the ID of the original standard output or error."""

after_fork_in_child(_writers.clear)  # the child lacks their threads


def write_in_thread(stream: TextIO, handler: logging.Handler | None = None, *, has_busy_threads: bool = False) -> None:
    """From now on, let `write_log` never block on a standard stream. A stream that has replaced one is left as it is.

    `handler` formats the line about dropped messages. `has_busy_threads` is for a process that runs an application.
    """

    def describe_loss(count: int) -> str:
        text = f"{count} messages were dropped here, because nothing was reading this log"
        record = logging.LogRecord("synod", logging.WARNING, "", 0, text, None, None)
        return (text if handler is None else handler.format(record)) + "\n"

    notice_fork()
    if stream in (sys.__stdout__, sys.__stderr__) and id(stream) not in _writers:
        _writers[id(stream)] = LogWriter(stream, describe_loss, has_busy_threads=has_busy_threads)


def write_log(stream: TextIO, text: str, *, waits: bool = True) -> None:
    """Write complete lines. `waits=False` suits lines that are too frequent to wait for."""
    notice_fork()
    if (writer := _writers.get(id(stream))) is not None:
        writer.write(text, waits=waits)
    else:
        stream.write(text)
        stream.flush()


def log_stalled_s() -> float:
    """Return for how long standard error has accepted nothing."""
    notice_fork()
    writer = _writers.get(id(sys.__stderr__))
    return 0.0 if writer is None else writer.stalled_s


@atexit.register
def _flush_at_exit() -> None:
    notice_fork()
    for writer in _writers.values():
        writer.flush(EXIT_S)


class StderrHandler(logging.StreamHandler):  # type: ignore[type-arg]  # `sys.stderr` may be any stream
    """Logs to `sys.stderr` through `write_log`."""

    def __init__(self, *, waits: bool = True) -> None:
        super().__init__(sys.stderr)
        self._waits = waits

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record."""
        try:
            write_log(self.stream, self.format(record) + self.terminator, waits=self._waits)
        except Exception:  # noqa: BLE001 -- as in every handler
            self.handleError(record)
