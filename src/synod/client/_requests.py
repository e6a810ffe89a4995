"""How a client sends requests: `Requests`, on which the operations and `Cell` are built.

Each request is checked, gets its deadline, and goes to the session at once, in the order of the calls. Read `submit`,
then `_call`, which removes the watch of a cancelled read.
"""

# ruff: noqa: ASYNC109 - the deadline belongs to the request, and also holds while that waits for a connection
from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from synod.base import SECOND, Clock, Micros, UserError, hook
from synod.wire import OP_CREATE, OP_CREATE2, Reader, Request

from . import _fork
from ._arguments import seconds
from ._driver import Driver
from ._ephemerals import Doubt
from ._errors import Unavailable
from ._explain import name_of
from ._pending import State
from ._session import Session
from ._watches import DATA, Watcher

T = TypeVar("T")

_TIMEOUT_MAX_S: Final = 1e9
"""Maximum timeout of a request, thirty years. It stands for infinity, which no integer can hold."""

_BEGINNINGS: Final = frozenset({OP_CREATE, OP_CREATE2})
"""Requests that are refused while `detach` runs: the client may still delete znodes, and not create new ones."""

_UNKNOWN_MAX: Final = 256
"""Maximum number of creates with an unknown outcome whose ephemerals the clean-up after a cancelled call spares."""

_STOP_TIME_S: Final = 1.0
"""Maximum time in seconds that cancelled background tasks have to end."""

_loop_here: Final = asyncio._get_running_loop  # noqa: SLF001 -- as `get_running_loop`, without raising


def _measure(operation: str, began: float, answered: asyncio.Future[Any]) -> None:
    """Tell the telemetry how long an operation took, and how it failed."""
    if hook.sink is None or answered.cancelled():
        return
    attributes = {"operation": operation}
    if (error := answered.exception()) is not None:
        attributes["error.type"] = type(error).__name__
    hook.sink.measure("client.operation.duration", time.perf_counter() - began, attributes)


def _micros(duration_s: float) -> Micros:
    """Return a duration in microseconds, at least 0."""
    if not 0 <= duration_s < _TIMEOUT_MAX_S:
        duration_s = _TIMEOUT_MAX_S if duration_s > 0 else 0
    return int(duration_s * SECOND)


class Requests:
    """Sends the requests of one client through its session, and runs its background tasks.

    Args:
        session: the client's session.
        clock: the session's clock.
        timeout: seconds that a request waits for its answer, unless the call gives another timeout.
    """

    def __init__(self, session: Session, clock: Clock, timeout: float) -> None:
        self.timeout = timeout
        self._session = session
        self._clock = clock
        self._driver: Driver | None = None  # with `_loop`, from the start of the client on
        self._loop: asyncio.AbstractEventLoop | None = None
        self._watchers: dict[str, list[Watcher]] = {}  # by path: watchers of the reads in flight
        self._background: set[asyncio.Task[Any]] = set()
        self._holds: dict[asyncio.Future[Any], Request] = {}  # calls that create ephemerals
        # Those that have raised `OutcomeUnknown`, with their sessions.
        self._unknown: deque[tuple[int, Request]] = deque(maxlen=_UNKNOWN_MAX)
        self._doubts: list[Doubt] = []  # those that were cancelled, and whose answers were lost
        self._untold: dict[asyncio.Task[Any] | None, list[Doubt]] = {}  # see `Operations._for_thread`
        self._cleaning: dict[asyncio.Task[None], Sequence[str]] = {}  # see `clean_up`
        self._leaving = False  # `detach` waits until locks and other znodes are given back
        self._is_forked_child = False  # this process is a child of the one that started the client

    @property
    def state(self) -> State:
        """The session's state. `suspended` is jeopardy: no replica is connected, and the session may expire soon."""
        return self._session.state

    @property
    def is_closed(self) -> bool:
        """Whether `close` or `detach` was called, or the client cannot go on: nothing more is sent."""
        return self._leaving or self._session.is_over

    @property
    def session_id(self) -> int:
        """The session's id; it changes after an expiry, and is 0 while there is no session."""
        return self._session.session_id

    @property
    def chroot(self) -> str:
        """The path of the znode that this client sees as `/`; empty without a chroot."""
        return self._session.options.chroot

    def now(self) -> Micros:
        """The session's clock in microseconds, which goes on while the machine is suspended."""
        return self._clock.monotonic()

    def submit(
        self,
        request: Request,
        path: str,
        take: Callable[[Reader], T] | None,
        *,
        timeout: float | None = None,
        forever: bool = False,
        watcher: Watcher | None = None,
        kind: int = DATA,
        repeatable: bool = False,
        max_age: float | None = None,
        in_chroot: bool = True,
    ) -> asyncio.Future[T]:
        """Send a request of `synod.wire` now and return its future; requests go out in the order of these calls.

        Args:
            request: the request's record.
            path: for error messages, and for the watch.
            take: reads the reply's body; None when it has none.
            timeout: in seconds; None uses the client's timeout.
            forever: wait without a timeout.
            watcher: called once, when the watch fires that the request sets.
            kind: the kind of watch, DATA or CHILD.
            repeatable: whether the request is a read, which is sent again after a lost connection.
            max_age: in seconds: how old the state may be that a read is answered from; None if that does not matter.
            in_chroot: False takes the paths as the cell has them, even if this client has a chroot. Not for watches.

        Raises:
            UserError: the client was not started, is closed, or belongs to another event loop or process.
        """
        driver, loop = self._driver, self._loop
        if driver is None or loop is None or _loop_here() is not loop:
            driver, loop = self._started()  # raises the error that says why not
        if self._leaving and (watcher is not None or request.op in _BEGINNINGS):
            raise UserError("this client is being detached, and begins nothing new; nothing was sent: connect again")
        future: asyncio.Future[T] = loop.create_future()
        if hook.sink is not None:
            future.add_done_callback(partial(_measure, name_of(request.op), time.perf_counter()))
        self._session.submit(
            request,
            path=path,
            take=take,
            sink=future,
            deadline=None if forever else self._deadline(timeout),
            watcher=watcher,
            kind=kind,
            repeatable=repeatable,
            max_age=None if max_age is None else _micros(seconds(max_age, "a maximum age")),
            in_chroot=in_chroot,
        )
        driver.touched()
        return future

    def _started(self) -> tuple[Driver, asyncio.AbstractEventLoop]:
        if self._driver is None or self._loop is None:
            raise UserError("this client was not started: use `async with synod.connect(...)`; nothing was sent")
        self.check_owner()
        return self._driver, self._loop

    @property
    def is_forked_child(self) -> bool:
        """Whether the client was started in a parent of this process. If so, the client rejects all calls."""
        return self._is_forked_child

    is_foreign = is_forked_child  # the released name

    def check_open(self, what: str) -> None:
        """Check that the client may still hand out something that depends on its session, such as "the item a".

        Raises:
            UserError: `close` or `detach` was called; the caller gives it back.
        """
        if self.is_closed:
            raise UserError(f"this client was closed when it got {what}, which is given back: connect again")

    def check_owner(self) -> None:
        """Check that the call comes from the process and the event loop that started the client.

        Recipes call this before they change their own state.

        Raises:
            UserError: the call comes from another one; nothing was sent.
        """
        if self._is_forked_child:
            raise UserError(_fork.REFUSAL)
        if self._loop is not None and _loop_here() is not self._loop:
            raise UserError(
                "this client belongs to the event loop that started it, and this is another one; nothing was sent: "
                "connect here as well, or use synod.BlockingCell from threads"
            )

    async def _call(
        self,
        request: Request,
        path: str,
        take: Callable[[Reader], T] | None,
        timeout: float | None,
        *,
        watcher: Watcher | None = None,
        kind: int = DATA,
        repeatable: bool = False,
        max_age: float | None = None,
    ) -> T:
        if watcher is None:
            return await self.submit(
                request, path, take, timeout=timeout, kind=kind, repeatable=repeatable, max_age=max_age
            )
        reading = self._watchers.setdefault(path, [])
        is_shared = watcher in reading or self._session.watches.has(path, watcher)
        reading.append(watcher)
        try:
            return await self.submit(
                request,
                path,
                take,
                timeout=timeout,
                watcher=watcher,
                kind=kind,
                repeatable=repeatable,
                max_age=max_age,
            )
        except asyncio.CancelledError:
            if not is_shared and reading.count(watcher) == 1:  # the answer may have come at the same time
                self.unwatch(path, watcher)
            raise
        finally:
            reading.remove(watcher)
            if not reading:
                del self._watchers[path]

    def unwatch(self, path: str, watcher: Watcher) -> None:
        """Never call this watcher again."""
        if self._session.unwatch(path, watcher) and self._driver is not None and _loop_here() is self._loop:
            self._driver.touched()

    def _deadline(self, timeout: float | None) -> Micros:
        wait = self.timeout if timeout is None else seconds(timeout)
        now = self.now() if self._driver is None else self._driver.turn()
        return now + _micros(wait)

    def _left(self, until: Micros | None) -> float | None:
        return None if until is None else max(0, until - self.now()) / SECOND

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run this until it is done or the client is closed, even if the caller is cancelled."""
        try:
            _, loop = self._started()
        except UserError:
            work.close()
            raise
        task = loop.create_task(work)
        # If the loop ends with an open client, the task need not be finished: the end of the session cleans up.
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001 -- as asyncio's own do
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call this on the client's event loop, from any thread; do nothing if that has ended or is the parent's."""
        if self._loop is not None and not self._is_forked_child:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(function)

    def clean_up(self, paths: Sequence[str], work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Undo in the background what a call has left at these paths whose caller was cancelled or has given up."""
        task = self.run_in_background(work)
        self._cleaning[task] = paths
        task.add_done_callback(self._cleaning.pop)
        return task

    async def _wait_clean(self, path: str, timeout: float | None) -> bool:
        """Wait until nothing is left at a path by an earlier call of this client; False if nothing was.

        It is in the way of the caller's next attempt, who would take it for another client's, or for its own.

        Raises:
            Unavailable: it took longer than the timeout.
        """
        tasks = [task for task, paths in self._cleaning.items() if path in paths and task is not asyncio.current_task()]
        if not tasks:
            return False
        _, late = await asyncio.wait(tasks, timeout=timeout)
        if late:
            raise Unavailable(
                f"{path}: nothing was changed, since what a cancelled call has left there could not be deleted in time: try again"
            )
        return True

    async def _stop_background(self) -> None:
        if self._background:
            for task in self._background:
                task.cancel()
            await asyncio.wait(self._background, timeout=_STOP_TIME_S)
