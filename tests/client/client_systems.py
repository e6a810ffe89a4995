"""The systems for tests of clients and recipes: a cell in this process, a real cell of three replicas, and ZooKeeper.

The tests of both rooms share them, so that each system is started once in a run. Import this module as
`client.client_systems`; under another name it would be loaded twice.
"""

import asyncio
import contextlib
import gc
import itertools
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from types import FrameType
from typing import Self

import pytest

import synod.server.embedded
from _peers import JVM, SynodCell, ZooKeeper
from _waiting import PATIENCE_S, wait_until
from synod.base import SECOND, NoNode, SynodError
from synod.client import Cell, connect
from synod.client.blocking._threads import _Outcome
from synod.runtime.listeners import finish_accepting

SYSTEMS = (
    "local",
    pytest.param("cell", marks=pytest.mark.thorough),  # simulated worlds have three replicas as well
    pytest.param("zookeeper", marks=pytest.mark.requires("zookeeper")),
)
_numbers = itertools.count(1)
_running: dict[str, tuple[str, contextlib.ExitStack]] = {}
_users: dict[str, int] = {}


def _start(name: str, directory: Path, stack: contextlib.ExitStack) -> str:
    if name == "local":
        return stack.enter_context(synod.server.embedded.local(session_timeout_ms_min=200)).hosts
    if name == "cell":
        return stack.enter_context(SynodCell(directory, settings={"session.timeout_ms_min": 1_000})).hosts
    return stack.enter_context(ZooKeeper(directory, replicas=1, tick_ms=500, jvm=JVM)).hosts


@contextlib.contextmanager
def shared(name: str, directory: Path) -> Iterator[str]:
    """Return the addresses of one of SYSTEMS, which runs until its last user has finished."""
    if name not in _running:
        stack = contextlib.ExitStack()
        _running[name] = (_start(name, directory, stack), stack)
    hosts, stack = _running[name]
    _users[name] = _users.get(name, 0) + 1
    try:
        yield hosts
    finally:
        _users[name] -= 1
        if not _users[name]:
            del _running[name]
            stack.close()


def unique_root() -> str:
    """Return a path that no other test uses."""
    return f"/test-{os.getpid()}-{next(_numbers)}"


class SignalError(Exception):
    """Raised by a signal handler."""


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """Keep the finalizers of earlier garbage out of a call: an exception in one reaches no caller."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def raised_at(step: int, call: Callable[[], object]) -> bool:
    """Call a function and raise SignalError in it, at a place where a signal handler can raise.

    These places are the start of each Python function, and the return from each C function. The `__enter__` of a lock is an
    exception: Python runs no handler before the block has begun, as `tests/dependencies/test_dependencies_python.py` shows.

    Args:
        step: the number of the place, counted from 1.
        call: the function to interrupt.

    Returns:
        False when the call has ended before it reached that place.
    """
    steps = 0

    def profile(frame: FrameType, event: str, function: object) -> None:
        nonlocal steps
        if event == "c_return" and function.__name__ == "__enter__":
            return
        if event in ("call", "c_return") and "weakref" not in frame.f_code.co_filename:
            steps += 1
            if steps == step:
                sys.setprofile(None)
                raise SignalError

    with without_collections():
        sys.setprofile(profile)
        try:
            call()
        except SignalError:
            pass
        finally:
            sys.setprofile(None)
    return steps >= step


def raised_twice(step: int, call: Callable[[], object]) -> bool:
    """As `raised_at`, and raise SignalError also where the call first waits for an event loop."""
    result = _Outcome.result

    def interrupt(*_: object) -> None:
        _Outcome.result = result
        raise SignalError

    _Outcome.result = interrupt
    try:
        return raised_at(step, call)
    finally:
        _Outcome.result = result


def end_raised_at(step: int, block: AbstractContextManager[object]) -> bool | None:
    """Run an empty `with` block, and raise SignalError in it as `raised_at` does.

    Returns:
        As `raised_at`; None when the interrupt came before the body, as between the lock's `acquire` and `with`.
    """
    has_begun = False

    def run() -> None:
        nonlocal has_begun
        with block:
            has_begun = True

    return (has_begun or None) if raised_at(step, run) else False


def interrupted(call: Callable[[], object], handler: Callable[[], object], *, at: int | None = None) -> int:
    """Run `call` in a thread of its own, and `handler` between its lines, as Python runs signal handlers.

    Args:
        call: the function to interrupt; its exception is raised here.
        handler: runs in the same thread before each line of `call`, in any module.
        at: run the handler only before this line, counted from 1.

    Returns:
        The number of lines that `call` has run.
    """
    lines, failures = 0, []

    def trace(frame: FrameType, event: str, _arg: object) -> object:
        nonlocal lines
        if "weakref" in frame.f_code.co_filename:
            return None  # code of finalizers: an exception there reaches no caller
        if event == "line":
            lines += 1
            if at in (None, lines):
                handler()
        return trace

    def work() -> None:
        sys.settrace(trace)
        try:
            call()
        except BaseException as error:  # noqa: BLE001 - raised again below
            failures.append(error)
        finally:
            sys.settrace(None)

    thread = threading.Thread(target=work, daemon=True)
    with without_collections():
        thread.start()
        seen = -1
        while thread.is_alive() and seen != lines:  # each line may wait for a cell
            seen = lines
            thread.join(PATIENCE_S)
    assert not thread.is_alive(), f"no progress since line {lines}"
    if failures:
        raise failures[0]
    return lines


async def left_in(cell: Cell, path: str) -> list[str]:
    """Return the names in a directory that the cell may delete at any moment once it is empty."""
    try:
        return await cell.children(path)
    except NoNode:
        return []


async def wait_for_children(cell: Cell, path: str, count: int) -> list[str]:
    """Wait until there are `count` znodes below `path`; return their names. A missing directory has none."""

    async def there() -> bool:
        return len(await left_in(cell, path)) == count

    await wait_until(there, f"{count} children of {path}")
    return await left_in(cell, path)


async def expire(cell: Cell, hosts: str) -> None:
    """End the session of a client without its knowledge, as the cell does after the session timeout.

    Returns when the client has a new session.
    """
    old, until = cell.session, time.monotonic() + PATIENCE_S
    while cell.session_id == old.id:  # the client reconnects at once, and may take the session back
        assert time.monotonic() < until, "the session never ended"
        with contextlib.suppress(SynodError):
            async with connect(hosts, session=old, timeout=1.0):
                pass
        await asyncio.sleep(0)
    await wait_until(lambda: cell.state == "connected", "a new session")


@contextlib.asynccontextmanager
async def clients() -> AsyncIterator[Callable[..., Awaitable[Cell]]]:
    """Creates started clients, which are closed at the end."""
    async with contextlib.AsyncExitStack() as stack:

        async def make(hosts: str, **options) -> Cell:
            cell = Cell(hosts, **options)
            await cell.start()
            stack.push_async_callback(cell.close)
            return cell

        yield make


class ManualClock:
    """A clock for a client that only the test advances."""

    def __init__(self) -> None:
        self._now = 1_000 * SECOND

    def monotonic(self) -> int:
        return self._now

    def wall_ms(self) -> int:
        return self._now // 1_000

    def advance(self, micros: int) -> None:
        self._now += micros


class Relay:
    """A connection between clients and the first address of a cell, which the test can cut or delay."""

    def __init__(self, hosts: str) -> None:
        host, _, port = hosts.partition(",")[0].rpartition(":")
        self._to = (host, int(port))
        self._server: asyncio.Server | None = None
        self._pairs: list[list[asyncio.StreamWriter]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._whole = True
        self._answers = asyncio.Event()
        self._answers.set()
        self.hosts = ""

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.hosts = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_error: object) -> None:
        assert self._server is not None
        await finish_accepting([self._server])
        self._server.close()
        self.cut()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def cut(self) -> None:
        """Break all connections and lose the data in transit; refuse new ones."""
        self._whole = False
        pairs, self._pairs = self._pairs, []
        for pair in pairs:
            for writer in pair:
                writer.transport.abort()
        self._answers.set()

    def mend(self) -> None:
        """Accept new connections again."""
        self._whole = True

    def hold_answers(self) -> None:
        """Delay all answers; requests go through."""
        self._answers.clear()

    def let_answers_go(self) -> None:
        """Deliver the delayed answers, and all later ones."""
        self._answers.set()

    def _spawn(self, work) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._whole:
            writer.transport.abort()
            return
        pair = [writer]  # a cut also breaks a connection whose other half is still missing
        self._pairs.append(pair)
        self._spawn(self._connect(reader, pair))

    async def _connect(self, reader: asyncio.StreamReader, pair: list[asyncio.StreamWriter]) -> None:
        cell_reader, cell_writer = await asyncio.open_connection(*self._to)
        if pair not in self._pairs:
            cell_writer.transport.abort()
            return
        pair.append(cell_writer)
        self._spawn(self._carry(reader, cell_writer, pair, answers=False))
        self._spawn(self._carry(cell_reader, pair[0], pair, answers=True))

    async def _carry(
        self,
        source: asyncio.StreamReader,
        sink: asyncio.StreamWriter,
        pair: list[asyncio.StreamWriter],
        *,
        answers: bool,
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(65_536):
                if answers:
                    await self._answers.wait()
                if pair not in self._pairs:
                    return
                sink.write(data)
        sink.close()
