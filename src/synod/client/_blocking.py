"""The blocking client: `BlockingCell` runs a `Cell` on an event loop in a background thread.

`_cell.Cell` documents each operation. This module adds how a thread waits for an operation (`BlockingCell.run`), how
the operation is undone if the thread is interrupted, and how the client is closed when the process exits.
"""

from __future__ import annotations

import atexit
import contextlib
import inspect
import ssl
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Final, Literal, Self, TypeVar

from synod.base import (
    ConnectionLoss,
    OutcomeUnknown,
    UserError,
)
from synod.wire import ACL, OPEN_ACL, Stat
from synod.wire import Change as WireChange

from . import _fork
from ._blocking_claim import BlockingClaim
from ._blocking_lock import BlockingElection, BlockingLock
from ._cell import Cell, SessionInfo
from ._claim import Claim
from ._limit import BlockingLimit, WithoutCell
from ._orphans import UnconfirmedCreate, delete_created, ephemerals_of
from ._pending import State
from ._session import DEFAULT_SESSION_TIMEOUT_MS, DEFAULT_TIMEOUT_S
from ._threads import LoopEnded, LoopThread, close_at_end, end_other_tasks, leave_at_end, must_not_wait
from ._watch import Change, Changes

T = TypeVar("T")

_CLOSE_S: Final = 5.0
"""Maximum time in seconds that `close`, or the end of the program, waits for an event loop that a watcher blocks."""

_UNDO_S: Final = 2.0
"""Maximum time in seconds that an interrupted thread waits until its call is undone. After that the undo continues in
the background."""


_CLOSED: Final = "this client is closed. Nothing was sent. Create a new client."


async def _release(result: object) -> None:
    """Release the result of an interrupted call, if it has a coroutine method `release`."""
    release = getattr(result, "release", None)
    if inspect.iscoroutinefunction(release):
        await release()


class BlockingCell:
    """A client for synchronous code. It is safe to share between threads.

        with synod.BlockingCell() as cell, cell.lock("/locks/a") as lock:
            store.write(data, token=lock.fencing_token)

    Args:
        hosts: `host:port,host:port,...`; None uses the cell set in `SYNOD_CELL` or the user's `client.toml`.
        timeout: seconds that a request waits for its response.
        session_timeout_ms: how long the cell keeps the session without hearing from this client.
        auth: (scheme, credentials) pairs, sent before any request. The default is the credentials in `client.toml`.
        tls: the TLS settings; see `Cell`.
        session: resume this session instead of opening a new one.
        read_only: only read, and keep working while the replica is partitioned from its cell; see `Cell`.

    Raises:
        ConfigError: `hosts` is malformed, or the user's credentials are unusable.
        Unavailable: no replica opened the session in time.
    """

    _is_blocking = True  # for the checks in `_arguments`

    def __init__(
        self,
        hosts: str | None = None,
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS,
        auth: Iterable[tuple[str, str | bytes]] = (),
        tls: ssl.SSLContext | Literal[False] | None = None,
        session: SessionInfo | None = None,
        read_only: bool = False,
    ) -> None:
        self._cell = Cell(
            hosts,
            timeout=timeout,
            session_timeout_ms=session_timeout_ms,
            auth=auth,
            tls=tls,
            session=session,
            read_only=read_only,
        )
        self._fork_guard = _fork.ForkGuard()
        self._closed = False
        self._runner = LoopThread("synod-client")
        self._loop, self._thread = self._runner.loop, self._runner.thread
        try:
            self.run(self.cell.start())
        except BaseException:
            self.close()
            raise
        _open.add(self)
        weakref.finalize(self, _forgotten, self._runner, self._cell, self._fork_guard).atexit = False
        close_at_end(self, _Closing(self))

    @property
    def cell(self) -> Cell:
        """The client for asyncio that does the work, for recipes and `run`."""
        return self._cell

    def run(self, work: Coroutine[Any, Any, T], *, give_back: Callable[[T], Awaitable[object]] | None = None) -> T:
        """Run a coroutine on the client's event loop, and wait for its result.

        Ctrl-C, or any signal handler that raises, cancels the coroutine. If the coroutine had just completed, its work
        is undone, so that nothing stays locked or created without the caller knowing.

        Args:
            work: the coroutine.
            give_back: undoes the work; called on the loop with the result. By default, a result that has a coroutine method
                `release` is released.

        Raises:
            UserError: the client is closed or belongs to the parent process, or the caller is the client's own thread.
                Nothing was done.
        """
        try:
            if self._runner.is_current:
                raise UserError(
                    "a watcher or listener must not make blocking calls on its own client. Nothing was sent. Make "
                    "the call from another thread."
                )
            if self.is_forked_child:
                raise UserError(_fork.REFUSAL)
            if self._closed:
                leave_at_end()
                raise UserError(_CLOSED)
        except BaseException:
            work.close()
            raise
        try:
            return self._runner.run(work, give_back or _release, undo_wait_s=_UNDO_S)
        except LoopEnded as ended:
            if not ended.has_begun:
                raise UserError(_CLOSED) from None
            raise ConnectionLoss(
                "the client was closed during this call. The operation may or may not have been applied."
            ) from None

    def finish(self, function: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Call a coroutine function on the client's loop without waiting; for recipes whose thread was interrupted."""
        if not self.is_forked_child:
            self._runner.finish(function)

    @property
    def is_forked_child(self) -> bool:
        """Whether this process is a child of the one that created the client: then calls are refused."""
        return self._fork_guard.is_forked_child

    is_foreign = is_forked_child  # the released name

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        if must_not_wait(kind):
            self._begin_to_close()
        else:
            self.close()

    def close(self) -> None:
        """End the session and the client's thread. Other threads that wait for an answer or a lock get an error.

        A client is also closed when the program ends, and when it is garbage-collected. In a child process this does
        nothing. A watcher or listener may call it: then it returns without waiting.
        """
        self._begin_to_close()
        if not self._runner.is_current:
            self._wait_closed()

    def _begin_to_close(self) -> None:
        if not self.is_forked_child:
            self._closed = True
            self._runner.end(partial(_end, self._cell))

    def _wait_closed(self) -> None:
        if not self.is_forked_child:
            self._runner.wait_ended(_CLOSE_S)

    def get(self, path: str, *, max_age: float | None = None) -> tuple[bytes, Stat]:
        """See `Cell.get`."""
        return self.run(self.cell.get(path, max_age=max_age))

    def exists(self, path: str, *, max_age: float | None = None) -> Stat | None:
        """See `Cell.exists`."""
        return self.run(self.cell.exists(path, max_age=max_age))

    def children(self, path: str, *, max_age: float | None = None) -> list[str]:
        """See `Cell.children`."""
        return self.run(self.cell.children(path, max_age=max_age))

    def set(self, path: str, value: bytes, *, version: int = -1) -> Stat:
        """See `Cell.set`."""
        return self.run(self.cell.set(path, value, version=version))

    def create(
        self,
        path: str,
        value: bytes = b"",
        *,
        ephemeral: bool = False,
        sequential: bool = False,
        makepath: bool = False,
        acl: Sequence[ACL] = OPEN_ACL,
    ) -> str:
        """See `Cell.create`."""

        async def undo(made: tuple[str, Stat]) -> None:
            if ephemeral:
                await delete_created(self.cell, [made[0]], made[1].czxid)

        create = partial(
            self.cell.create_stat, path, value, ephemeral=ephemeral, sequential=sequential, makepath=makepath, acl=acl
        )
        return self._run_create(create, undo)[0]

    def _run_create(self, create: Callable[[], Awaitable[T]], undo: Callable[[T], Awaitable[object]]) -> T:
        """Run a call that may create ephemerals. They are also deleted if an interrupt replaces `OutcomeUnknown`."""
        unreported: list[UnconfirmedCreate] = []
        try:
            return self.run(self.cell._orphans.call_for_thread(create, unreported), give_back=undo)  # noqa: SLF001 -- made for this
        except OutcomeUnknown:
            if unreported:  # no call or loop here: a signal handler could raise in it, and hide this error
                unreported[0].is_dropped = True
            raise
        except BaseException:
            self.finish(partial(self.cell._orphans.resolve_unreported, unreported))  # noqa: SLF001 -- as above
            raise

    def ensure_path(self, path: str) -> None:
        """See `Cell.ensure_path`."""
        self.run(self.cell.ensure_path(path))

    def delete(self, path: str, *, version: int = -1, recursive: bool = False) -> None:
        """See `Cell.delete`."""
        self.run(self.cell.delete(path, version=version, recursive=recursive))

    def multi(self, changes: Sequence[WireChange]) -> list[str | Stat | None]:
        """See `Cell.multi`."""
        changes = tuple(changes)

        async def undo(done: tuple[list[str | Stat | None], int]) -> None:
            await delete_created(self.cell, ephemerals_of(changes, done[0]), done[1])

        return self._run_create(partial(self.cell._multi, changes), undo)[0]  # noqa: SLF001 -- `multi` drops the zxid

    def sync(self, path: str = "/") -> None:
        """See `Cell.sync`."""
        self.run(self.cell.sync(path))

    def watch(self, path: str, *, children: bool = False) -> Iterator[Change]:
        """See `Cell.watch`; each step blocks until there is something new."""
        return _BlockingChanges(self, self.cell.watch(path, children=children))

    @property
    def state(self) -> State:
        """See `Cell.state`."""
        return self.cell.state

    @property
    def age(self) -> float | None:
        """See `Cell.age`."""
        return self.cell.age

    @property
    def session_id(self) -> int:
        """See `Cell.session_id`."""
        return self.cell.session_id

    def lock(self, path: str, *, identifier: str = "", timeout: float | None = None) -> BlockingLock:
        """A fenced lock as a context manager; see `Lock`."""
        return BlockingLock(self, self.cell.lock(path, identifier=identifier, timeout=timeout))

    def elect(self, path: str, *, identifier: str = "", timeout: float | None = None) -> BlockingElection:
        """Leadership as a context manager: entering waits until this client leads."""
        return BlockingElection(self, self.cell.elect(path, identifier=identifier, timeout=timeout))

    def limit(
        self, path: str, *, rate: float, burst: float | None = None, without_cell: WithoutCell = "share"
    ) -> BlockingLimit:
        """A limit over all copies of a program; see `Cell.limit`."""
        return BlockingLimit(self, self.cell.limit(path, rate=rate, burst=burst, without_cell=without_cell))

    def claim(
        self,
        path: str,
        *,
        due: datetime | float | None = None,
        apart: float = 0.0,
        by: str = "",
        schedule: str | None = None,
        again: bool = False,
        revision: str | None = None,
        timeout: float | None = None,
    ) -> BlockingClaim | None:
        """See `Cell.claim`; `with run:` is the run."""
        made: list[Claim] = []

        async def claim() -> Claim | None:
            claimed = await self.cell.claim(
                path, due=due, apart=apart, by=by, schedule=schedule, again=again, revision=revision, timeout=timeout
            )
            made.extend([claimed] if claimed is not None else [])
            return claimed

        try:
            claimed = self.run(claim())
            return None if claimed is None else BlockingClaim(self, claimed)
        except BaseException:  # a signal handler raised, perhaps when the tick was just claimed
            for run in made:
                self.finish(run.release)
            raise


async def _end(cell: Cell) -> None:
    """Close a client, and end all other tasks on its loop."""
    await cell.close()
    await end_other_tasks()


def _forgotten(runner: LoopThread, cell: Cell, guard: _fork.ForkGuard) -> None:
    """Close a client that was garbage-collected: else its locks would stay held as long as the process runs."""
    if not guard.is_forked_child:
        runner.end(partial(_end, cell))  # do not wait: the collector may run in any thread, also in the loop's own


_open: Final[weakref.WeakSet[BlockingCell]] = weakref.WeakSet()


class _Closing:
    """A callback that closes a client without keeping it alive."""

    def __init__(self, cell: BlockingCell) -> None:
        self._cell = weakref.ref(cell)

    def __call__(self) -> None:
        cell = self._cell()
        if cell is not None:
            cell.close()


@atexit.register
def _close_all() -> None:
    """Close all clients at the end of the program, so that their locks are free before the session timeout."""
    cells = tuple(_open)
    for cell in cells:
        cell._begin_to_close()  # noqa: SLF001 -- all at the same time
    for cell in cells:
        cell._wait_closed()  # noqa: SLF001 -- same module


class _BlockingChanges:
    """The blocking form of `Changes`. No change is lost if a signal handler interrupts the iteration."""

    def __init__(self, cell: BlockingCell, changes: Changes) -> None:
        self._cell = cell
        self._changes = changes
        self._kept: list[Change] = []  # arrived when the thread was interrupted

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if self._kept:
            return self._kept.pop()
        change = self._cell.run(self._next(), give_back=self._keep)
        if change is None:
            raise StopIteration
        return change

    async def _next(self) -> Change | None:
        return await anext(self._changes, None)

    async def _keep(self, change: Change | None) -> None:
        if change is not None:
            self._kept.append(change)

    def close(self) -> None:
        """Stop watching."""
        with contextlib.suppress(UserError):  # the client is closed, which has ended it already
            self._cell.run(self._changes.aclose())
