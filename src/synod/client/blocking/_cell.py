"""The blocking client: `BlockingCell` runs a `Cell` on an event loop in a background thread.

`client/_cell.Cell` documents each operation. This module adds how a thread waits for an operation (`BlockingCell.run`), how
the operation is undone if the thread is interrupted, and how the client is closed when the process exits.
"""

import atexit
import contextlib
import inspect
import ssl
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Final, Literal, Self

from synod.base import (
    ConnectionLoss,
    OutcomeUnknown,
    UserError,
)
from synod.client._cell import Cell, SessionInfo
from synod.client.connection import _fork
from synod.client.fences._fenced_writes import fenced
from synod.client.protocol._pending import State
from synod.client.protocol._session import DEFAULT_SESSION_TIMEOUT_MS, DEFAULT_TIMEOUT_S
from synod.client.znodes._orphans import UnconfirmedCreate, delete_created, ephemerals_of
from synod.client.znodes._watch import Change, Changes
from synod.wire import ACL, OPEN_ACL, Stat
from synod.wire import Change as WireChange
lazy from synod.client.limits._limit import WithoutCell
lazy from synod.client.locks._claim import Claim

from ._lock import BlockingElection, BlockingLock
from ._threads import LoopEnded, LoopThread, close_at_end, end_other_tasks, leave_at_end, must_not_wait
lazy from ._claim import BlockingClaim
lazy from ._limit import BlockingLimit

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
    """The client for sync code. It connects when you create it, and any number of threads can share it.

    It runs a `Cell` on an event loop in a background thread, and reconnects in the same way. Close it with `with` or
    `close`. Keep a reference for as long as you need its ephemeral znodes, because a client without locks is closed
    when it is garbage-collected. After a fork, the child process needs a new client; `synod.process_cell` handles that
    for you.

    Watch callbacks and listeners run on the background thread. They may close their client, but any other blocking call
    on it raises `UserError`. A signal handler may call any method, and may close the client.

    Clients that are still open are closed when the process exits, but Python first waits for all non-daemon threads. If
    a thread can wait forever, as in `for item in queue`, start it with `daemon=True`, or close the client from your
    signal handler. Whatever that thread was working on is released when the session ends.

    Ctrl-C, or a signal handler that raises, interrupts a call, and synod releases whatever the call had just obtained.
    The interrupt can also arrive between two of your own lines, so keep `lock.acquire()` and `queue.take()` directly
    next to the `try` or `with` that releases the result. A waiting call is undone even if a second interrupt follows
    immediately. A third interrupt can prevent the cleanup, and so can a second one if the first arrived at the very end
    of a call or block. In that case, close the client to release everything.

    Under gevent and eventlet, all greenlets can share a client. The client's thread is then a greenlet too, so code that
    never yields can cost the client its session.

    Args:
        hosts: the addresses of the replicas, as `"host:port,host:port"`. The default port is 2181, and a host name may
            resolve to several replicas. A path after the last address, as in `"a:2181,b:2181/team"`, is a chroot: the
            client sees that znode as `/`, and creates it if it is missing. `"local"` selects a cell inside this
            process, for development. By default, the addresses come from `SYNOD_CELL` or your `client.toml`.
        timeout: seconds to wait for the first connection, and for the response to each request. The default is 10.
        session_timeout_ms: how long the cell keeps the session, with its locks and ephemeral znodes, after it last
            heard from this client. The default is 10,000. A cell grants between 4,000 and 60,000 unless it is
            configured otherwise.
        auth: `(scheme, credentials)` pairs, such as `[("digest", "app:secret")]`. The default is the user and token
            from `client.toml` or the environment, if any.
        tls: an `ssl.SSLContext`, or False for a plaintext connection that ignores `client.toml` and the `SYNOD_`
            variables. The default is the TLS settings from those sources, or plaintext if they have none.
        session: the result of `Cell.detach`, to resume that session. By default, the client opens a new session.
        read_only: create a client that cannot write or lock, and that keeps reading while its replica is partitioned
            from the cell. Its data may be stale: check `age`, or pass `max_age` to a read. The default is False.
        prefer: the address in `hosts` to try first, such as that of the replica on this machine. The default is
            `SYNOD_PREFER` or `prefer` in `client.toml`; without those, the client picks a replica at random.

    Raises:
        ConfigError: no cell is configured, `hosts` is malformed, or `client.toml` cannot be used.
        Unavailable: no replica accepted the session within `timeout`.
        AuthFailed: the cell rejected the credentials.
        SessionExpired: the session to resume has expired.

    Example:
        ```python
        with synod.BlockingCell() as cell, cell.lock("/locks/report") as lock:
            write_report(token=lock.fencing_token)
        ```
    """

    _is_blocking = True  # for the checks in `client/_arguments`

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
        prefer: str | None = None,
    ) -> None:
        self._cell = Cell(
            hosts,
            timeout=timeout,
            session_timeout_ms=session_timeout_ms,
            auth=auth,
            tls=tls,
            session=session,
            read_only=read_only,
            prefer=prefer,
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
        """The underlying asyncio client. Pass its coroutines to `run` to use methods that `BlockingCell` lacks."""
        return self._cell

    def run[T](self, work: Coroutine[Any, Any, T], *, give_back: Callable[[T], Awaitable[object]] | None = None) -> T:
        """Run a coroutine on the client's event loop, and wait for its result.

        Ctrl-C, or any signal handler that raises, cancels the coroutine. If the coroutine had just completed, its work
        is undone, so that nothing stays locked or created without the caller knowing.

        Args:
            work: the coroutine.
            give_back: an `async def` function that takes the result and undoes the work after such an interrupt. By
                default, a result that has an async `release` method is released, and other results are left alone.

        Returns:
            The coroutine's result.

        Raises:
            UserError: the client is closed or belongs to the parent process, or the caller is a watcher or listener of
                this client. The coroutine was not run.
            ConnectionLoss: the client was closed while the coroutine was running.

        Example:
            ```python
            acl, stat = cell.run(cell.cell.get_acl("/config"))
            ```
        """
        try:
            if self.is_forked_child:  # first, because a child's thread can have the id that the loop's thread had
                raise UserError(_fork.REFUSAL)
            if self._runner.is_current:
                raise UserError(
                    "a watcher or listener must not make blocking calls on its own client. Nothing was sent. Make "
                    "the call from another thread."
                )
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
        """End the session, which releases its locks, and stop the client's thread.

        Other threads that are waiting for a response or a lock get an error. A client is also closed when the process
        exits, and when it is garbage-collected. In a forked child process, this does nothing. If a watcher or listener
        calls it, it returns without waiting.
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
        """Read a znode's value.

        Args:
            path: the znode's absolute path.
            max_age: the maximum staleness of the data, in seconds, at the moment when the replica receives the request.
                By default there is no limit. This matters only for a read-only client, or for a cell with `reads =
                "sequential"`.

        Returns:
            The value, and the znode's `Stat`.

        Raises:
            NoNode: the znode does not exist.
            NoAuth: the znode's ACL does not allow this client to read it.
            TooOld: the replica's data is older than `max_age`.
            Unavailable: no replica responded in time.
        """
        return self.run(self.cell.get(path, max_age=max_age))

    def exists(self, path: str, *, max_age: float | None = None) -> Stat | None:
        """Check whether a znode exists.

        Args:
            path: the znode's absolute path.
            max_age: the maximum staleness of the data, in seconds, at the moment when the replica receives the request.
                By default there is no limit. This matters only for a read-only client, or for a cell with `reads =
                "sequential"`.

        Returns:
            The znode's `Stat`, or None if the znode does not exist.

        Raises:
            TooOld: the replica's data is older than `max_age`.
            Unavailable: no replica responded in time.
        """
        return self.run(self.cell.exists(path, max_age=max_age))

    def children(self, path: str, *, max_age: float | None = None) -> list[str]:
        """List a znode's children.

        Args:
            path: the znode's absolute path.
            max_age: the maximum staleness of the data, in seconds, at the moment when the replica receives the request.
                By default there is no limit. This matters only for a read-only client, or for a cell with `reads =
                "sequential"`.

        Returns:
            The names of the children, sorted. These are names, not full paths.

        Raises:
            NoNode: the znode does not exist.
            NoAuth: the znode's ACL does not allow this client to read it.
            TooOld: the replica's data is older than `max_age`.
            Unavailable: no replica responded in time.
        """
        return self.run(self.cell.children(path, max_age=max_age))

    def set(self, path: str, value: bytes, *, version: int = -1) -> Stat:
        """Replace the value of an existing znode.

        Args:
            path: the znode's absolute path.
            value: the new value, at most 1,047,552 bytes.
            version: apply the change only if the znode has this version (`Stat.version`). The default, -1, accepts any
                version.

        Returns:
            The znode's new `Stat`.

        Raises:
            NoNode: the znode does not exist.
            BadVersion: the znode has a different version. Nothing was changed.
            NoAuth: the ACL does not allow the change.
            Unavailable: no replica was reached in time. The request was not sent.
            OutcomeUnknown: the response was lost or late. The change may or may not have been applied.
        """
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
        """Create a znode.

        Args:
            path: the znode's absolute path. For a sequential znode, this is the part before the number.
            value: the znode's value, at most 1,047,552 bytes. The default is empty.
            ephemeral: delete the znode when this client's session ends.
            sequential: append an increasing ten-digit number to the path.
            makepath: create missing parents too.
            acl: the access control list (ACL) of the znode, and of any parents that this call creates. By default,
                every client may do everything.

        Returns:
            The path of the new znode. For a sequential znode, the path includes the number.

        Raises:
            NodeExists: the znode already exists.
            NoNode: the parent does not exist, and `makepath` is False.
            BadArguments: the path is invalid, or the value is too large.
            NoAuth: the ACL does not allow the change.
            Unavailable: no replica was reached in time. The request was not sent.
            OutcomeUnknown: the response was lost or late. The change may or may not have been applied.
        """

        async def undo(made: tuple[str, Stat]) -> None:
            if ephemeral:
                await delete_created(self.cell, [made[0]], made[1].czxid)

        create = partial(
            self.cell.create_stat, path, value, ephemeral=ephemeral, sequential=sequential, makepath=makepath, acl=acl
        )
        return self._run_create(create, undo)[0]

    def _run_create[T](self, create: Callable[[], Coroutine[Any, Any, T]], undo: Callable[[T], Awaitable[object]]) -> T:
        """Run a call that may create ephemerals. They are also deleted if an interrupt replaces `OutcomeUnknown`."""
        unreported: list[UnconfirmedCreate] = []
        create = fenced(self.cell, create)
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
        """Create a znode and its parents with empty values, unless they already exist.

        Args:
            path: the znode's absolute path.

        Raises:
            NoAuth: a znode is missing, and the ACL does not allow this client to create it.
            Unavailable: no replica was reached in time.
            OutcomeUnknown: a response was lost or late. It is safe to call this method again.
        """
        self.run(self.cell.ensure_path(path))

    def delete(self, path: str, *, version: int = -1, recursive: bool = False) -> None:
        """Delete a znode.

        Args:
            path: the znode's absolute path.
            version: apply the change only if the znode has this version (`Stat.version`). The default, -1, accepts any
                version.
            recursive: delete all descendants first. They are deleted with separate requests, not atomically, so an
                error can leave some of them deleted.

        Raises:
            NoNode: the znode does not exist.
            BadVersion: the znode has a different version, and was not deleted.
            NotEmpty: the znode has children, and `recursive` is False.
            NoAuth: the ACL does not allow the change.
            Unavailable: no replica was reached in time. The request was not sent.
            OutcomeUnknown: the response was lost or late. The change may or may not have been applied.
        """
        self.run(self.cell.delete(path, version=version, recursive=recursive))

    def multi(self, changes: Sequence[WireChange]) -> list[str | Stat | None]:
        """Apply a list of changes atomically: either all of them are applied, or none.

        Args:
            changes: `Create`, `SetData`, `Delete` and `Check` objects, in the order in which to apply them.

        Returns:
            One result for each change: the path for a create, the new `Stat` for a set, and None otherwise.

        Raises:
            NotApplied: one change was rejected, so none was applied. The exception is the one that this change would
                raise alone, such as `BadVersion`, and its message gives the position of the change.
            OutcomeUnknown: the response was lost or late. Either all changes were applied, or none.
        """
        changes = tuple(changes)

        async def undo(done: tuple[list[str | Stat | None], int]) -> None:
            await delete_created(self.cell, ephemerals_of(changes, done[0]), done[1])

        return self._run_create(partial(self.cell._multi, changes), undo)[0]  # noqa: SLF001 -- `multi` drops the zxid

    def sync(self, path: str = "/") -> None:
        """Wait until this client's replica has applied every write that was acknowledged before this call.

        You need this before a read only if the cell has `reads = "sequential"`, or with Apache ZooKeeper. By default, a
        synod cell's reads are already up to date.

        Args:
            path: any valid path. The default is `/`.

        Raises:
            Unavailable: no replica responded in time.
        """
        self.run(self.cell.sync(path))

    def watch(self, path: str, *, children: bool = False) -> Iterator[Change]:
        """Watch a znode: iterate over its current state, and then over each update.

        The watch continues across reconnects and new sessions. Rapid changes may be merged into one `Change`, whose
        `gap` is then True, but you always receive the latest state. The iteration ends when the client is closed.

        Args:
            path: the znode's absolute path. The znode does not have to exist yet.
            children: watch the names of the znode's children instead of its value.

        Returns:
            An iterator of `Change` objects. Each step blocks until there is an update.

        Raises:
            NoAuth: from the iterator, if the znode's ACL does not allow this client to read it.
        """
        return _BlockingChanges(self, self.cell.watch(path, children=children))

    @property
    def state(self) -> State:
        """The session's state: `connecting`, `connected`, `suspended`, `expired` or `closed`.

        `suspended` means that the connection is lost, but the session may still be alive. After `expired`, the client
        immediately opens a new session.
        """
        return self.cell.state

    @property
    def age(self) -> float | None:
        """An upper bound on the staleness of the data that this client reads, in seconds, or None if it is unknown.

        Only a client with `read_only=True` learns this value, once per second. Other clients read current data, unless
        the cell is configured otherwise.
        """
        return self.cell.age

    @property
    def session_id(self) -> int:
        """The session's ID, or 0 while there is no session. The ID changes when a session expires."""
        return self.cell.session_id

    def lock(self, path: str, *, identifier: str = "", timeout: float | None = None) -> BlockingLock:
        """Create a distributed lock on `path`. Use it with `with`, which acquires and releases the lock.

        The lock is not reentrant. A thread cannot be canceled, so the block keeps running if the lock is lost. Its
        writes through this client then raise `LockLost`, and so does its end. Call `lock.check()` between steps to stop earlier, and pass
        `lock.fencing_token` to your database so that it can reject writes from a stale holder.

        Args:
            path: the lock's name, an absolute znode path such as `/locks/report`. The znode and its parents are created
                if they are missing.
            identifier: a description of this holder, which other clients see in `contenders()`. The default is empty.
            timeout: seconds that `with` waits for the lock. The default, None, waits forever, and 0 tries once.

        Returns:
            A `BlockingLock` that is not acquired yet.

        Raises:
            LockNotAcquired: on entering the block, if the lock was not acquired within `timeout`, because another
                client holds it or the cell is unreachable. You hold nothing.
            LockLost: from the block, if the lock was lost while you held it. Another client may hold it now, and your
                work may be incomplete.
            LocalProtocolError: on entering the block, if this lock object is already in use, or if the same thread
                already holds the lock and there is no `timeout`. With a `timeout`, that raises `LockNotAcquired`.
            NotApplied: on entering the block, if the client is closed, or if the cell rejects the request, for example
                with `NoAuth` because of an ACL. You hold nothing.
            BadArguments: from this call, if `path`, `identifier` or `timeout` is invalid.
            UserError: from this call, if the client is read-only.

        Example:
            ```python
            with cell.lock("/locks/report", timeout=30) as lock:
                write_report(token=lock.fencing_token)
            ```
        """
        return BlockingLock(self, self.cell.lock(path, identifier=identifier, timeout=timeout))

    def elect(self, path: str, *, identifier: str = "", timeout: float | None = None) -> BlockingElection:
        """Create a leader election on `path`. `with` waits until this client is the leader.

        The block keeps running if leadership is lost, so call the election's `check()` method between steps.

        Args:
            path: the election's name, an absolute znode path. The znode is created if it is missing.
            identifier: a description of this candidate that other clients can read, such as its address. The default is
                empty.
            timeout: seconds that `with` waits to become the leader. The default, None, waits forever.

        Returns:
            A `BlockingElection` that this client has not joined yet.

        Raises:
            LockNotAcquired: on entering the block, if this client did not become the leader within `timeout`.
            LockLost: from the block, if leadership was lost. Another client may be the leader now.
            BadArguments: from this call, if an argument is invalid.
            UserError: from this call, if the client is read-only.
        """
        return BlockingElection(self, self.cell.elect(path, identifier=identifier, timeout=timeout))

    def limit(
        self, path: str, *, rate: float, burst: float | None = None, without_cell: WithoutCell = "wait"
    ) -> BlockingLimit:
        """Create a rate limit that is shared by all processes that use the same `path`.

        To change the limit, call this method again with another `rate` or `burst`. While processes disagree, the lowest
        values apply. The znode is deleted once the limit is unused and full again.

        Args:
            path: the rate limit's name, an absolute znode path.
            rate: permits per second, for all processes together.
            burst: permits that all processes together can take immediately after an idle period. The default is one
                second's worth, and at least 1.
            without_cell: what this process does once the cell has been unreachable for about ten seconds. `"wait"`,
                the default, grants nothing until the cell is back. `"refuse"` raises `Unavailable`. The other two can
                exceed the limit: `"share"` keeps using the process's last share, and `"allow"` stops limiting.

        Returns:
            The rate limit. Call its `take` method before each operation that you want to limit.

        Raises:
            BadArguments: an argument is invalid, or `without_cell` differs from an earlier call for the same path.
            UserError: the client is read-only.
        """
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
        """Claim one scheduled run of a job, so that no other client executes it.

        This is the building block of `synod.Jobs`; use it to integrate a scheduler of your own. Of all clients that
        claim the same scheduled time, only one succeeds, whatever their clocks show.

        Args:
            path: the znode that stores the job's record. It is created if it is missing.
            due: the scheduled time, which identifies the run: a datetime with a time zone, or a Unix timestamp in
                seconds. The default is now.
            apart: reject the claim if `due` is less than this many seconds after the last claimed time. The default is
                0.
            by: a description of this process for other clients. The default is the host name and process ID.
            schedule: a description of the job's schedule, stored in the record. By default, the stored one is kept.
            again: allow the last scheduled time to be claimed again if its run was interrupted, unless 3 processes have
                already crashed during that run.
            revision: claim the work for this revision instead of a scheduled time. A revision can be claimed until one
                of its runs is done.
            timeout: seconds to wait for the cell. The default is the client's `timeout`.

        Returns:
            The claim, which you enter with `with` for the duration of the run. None if this time or a later one was
            already claimed, if it is too soon after the last one, or if the job is running now.

        Raises:
            BadArguments: an argument has a wrong type or value.
            Unavailable: the cell did not respond in time. The run has not started.
            UserError: the client is read-only.
        """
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


class BorrowedCell(BlockingCell):
    """The blocking form of a client that runs in its owner's thread. It keeps the owner alive, and only the owner closes it."""

    def __init__(self, cell: Cell, runner: LoopThread, owner: object) -> None:
        self._cell, self._runner, self._owner = cell, runner, owner
        self._loop, self._thread = runner.loop, runner.thread
        self._fork_guard, self._closed = _fork.ForkGuard(), False

    @property
    def is_closed(self) -> bool:
        """Whether the owner is closed."""
        return self._runner.is_closing

    def _begin_to_close(self) -> None:
        pass

    def _wait_closed(self) -> None:
        pass
