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
deadline the lock is *lost*: the `async with` block is canceled and raises `LockLost`. `connection/_lease` explains the deadline.

**The fencing token.** A lease cannot stop a holder that freezes (in a suspended VM, for example) and then resumes
writing. Only the protected resource can. The *fencing token* is the contender's czxid: the id of the transaction that
created its znode. Transaction ids only increase, and contenders get the lock in the order of their creation, so every
holder has a higher token than all earlier holders. The resource remembers the highest token that it has seen, and
rejects lower ones (`recipes/_guards`):

    A acquires the lock with token 41, and freezes.
    A's session expires. B acquires the lock with token 57, and writes with it.
    A resumes and writes with token 41. The resource has seen 57, and rejects the write.

Writes through the lock's own client need no token, because the cell checks the holder's znode for them (`fences/_fences`).

A lock thus gives two guarantees. No other client holds it while the lease lasts, provided that clocks drift by less
than the lease's margin. And a resource that checks tokens rejects an earlier holder, whatever the clocks do.

Read `Lock.acquire`, `_contend`, `_start_holding` and `__aexit__`, then `connection/_lease`. `_hold` ties the znode to its lease,
and `znodes/_directory` creates and deletes the directory. Rare races are handled in `_lock_blocks` and `_self_deadlock`.
Ref: Burrows 2006 s2.4 (sequencers), s2.8 (jeopardy); Hunt 2010 s2.4 (simple locks without herd effect).
"""

import asyncio
import contextlib
import functools
import logging
import re
import weakref
from collections.abc import Coroutine
from types import TracebackType
from typing import Any, ClassVar, Final, Self

from synod.base import (
    LOCK_MARK,
    READ_LOCK_MARK,
    LocalProtocolError,
    LockLost,
    LockNotAcquired,
    NoNode,
    SessionExpired,
    hook,
    measure,
)
from synod.client import _arguments as arguments
from synod.client.connection._lease import Lease
from synod.client.connection._revocation import check_accepted, expiring_at_refusal, require_accepted
from synod.client.fences._acquisition import Acquisition
from synod.client.fences._fenced_writes import Start, for_program
from synod.client.fences._fences import AcquireFence, BlockFence, forget_released
from synod.client.fences._lock_owner import caller, has_owner, may_change_context, task_or_thread
from synod.client.znodes._directory import number_of
from synod.client.znodes._waiting import FIRST_REPLY_S, child_of, parent_of, wait_changed
from synod.runtime.background import reported
from synod.runtime.forks import notice_fork
from synod.runtime.must_await import must_await
from synod.wire import validate_path

from ._contender import Contender, queue_of
from ._contender_name import contender_name
from ._foreign_locks import refuse_foreign_contenders
from ._hold import Hold
from ._lock_blocks import LockBlocks, enclosing_locks
from ._self_deadlock import ALREADY_HELD, Ownership, would_deadlock
lazy from ._client import LockClient

_log = logging.getLogger("synod.client")

LEAVE_TIMEOUT_S: Final = 0.25
"""How long an `acquire` that timed out waits for the deletion of its znode."""

_NEXT_NUMBER: Final = "9999999999"
"""Sorts after every sequence number, so it represents a contender that has not joined yet."""


@functools.cache
def _warn_of_minus_one() -> None:
    _log.warning("a lock with timeout=-1 is tried only once, unlike in threading. To wait forever, pass timeout=None.")


class _FenceOfAcquire(AcquireFence):
    """After `acquire`, a program must ask for the state of its lock. What it writes once it knows of a loss is its decision."""

    ends_when_told = True


def _acquire_for_program(lock: Lock, start: Start[bool]) -> Coroutine[Any, Any, bool]:
    owner = task_or_thread()
    return _acquire_fenced(lock, owner, lock.begin_acquire(owner), start)


@has_owner
async def _acquire_fenced(lock: Lock, owner: object, fence: AcquireFence | None, start: Start[bool]) -> bool:
    is_acquired = False
    try:
        is_acquired = await start()
    finally:
        if not is_acquired:
            lock.note_failure(owner)  # `wait_for` may have run the call in another task
        if fence is not None:
            fence.settle(lock.latest_acquisition if is_acquired else None)
    return is_acquired


class Lock:
    """A distributed lock with a fencing token. Create it with `Cell.lock`, and use it with `async with`.

    One client holds the lock at a time, and waiters acquire it in order of arrival. If the holder's process is killed,
    the lock is released when its session expires: after the session timeout (10 s by default), and normally at most 3 s
    later.

    If the client cannot renew its lease, the `async with` block is canceled before another client can acquire the lock,
    and `async with` raises `LockLost`. A block that never yields to the event loop cannot be canceled. Such a block
    must call `check`, and your database should compare `fencing_token`. The block's writes through the same client
    raise `LockLost` after a loss, also in a `finally` clause, so record a failure after the block.

    The lock is not reentrant. Create a separate `Lock` object for each task. On the path of an `RWLock`, a `Lock` is a
    writer.

    A missing directory is created, and is deleted some time after the last holder or waiter has left. Create the
    directory yourself if other clients expect it to stay, as long-lived kazoo lock objects do. The directory also
    stays if its creator is canceled or killed before it has had a child.

    A lost lock raises `CancelledError` instead of `LockLost` if an enclosing anyio scope is canceled at the same moment.

    A loss cancels the task that entered the block. `wait_for` or `gather` around `stack.enter_async_context(lock)`
    enters it in a different task, so your code is not canceled, and only the end of the block raises `LockLost`. To
    limit the wait, pass `timeout` instead.

    A block may release its lock and acquire it again, even with the help of another task or thread. The end of the
    block then releases the new acquisition. If the block itself released the lock, and another task then acquires it
    through the same object, the lock stays held after the block ends. Releasing does not hide a loss: the end of the
    block still raises `LockLost`, unless the block had learned of the loss and continued.

    Example:
        ```python
        async with cell.lock("/locks/report", timeout=30) as lock:
            await write_report(token=lock.fencing_token)
        ```

    Args:
        cell: A connected client.
        path: The znode that names the lock. It is the directory of the holder and the waiters.
        identifier: A description of this holder, which other clients see in `contenders`. Empty by default.
        timeout: Seconds that `async with` waits for the lock. The default, None, waits indefinitely.

    Attributes:
        path: The znode that names the lock.
        has_waited: Whether the last `acquire` had to wait for another client.
        is_always_released: Set this to True if your code releases the lock after every loss, however late. A lost lock
            then keeps its znode until that release or the end of the session.

    Raises:
        LockNotAcquired: From `async with`, if `timeout` passes first. Nothing is held.
        LockLost: From `async with`, if the lock was lost while the block was running.
        LocalProtocolError: From `async with`, if this object is already in use, or the task would wait for itself.
        NotApplied: From `async with`, if the cell rejects the request, for example because of an ACL.
        UserError: From `async with`, if a lock of Curator or another library is on the same path.
    """

    MARK: ClassVar[str] = LOCK_MARK
    """The text before the sequence number in a contender's name, which identifies the kind of lock."""
    BLOCKING_MARKS: ClassVar[tuple[str, ...]] = (LOCK_MARK, READ_LOCK_MARK)
    """The kinds of earlier contenders that this lock waits for."""
    STAYS_WITH_CALLER: ClassVar[bool] = True
    """Whether the task or thread that calls `acquire` is expected to call `release` as well."""
    FOR_THREADS: ClassVar[str] = "`BlockingLock(cell, {lock})` after `from synod.client import BlockingLock`"
    """What to use with a `BlockingCell`; `{lock}` stands for the call that creates the asyncio lock."""

    def __init__(self, cell: LockClient, path: str, *, identifier: str = "", timeout: float | None = None) -> None:
        validate_path(path)
        self.path = path
        self.timeout = arguments.seconds_or_none(timeout)
        self.is_always_released = False
        kind = type(self).__name__
        self._cell = arguments.asyncio_client(cell, kind, self.FOR_THREADS.format(lock=f"{kind}(cell.cell, ...)"))
        self._data = arguments.text(identifier, "identifier").encode(errors="surrogatepass")
        self._contender: Contender | None = None
        self._hold: Hold | None = None  # set from a successful `acquire` until the release, even after a loss
        self._acquiring = False
        self._failed: weakref.WeakSet[object] | None = None  # callers whose `acquire` failed, until their `release`
        self.latest_acquisition: Acquisition | None = None  # it remains after the release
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
        """An integer that is higher for every later holder of the lock. Pass it to your database with each write.

        Raises:
            LocalProtocolError: The lock is not held.
        """
        if self._hold is None:
            raise LocalProtocolError(f"The {self._what} is not held, so it has no fencing token. Acquire it first.")
        return self._hold.fencing_token

    @property
    def holder_path(self) -> str:
        """The znode by which the lock is held. It has existed since the acquisition, and its name is never reused.

        Raises:
            LocalProtocolError: The lock is not held.
        """
        if self._hold is None or self._contender is None:
            raise LocalProtocolError(f"The {self._what} is not held, so it has no znode. Acquire it first.")
        return self._contender.path

    @property
    def acquisition(self) -> object:
        """An object that identifies the current acquisition, from `acquire` until `release`; otherwise None."""
        return self._lease

    @property
    def held(self) -> bool:
        """Whether this object acquired the lock, and has neither released nor lost it."""
        return self._is_held or self._tell_not_held()

    @property
    def _is_held(self) -> bool:
        notice_fork()
        return (hold := self._hold) is not None and not hold.lease.lost.is_set()

    @property
    def is_valid(self) -> bool:
        """Whether the lock is held and its lease has not expired. Unlike `held`, this reads the clock."""
        return ((hold := self._hold) is not None and hold.lease.left > 0) or self._tell_not_held()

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
        """Raise an error unless the lock is held and its lease is valid. Use this in code that cannot be canceled.

        Raises:
            LockLost: The lock was lost. Another client may hold it.
            LocalProtocolError: The lock was never acquired, or has been released.
        """
        if self._lease is None:
            raise LocalProtocolError(f"The {self._what} is not held. Acquire it first.")
        if not self.is_valid:
            self._lease.check()

    def _tell_not_held(self) -> bool:
        """Return False to the application, and record that the application knows of the loss, if there is one."""
        self._report_loss()
        if self._hold is not None and self.latest_acquisition is not None:
            self.latest_acquisition.has_told_loss = True
        return False

    def _report_loss(self) -> None:
        hold = self._hold
        if hold is not None and not self.is_always_released:
            hold.report_loss()

    @must_await
    async def contenders(self) -> list[str]:
        """List the holder and the waiters.

        Returns:
            The `identifier` of each, in queue order. The list is empty if the lock is free.
        """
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

    @for_program(_acquire_for_program)
    @has_owner
    async def acquire(self, *, timeout: float | None = None, blocking: bool = True) -> bool:  # noqa: ASYNC109 -- a limit
        """Wait for the lock. Call `release` in a `finally` block afterward.

        Unlike `async with`, this does not cancel your task if the lock is lost: use `lost` or `check` to find out. Your
        writes through the same client raise `LockLost` until you release the lock, or until `check`, `held` or
        `is_valid` has told you of the loss.

        If the session expires during the wait, the client rejoins the end of the queue with a new session.

        A waiter whose lease has expired when its turn comes also rejoins the end of the queue, and keeps waiting.

        Args:
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 or less tries once. The timeout that
                the lock was created with does not apply here.
            blocking: Pass False to try once. `timeout` then limits the wait for the cell's response.

        Returns:
            True if the lock is held. False if it was not acquired in time: the client then leaves the queue, at the
            latest when the cell is reachable again.

        Raises:
            LocalProtocolError: This object already holds or is waiting for the lock, or lost it in a block that is
                still running. Also raised if the caller would wait forever for a lock that it holds through another
                object, or for a writer queued between two of its read locks. With a timeout, such a call returns False
                instead: immediately inside `async with`, and otherwise after the timeout, because another task may
                release the lock or the writer may give up.
            NotApplied: The cell rejected the request, for example because of an ACL. Nothing is held.
            Unavailable: The call has a timeout, and the client's token was revoked. Nothing is held.
        """
        if self._acquiring or self._is_held:
            self._note_failure()
            raise LocalProtocolError(
                f"This object already holds or is waiting for the {self._what}, and locks are not reentrant. Create a "
                "separate lock object for each task."
            )
        if self._hold is not None and self._blocks.is_held_elsewhere(self._lease):
            raise LocalProtocolError(
                f"The {self._what} was lost, and the `async with` block that held it has not ended. Wait for that "
                "block to exit, or create another lock object."
            )
        timeout = arguments.seconds_or_none(timeout)
        if blocking and timeout == -1:  # only a warning, because it may be what is left of a deadline
            _warn_of_minus_one()
        await self._withdraw()  # delete the znode of an earlier acquisition that was lost
        self._acquiring = True
        self.has_waited = False
        began = asyncio.get_running_loop().time()
        try:
            if not blocking or (timeout is not None and timeout <= 0):
                timeout = timeout if timeout is not None and timeout > 0 else self._cell.timeout
                blocking = False
            if timeout is not None:
                await require_accepted(self._cell, f"The {self._what} was not acquired")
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
            self._note_failure()
            if self._contender is not None:
                self._contender.leave_soon()
            self._forget()
            raise
        finally:
            self._acquiring = False
        if hook.sink is not None:
            self._measure_wait(asyncio.get_running_loop().time() - began)
        if self._hold is None:
            self._note_failure()
            await self._withdraw(patience=LEAVE_TIMEOUT_S)
            check_accepted(self._cell, f"The {self._what} was not acquired")
            return False
        if self._failed:
            self._failed.discard(caller())
        self._blocks.acquired(self._hold.lease)
        return True

    def _note_failure(self) -> None:
        with contextlib.suppress(RuntimeError):  # garbage collection closes the call without an event loop
            self.note_failure(caller())

    def note_failure(self, failed: object) -> None:
        """Remember a caller whose `acquire` has failed. Its `finally` clause must not release another caller's acquisition."""
        if failed is None or self.is_with(failed):
            return
        if self._failed is None:
            self._failed = weakref.WeakSet()
        self._failed.add(failed)

    def begin_acquire(self, owner: object) -> AcquireFence | None:
        """Prepare the program's `acquire` in its own task or thread, although another task may run that call."""
        if self._failed:
            self._failed.discard(owner)
        if not self.STAYS_WITH_CALLER:
            return None
        fence = _FenceOfAcquire(self._cell, self.path, owner)
        if may_change_context():
            fence.reach_whole_client()
        return fence

    def begin_block(self) -> BlockFence:
        """Fence the writes of a block that has just acquired the lock."""
        assert self.latest_acquisition is not None
        return BlockFence(self._cell, self.path, self.latest_acquisition)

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
                    with expiring_at_refusal(self._cell, limit):
                        await self._wait_gone(blocker)
                        names = await contender.list_names()
            except SessionExpired:
                await self._cell.wait_connected()
            else:
                await self._start_holding(contender)

    async def _try(self) -> None:
        """Acquire the lock if it is free.

        Clients that try concurrently may each see another's contender, and all give up. So each client lists the
        contenders again after leaving: the last one to leave finds the lock free, and tries again.
        """
        await self._cell._cleanups.wait(queue_of(self.path), None)  # noqa: SLF001 -- an earlier `acquire` may be leaving it
        while self._hold is None:
            contender = self._new_contender()
            try:
                if self._blocker_of(contender, await contender.join()) is None:
                    await self._start_holding(contender)
                    continue
            except SessionExpired:
                await self._cell.wait_connected()
                continue
            _, names = await asyncio.gather(contender.leave(), contender.list_names())
            if self._blocker(_NEXT_NUMBER, [name for name in names if name != contender.name]) is not None:
                return

    async def _start_holding(self, contender: Contender) -> None:
        """Start the lease and the hold of a contender that has won. If its lease has already ended, leave instead."""
        self._cell.check_open(f"the {self._what}")
        lease = self._cell.lease(f"the {self._what}", session_id=contender.session_id)
        if lease.lost.is_set():
            await contender.leave()
            return
        znode = contender.path
        self._hold = Hold(self._cell, lease, znode, contender.czxid, contender.leave)
        self.latest_acquisition = Acquisition(lease, znode)
        lease.on_lost(self._lost_next.set)
        if self._is_next_watched:
            self._report_loss()
        if hook.sink is not None:
            self._held_since = asyncio.get_running_loop().time()
            lease.on_lost(self._measure_loss)
        if self.STAYS_WITH_CALLER:
            self.stay_with(caller())

    def _blocker_of(self, contender: Contender, names: list[str]) -> str | None:
        if contender.name not in names:
            raise SessionExpired(f"This client's znode in the queue of the {self._what} is gone. Nothing is held.")
        if len(names) > 1:
            refuse_foreign_contenders(self.path, names)
        return self._blocker(contender.name, names)

    def _blocker(self, me: str, names: list[str]) -> str | None:
        """Return the nearest earlier contender that blocks `me`, or None if `me` may hold the lock."""
        mine = number_of(me)
        before = [name for name in names if self._blocking.search(name) and number_of(name) < mine]
        return max(before, key=number_of, default=None)

    async def _wait_gone(self, name: str) -> None:
        """Wait until a contender's znode is changed or deleted, or the session ends."""
        await wait_changed(self._cell, child_of(self.path, name))

    def _measure_loss(self) -> None:
        measure("lock.lost", namespace=parent_of(self.path))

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

    @has_owner
    async def release(self) -> None:
        """Release the lock, whichever task or thread acquired it with this object. Does nothing if it is not held.

        After your own `acquire` has failed, your next release does nothing, so it is safe in a `finally` clause.

        Call this even if the lock was lost. The session may have survived, and other clients then wait for the release,
        or until one session timeout after your code learned of the loss. If the cell is unreachable, the release
        continues in the background until it succeeds or the session ends.

        Your code learns of a loss from `held`, `is_valid` or `check`, or by using the `lost` event. If the client then
        has to release the lock for you, it logs a warning.

        Raises:
            LocalProtocolError: An `acquire` of this object is still waiting.
            UserError: The caller is not in the client's process, or is on another event loop. The lock is still held.
        """
        await self.release_within(None)

    async def release_within(self, seconds: float | None) -> None:
        """Do what `release` does. After this time, or else the client's timeout, the release continues in the background."""
        if self._is_held or (self._lease is not None and not self._cell.is_closed):
            self._cell.check_owner()
        if self._failed and (releaser := caller()) in self._failed:
            self._failed.discard(releaser)
            if self._is_held:
                _log.warning(
                    "release() released nothing: this caller's acquire() has failed, and another task or thread holds the "
                    "%s through the same object. Create a lock object for each task or thread.",
                    self._what,
                )
            return
        if self._acquiring:
            raise LocalProtocolError(
                f"The {self._what} is still being acquired. Cancel the acquire() call instead of releasing the lock."
            )
        self._blocks.releasing(self._lease, self.untold_loss)
        await self._withdraw(patience=seconds)
        forget_released(self.latest_acquisition)

    def untold_loss(self) -> LockLost | None:
        """Return the error for a loss that the application has not learned of. Call this just before a release."""
        if self._hold is None or self._hold.is_loss_reported or self._hold.lease.left > 0:
            return None
        lease = self._hold.lease
        if not lease.lost.is_set():  # the loop has not noticed the loss, and a block that releases needs no canceling
            lease.leave("the cell did not respond in time")
        return lease.error()

    def leave_soon(self) -> None:
        """Release the lock in the background."""
        reported("the release of a lock", self._cell.run_in_background(self.release()))

    async def _withdraw(self, *, patience: float | None = None) -> None:
        """End the acquisition or the attempt, and delete the znode. After `patience` seconds, stop waiting for that."""
        contender, lost = self._contender, self._hold is not None and self._hold.lease.lost.is_set()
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
            assert self.latest_acquisition is not None
            self.latest_acquisition.note_released()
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
                raise LockNotAcquired(f"{ALREADY_HELD.format('task', self._what)}. Use the lock that you already hold.")
            raise LockNotAcquired(
                f"The {self._what} was not acquired within {self.timeout:g} s. Nothing is held. Use a longer timeout, "
                "or call contenders() to see who holds it."
            )
        assert self._hold is not None
        self._blocks.enter(self, self._hold.lease, self.begin_block())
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
        locks = [lock for lock in enclosing_locks() if isinstance(lock, Lock)]
        return [lock for lock in locks if (lock._cell, lock.path) == (self._cell, self.path)]  # noqa: SLF001 -- same class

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
    """A leader election: a `Lock` whose holder is the leader. Create it with `Cell.elect`.

    `async with` waits until this process is the leader. If leadership is lost, the block is canceled before another
    process can become the leader, and `async with` raises `LockLost`. All methods of `Lock` are available.

    Example:
        ```python
        async with cell.elect("/leaders/indexer", identifier="host-a") as leadership:
            await run_indexer(token=leadership.fencing_token)
        ```

    Args:
        cell: A connected client.
        path: The znode that names the election.
        identifier: The name that `leader` returns while this process leads. Empty by default.
        timeout: Seconds that `async with` waits before it raises `LockNotAcquired`. The default, None, waits
            indefinitely.
    """

    def begin_block(self) -> BlockFence:
        """Fence the writes of a leader, and those of the handlers that its tasks call."""
        fence = super().begin_block()
        fence.reaches_handlers = True
        return fence

    @property
    def token(self) -> int:
        """Another name for `fencing_token`. Every later leader has a higher token."""
        return self.fencing_token

    @must_await
    async def leader(self) -> str | None:
        """Find out who the leader is. You can call this without being a candidate.

        Returns:
            The leader's `identifier`, or None if there is no leader. The leader can change at any time afterward.
        """
        names = await self.contenders()
        return names[0] if names else None


@functools.cache
def _marks(marks: tuple[str, ...]) -> re.Pattern[str]:
    return re.compile(rf"(?:{'|'.join(marks)})-?\d{{10}}$", re.ASCII)
