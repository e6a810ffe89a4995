"""Distributed locks and leader elections with fencing tokens.

**The queue.** A lock is a directory. A client that wants the lock creates an ephemeral sequential znode in it, called a
*contender* (`_contender`). The contender with the lowest sequence number holds the lock. Every other contender watches
only its predecessor, so a release wakes exactly one client. If a holder crashes, its session expires and the cell
deletes its znode. The layout is kazoo's, so synod and kazoo clients can share a lock.

    /locks/a/...__lock__0000000007    holds the lock; czxid 41 is its fencing token
    /locks/a/...__lock__0000000008    watches 7
    /locks/a/...__lock__0000000009    watches 8

**The lease.** A holder that is partitioned from the cell cannot be told that its session has expired. It therefore
trusts the lock only until a deadline on its own clock, which passes before the cell can expire the session. At that
deadline the lock is *lost*: the `async with` block is canceled and raises `LockLost`. `_lease` explains the deadline.

**The fencing token.** A lease cannot stop a holder that freezes (in a suspended VM, for example) and then resumes
writing. Only the protected resource can. The *fencing token* is the contender's czxid: the id of the transaction that
created its znode. Transaction ids only increase, and contenders get the lock in the order of their creation, so every
holder has a higher token than all earlier holders. The resource remembers the highest token that it has seen, and
rejects lower ones (`recipes/_guards`):

    A acquires the lock with token 41, and freezes.
    A's session expires. B acquires the lock with token 57, and writes with it.
    A resumes and writes with token 41. The resource has seen 57, and rejects the write.

A lock thus gives two guarantees. No other client holds it while the lease lasts, provided that clocks drift by less
than the lease's margin. And a resource that checks tokens rejects an earlier holder, whatever the clocks do.

Read `Lock.acquire`, `_contend`, `_start_holding` and `__aexit__`, then `_lease`. `_hold` ties the znode to its lease,
and `_directory` creates and deletes the directory. Rare races are handled in `_lock_blocks` and `_self_deadlock`.
Ref: Burrows 2006 s2.4 (sequencers), s2.8 (jeopardy); Hunt 2010 s2.4 (simple locks without herd effect).
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
from types import TracebackType
from typing import TYPE_CHECKING, ClassVar, Final, Self

from synod.base import LOCK_MARK, LocalProtocolError, LockLost, LockNotAcquired, NoNode, SessionExpired, hook, measure
from synod.wire import validate_path

from . import _arguments as arguments
from ._contender import Contender, queue_of
from ._contender_name import contender_name
from ._directory import number_of
from ._hold import Hold
from ._lease import Lease
from ._lock_blocks import LockBlocks, enclosing_locks
from ._lock_owner import caller, has_owner
from ._self_deadlock import ALREADY_HELD, Ownership, would_deadlock
from ._waiting import FIRST_REPLY_S, child_of, parent_of, wait_changed

if TYPE_CHECKING:
    from ._cell import Cell

LEAVE_TIMEOUT_S: Final = 0.25
"""How long an `acquire` that timed out waits for the deletion of its znode."""

_NEXT_NUMBER: Final = "9999999999"
"""Sorts after every sequence number, so it represents a contender that has not joined yet."""


class Lock:
    """A distributed lock with a fencing token.

        async with cell.lock("/locks/a") as lock:
            await store.write(data, token=lock.fencing_token)

    If the lease ends, the block is canceled before another client can get the lock, and `async with` raises `LockLost`.
    A block that never yields to the event loop cannot be canceled: it must call `check`, and the resource should
    compare `fencing_token`. The lock is not reentrant: one `Lock` object is one contender at a time.

    A missing directory is created, and deleted some time after its last contender has left. Create the directory
    yourself if other clients expect it to stay, as long-lived kazoo lock objects do. Contenders are numbered up to
    2^31. The numbering restarts when the directory is empty after number 2^30.

    A `Lock` and the two sides of an `RWLock` on the same path ignore each other, so use only one kind for a path.

    Args:
        cell: a started client.
        path: the lock's directory.
        identifier: a description of this contender that other clients can read.
        timeout: seconds that `async with` waits for the lock; None waits forever.

    Attributes:
        has_waited: whether the last `acquire` had to wait for another contender.
        is_always_released: set this if the application releases the lock after every loss, however late. A lost lock
            then keeps its znode until that release or the end of the session.
    """

    MARK: ClassVar[str] = LOCK_MARK
    """The text before the sequence number in a contender's name, which identifies the kind of lock."""
    BLOCKING_MARKS: ClassVar[tuple[str, ...]] = (LOCK_MARK,)
    """The kinds of earlier contenders that this lock waits for."""
    STAYS_WITH_CALLER: ClassVar[bool] = True
    """Whether the task or thread that calls `acquire` is expected to call `release` as well."""
    FOR_THREADS: ClassVar[str] = "BlockingLock(cell, ...) around one of `cell.cell`"

    def __init__(self, cell: Cell, path: str, *, identifier: str = "", timeout: float | None = None) -> None:
        validate_path(path)
        self.path = path
        self.timeout = arguments.seconds_or_none(timeout)
        self.is_always_released = False
        self._cell = arguments.asyncio_client(cell, type(self).__name__, self.FOR_THREADS)
        self._data = arguments.text(identifier, "an identifier").encode(errors="surrogatepass")
        self._contender: Contender | None = None
        self._hold: Hold | None = None  # set from a successful `acquire` until the release, even after a loss
        self._acquiring = False
        self._ownership: Ownership | None = None
        self._blocking = _marks(self.BLOCKING_MARKS)
        self._lost_next = asyncio.Event()  # returned by `lost` before the lock is acquired
        self._is_next_watched = False  # whether `lost` has returned `_lost_next`
        self._never_in_jeopardy = asyncio.Event()
        self._blocks = LockBlocks()
        self.has_waited = False
        self._held_since = 0.0  # set only if telemetry is enabled

    # -- state, for the holder ------------------------------------------------------------------------

    @property
    def _lease(self) -> Lease | None:
        hold = self._hold  # read once: other threads call this while the event loop may release the lock
        return None if hold is None else hold.lease

    @property
    def fencing_token(self) -> int:
        """The number that a resource compares. It is higher for every later holder of the lock.

        Raises:
            LocalProtocolError: the lock is not held.
        """
        if self._hold is None:
            raise LocalProtocolError(f"the {self._what} is not held, so it has no fencing token: acquire it first")
        return self._hold.fencing_token

    @property
    def acquisition(self) -> object:
        """An object that identifies the current acquisition, from `acquire` until `release`; otherwise None."""
        return self._lease

    @property
    def held(self) -> bool:
        """Whether this object acquired the lock, and has neither released nor lost it."""
        return self._report(self._is_held)

    @property
    def _is_held(self) -> bool:
        return (lease := self._lease) is not None and not lease.lost.is_set()

    @property
    def is_valid(self) -> bool:
        """Whether no other client can hold the lock at this moment."""
        return self._report((lease := self._lease) is not None and lease.left > 0)

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when the lock is lost, before another client can acquire it."""
        if self._lease is None:
            self._is_next_watched = True
            return self._lost_next
        self._report_loss()
        return self._lease.lost

    @property
    def jeopardy(self) -> asyncio.Event:
        """An event that is set while the client is disconnected. The lock is still held, but may be lost at `deadline`.

        Every `acquire` creates a new event, so read this property after acquiring.
        """
        return self._never_in_jeopardy if self._lease is None else self._lease.jeopardy

    @property
    def deadline(self) -> float:
        """The time until which the lock is safe even if the cell stops responding, in seconds of `boot_clock`."""
        return 0.0 if self._lease is None else self._lease.deadline

    def check(self) -> None:
        """Raise an error unless the lock is held and valid. Use this in a block that cannot be canceled.

        Raises:
            LockLost: the lock was lost; another client may hold it.
            LocalProtocolError: the lock was never acquired.
        """
        if self._lease is None:
            raise LocalProtocolError(f"the {self._what} is not held: acquire it first")
        if not self.is_valid:
            self._lease.check()

    def _report(self, is_held: bool) -> bool:
        """Return `is_held` to the application. If it is False, record that the application knows of the loss."""
        if not is_held:
            self._report_loss()
        return is_held

    def _report_loss(self) -> None:
        hold = self._hold
        if hold is not None and not self.is_always_released:
            hold.report_loss()

    async def contenders(self) -> list[str]:
        """Return the identifiers of the holder and all waiters, in queue order."""
        try:
            names = await self._cell.children(self.path)
        except NoNode:
            return []
        found: list[str] = []
        for name in sorted(filter(_marks((self.MARK, *self.BLOCKING_MARKS)).search, names), key=number_of):
            with contextlib.suppress(NoNode):
                data, _ = await self._cell.get(child_of(self.path, name))
                found.append(data.decode(errors="replace"))
        return found

    # -- acquire --------------------------------------------------------------------------------------

    @has_owner
    async def acquire(self, *, timeout: float | None = None, blocking: bool = True) -> bool:  # noqa: ASYNC109 -- a limit
        """Wait for the lock.

        If the session expires during the wait, the lock rejoins the queue at its end with a new session.

        Args:
            timeout: seconds to wait; None waits forever, and 0 tries once.
            blocking: False tries once. `timeout` then limits the wait for the cell's response.

        Returns:
            Whether the lock is held. After False, the contender's znode is deleted, at the latest when the cell is
            reachable again.

        Raises:
            LocalProtocolError: this object already holds or awaits the lock, or lost it in an `async with` block that is
                still running. Also raised if the caller would wait forever for a lock that it holds through another
                object, or for a writer queued between two of its read locks. With a timeout, such a call returns False
                instead: immediately inside `async with`, and otherwise after the timeout, because another task may
                release the lock or the writer may give up.
            NotApplied: the cell rejected the request, for example because of an ACL. Nothing is held.
        """
        if self._acquiring or self._is_held:
            raise LocalProtocolError(
                f"this object holds or awaits the {self._what} already; it is not re-entrant: use another Lock object"
            )
        if self._hold is not None and self._blocks.is_held_elsewhere(self._lease):
            raise LocalProtocolError(
                f"the {self._what} was lost, and the `async with` of this object that held it has not ended: wait for its "
                f"end, or use another Lock object"
            )
        timeout = arguments.seconds_or_none(timeout)
        await self._withdraw()  # delete the znode of an earlier acquisition that was lost
        self._acquiring = True
        self.has_waited = False
        began = asyncio.get_running_loop().time()
        try:
            if not blocking or (timeout is not None and timeout <= 0):
                timeout = timeout if timeout is not None and timeout > 0 else self._cell.timeout
                blocking = False
            until = None if timeout is None else asyncio.get_running_loop().time() + timeout
            # A timeout shorter than the round trip must still get a lock that is free.
            async with asyncio.timeout(None if timeout is None else max(timeout, FIRST_REPLY_S)) as limit:
                if blocking:
                    await self._contend(limit, until)
                else:
                    await self._try()
        except TimeoutError:
            pass
        except BaseException:
            if self._contender is not None:
                self._contender.leave_soon()
            self._forget()
            raise
        finally:
            self._acquiring = False
        if hook.sink is not None:
            self._measure_wait(asyncio.get_running_loop().time() - began)
        if self._hold is None:
            await self._withdraw(patience=LEAVE_TIMEOUT_S)
            return False
        self._blocks.acquired(self._hold.lease)
        return True

    def _new_contender(self) -> Contender:
        self._contender = Contender(self._cell, self.path, self.MARK, self._data, name=contender_name(self._cell))
        return self._contender

    async def _contend(self, limit: asyncio.Timeout, until: float | None) -> None:
        """Join the queue, and wait until no earlier contender blocks this one. Rejoin if the session expires."""
        while self._hold is None:
            contender = self._new_contender()
            try:
                names = await contender.join()
                if len(names) > 1 and self._would_deadlock(contender.name, names, has_timeout=until is not None):
                    return
                while (blocker := self._blocker_of(contender, names)) is not None:
                    limit.reschedule(until)
                    self.has_waited = True
                    await self._wait_gone(blocker)
                    names = await contender.list()
            except SessionExpired:
                await self._cell.wait_connected()
            else:
                await self._start_holding(contender)

    async def _try(self) -> None:
        """Acquire the lock if it is free.

        Clients that try concurrently may each see another's contender, and all give up. So each client lists the
        contenders again after leaving: the last one to leave finds the lock free, and tries again.
        """
        await self._cell._wait_clean(queue_of(self.path), None)  # noqa: SLF001 -- an earlier `acquire` may be leaving it
        while self._hold is None:
            contender = self._new_contender()
            try:
                if self._blocker_of(contender, await contender.join()) is None:
                    await self._start_holding(contender)
                    continue
            except SessionExpired:
                await self._cell.wait_connected()
                continue
            _, names = await asyncio.gather(contender.leave(), contender.list())
            if self._blocker(_NEXT_NUMBER, [name for name in names if name != contender.name]) is not None:
                return

    async def _start_holding(self, contender: Contender) -> None:
        """Start the lease and the hold of a contender that has won. If its lease has already ended, leave instead."""
        self._cell.check_open(f"the {self._what}")
        lease = self._cell.lease(f"the {self._what}", session_id=contender.session_id)
        if lease.lost.is_set():
            await contender.leave()
            return
        self._hold = Hold(self._cell, lease, contender.path, contender.czxid, contender.leave)
        lease.on_lost(self._lost_next.set)
        if self._is_next_watched:
            self._report_loss()
        if hook.sink is not None:
            self._held_since = asyncio.get_running_loop().time()
            lease.on_lost(lambda: measure("lock.lost", namespace=parent_of(self.path)))
        if self.STAYS_WITH_CALLER:
            self.stay_with(caller())

    def _blocker_of(self, contender: Contender, names: list[str]) -> str | None:
        if contender.name not in names:
            raise SessionExpired(f"the contender for the {self._what} is gone: nothing is held")
        return self._blocker(contender.name, names)

    def _blocker(self, me: str, names: list[str]) -> str | None:
        """Return the nearest earlier contender that blocks `me`, or None if `me` may hold the lock."""
        mine = number_of(me)
        before = [name for name in names if self._blocking.search(name) and number_of(name) < mine]
        return max(before, key=number_of, default=None)

    async def _wait_gone(self, name: str) -> None:
        """Wait until a contender's znode is changed or deleted, or the session ends."""
        await wait_changed(self._cell, child_of(self.path, name))

    def _measure_wait(self, seconds: float) -> None:
        """Record how long `acquire` took. The wait becomes a span only if there was another holder."""
        if hook.sink is None:
            return
        attributes = {"namespace": parent_of(self.path)}
        if self._lease is None:
            attributes["error.type"] = LockNotAcquired.__name__
        hook.sink.measure("lock.wait", seconds, attributes)
        if self.has_waited:
            hook.sink.waited("wait for lock", seconds, attributes)

    # -- release --------------------------------------------------------------------------------------

    async def release(self) -> None:
        """Release the lock, whichever task acquired it with this object. Does nothing if the lock is not held.

        Call this even after a loss. The session may have survived, and other clients then wait for the release, or
        until one session timeout after the application learned of the loss from `held`, `is_valid`, `lost` or `check`.
        If the cell is unreachable, the release continues in the background until it succeeds or the session ends.

        Raises:
            UserError: the caller is not on the client's event loop. The lock is still held.
        """
        if self._is_held or (self._lease is not None and not self._cell.is_closed):
            self._cell.check_owner()
        if self._acquiring:
            raise LocalProtocolError(f"the {self._what} is being acquired: cancel that instead of releasing it")
        self._blocks.releasing(self._lease, self.untold_loss)
        await self._withdraw()

    def untold_loss(self) -> LockLost | None:
        """Return the error for a loss that the application has not learned of. Call this just before a release."""
        if self._hold is None or self._hold.is_loss_reported or self._hold.lease.left > 0:
            return None
        lease = self._hold.lease
        if not lease.lost.is_set():  # the loop has not noticed the loss, and a block that releases needs no canceling
            lease.leave("the cell did not answer in time")
        return lease.error()

    def leave_soon(self) -> None:
        """Release the lock in the background."""
        self._cell.run_in_background(self.release())

    async def _withdraw(self, *, patience: float | None = None) -> None:
        """End the acquisition or the attempt, and delete the znode. After `patience` seconds, stop waiting for that."""
        contender, lost = self._contender, self._lease is not None and self._lease.lost.is_set()
        self._forget()
        if contender is None:
            return
        if lost:
            contender.leave_soon()  # do not wait: the caller must learn of the loss immediately
        else:
            await contender.leave(patience=patience)

    def _forget(self) -> None:
        """Reset the local state. The caller deletes the znode."""
        if self._ownership is not None:
            self._ownership.end()
        self._ownership = self._contender = None
        if self._hold is not None:
            self._hold.close()
            self._hold = None
            if hook.sink is not None and self._held_since:
                held = asyncio.get_running_loop().time() - self._held_since
                hook.sink.measure("lock.hold", held, {"namespace": parent_of(self.path)})
        if self._lost_next.is_set():
            self._lost_next, self._is_next_watched = asyncio.Event(), False

    # -- async with -----------------------------------------------------------------------------------

    @has_owner
    async def __aenter__(self) -> Self:
        """Wait for the lock.

        Raises:
            LockNotAcquired: another client still holds it after `timeout`; nothing is held.
        """
        self._blocks.entering()
        if not await self.acquire(timeout=self.timeout):
            if self._enclosing():
                raise LockNotAcquired(
                    f"{ALREADY_HELD.format('task', self._what)}; nothing more is held: use the lock that is held"
                )
            raise LockNotAcquired(
                f"the {self._what} was not acquired within {self.timeout:g} s; nothing is held: wait longer, or call "
                "contenders() to see who holds it"
            )
        assert self._hold is not None
        self._blocks.enter(self, self._hold.lease)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock.

        Raises:
            LockLost: the lock was lost while the block was running.
        """
        block_exit = await self._blocks.exit(self._lease, kind, error)
        if block_exit.lease is not None:
            with contextlib.suppress(LockLost):
                block_exit.lease.check()  # the lease may have ended unnoticed, if the block never yielded to the loop
            await self._withdraw()
        block_exit.raise_errors(kind, error)

    @property
    def loss(self) -> str:
        """The message of the `CancelledError` that is raised in the block when the lock is lost."""
        return f"the {self._what} was lost"

    @property
    def _what(self) -> str:
        return f"{type(self).__name__.lower()} {self.path}"

    # -- a caller that would wait for itself (see `_self_deadlock`) -----------------------------------

    def stay_with(self, caller: object) -> None:
        """Record the task or thread that holds this lock and will release it, so that it never waits for itself."""
        if self._contender is not None and self._hold is not None:
            self._ownership = Ownership(caller, self._contender.name, self._hold.lease)

    def is_with(self, caller: object) -> bool:
        """Whether `stay_with` has recorded this task or thread."""
        return self._ownership is not None and self._ownership.is_of(caller)

    def _enclosing(self) -> list[Lock]:
        """Return the locks on this path whose `async with` the current task is inside."""
        return [lock for lock in enclosing_locks() if (lock._cell, lock.path) == (self._cell, self.path)]  # noqa: SLF001 -- same class

    def _would_deadlock(self, me: str, names: list[str], *, has_timeout: bool) -> bool:
        return would_deadlock(
            self._what,
            {lock._contender.name for lock in self._enclosing() if lock._contender},  # noqa: SLF001 -- same class
            waits_for=lambda held: self._blocker(me, [name for name in names if name in held]) is not None,
            waits_through_others=lambda held: self._waits_through_others(me, names, held),
            has_timeout=has_timeout,
        )

    def _waits_through_others(self, me: str, names: list[str], held: set[str]) -> bool:  # noqa: ARG002 -- for `ReadLock`
        """Whether this contender would wait for another contender that waits for one of the caller's locks."""
        return False


class Election(Lock):
    """A leader election: a lock whose holder is the leader.

    async with cell.elect("/leaders/indexer") as leadership:
        await lead(token=leadership.token)
    """

    @property
    def token(self) -> int:
        """The leadership's fencing token: every later leader has a higher one."""
        return self.fencing_token

    async def leader(self) -> str | None:
        """Return the identifier of the current leader, or None if there is no leader."""
        names = await self.contenders()
        return names[0] if names else None


@functools.cache
def _marks(marks: tuple[str, ...]) -> re.Pattern[str]:
    return re.compile(rf"(?:{'|'.join(marks)})-?\d{{10}}$", re.ASCII)
