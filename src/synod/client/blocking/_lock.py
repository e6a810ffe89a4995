"""Locks and elections for threads: `BlockingLock` runs an asyncio `Lock` on the event loop of a `BlockingCell`.

`locks/_lock` explains the algorithm and its guarantees. This module tracks which `with` block must release which acquisition,
because several threads may share one lock object, and releases the lock if a signal handler interrupts a thread.
"""

import threading
from functools import partial
from typing import TYPE_CHECKING, Self

from synod.base import LocalProtocolError, LockLost, LockNotAcquired, SynodError
from synod.client._arguments import blocking_client
from synod.client.fences._fences import AcquireFence, BlockFence, forget_released
from synod.client.fences._lock_owner import has_owner, may_change_context, this_caller
from synod.client.locks._lock import Election, Lock

from ._threads import must_not_wait
from ._with_block import Block, Exit, WithBlock
lazy from ._client import BlockingClient


class BlockingLock(WithBlock):
    """A distributed lock for sync code. `BlockingCell.lock` creates one, and it can wrap any other kind of `Lock`.

    A thread cannot be canceled when the lock is lost. The block's writes through the same client then raise `LockLost`.
    For other work, call `check` before each step, or have your database compare the fencing token. Create a separate
    lock object for each thread.

    Two requests are separate callers even if they run in the same pool thread, so the second waits for the first to
    release the lock. All tasks of one event loop are a single caller: `acquire` without a timeout raises
    `LocalProtocolError` if another task of that loop holds the lock.

    Example:
        ```python
        with cell.lock("/locks/report", timeout=30) as lock:
            lock.check()
            write_report(token=lock.fencing_token)

        with BlockingLock(cell, synod.Semaphore(cell.cell, "/semaphores/exports", 3)):
            export()
        ```

    Args:
        cell: A connected `BlockingCell`.
        lock: The `Lock`, `Semaphore`, `ReadLock` or `WriteLock` to wrap. Create it with `cell.cell`.

    Raises:
        LockNotAcquired: From `with`, if the lock's timeout passes first. Nothing is held.
        LockLost: From the end of `with`, if the lock was lost while the block was running.
    """

    def __init__(self, cell: BlockingClient, lock: Lock) -> None:
        super().__init__()
        self._cell = blocking_client(cell, type(self).__name__)
        self._lock = lock
        self._losses: dict[Block | None, LockLost] = {}  # of blocks that have released a lost lock, and do not know
        self._fences: dict[Block | None, BlockFence] = {}

    @property
    def fencing_token(self) -> int:
        """An integer that is higher for every later holder of the lock. Pass it to your database with each write.

        Raises:
            LocalProtocolError: The lock is not held.
        """
        return self._lock.fencing_token

    @property
    def held(self) -> bool:
        """Whether this object acquired the lock, and has neither released nor lost it."""
        return self._lock.held

    @property
    def is_valid(self) -> bool:
        """Whether the lock is held and its lease has not expired. Unlike `held`, this reads the clock."""
        return self._lock.is_valid

    def check(self) -> None:
        """Raise an error unless the lock is held and its lease is valid.

        Raises:
            LockLost: The lock was lost. Another client may hold it.
            LocalProtocolError: The lock was never acquired, or has been released.
        """
        if not self._lock.is_valid:
            self._cell.run(self._check())

    async def _check(self) -> None:
        self._lock.check()

    def contenders(self) -> list[str]:
        """List the holder and the waiters.

        Returns:
            The `identifier` of each, in queue order. The list is empty if the lock is free.
        """
        return self._cell.run(self._lock.contenders())

    def acquire(self, *, timeout: float | None = None, blocking: bool = True) -> bool:
        """Wait for the lock. Check the result, and call `release` in a `finally` block afterward.

        If the lock is lost, your writes through the same client raise `LockLost` until you release the lock, or until
        `check`, `held` or `is_valid` has told you of the loss. While the lock is held, garbage collection does not close
        its client.

        Args:
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 or less tries once. The timeout that
                the lock was created with does not apply here.
            blocking: Pass False to try once. `timeout` then limits the wait for the cell's response.

        Returns:
            True if the lock is held, and False if it was not acquired in time. kazoo raises `LockTimeout` instead.

        Raises:
            LocalProtocolError: This object is already in use, or the thread would wait forever for a lock that it
                holds.
            NotApplied: The cell rejected the request, for example because of an ACL. Nothing is held.
        """
        return self._acquire(timeout, blocking=blocking, is_for_block=False)

    def _acquire(self, timeout: float | None, *, blocking: bool, is_for_block: bool) -> bool:
        was_held = self._lock.held
        if not was_held and self._is_of_another_threads_block():
            raise LocalProtocolError(
                f"The lock {self._lock.path} was lost, and the `with` block that held it has not ended. Wait for that "
                "block to exit, or create another lock object."
            )
        fence = None if is_for_block else self._lock.begin_acquire(this_caller())
        try:
            acquiring = self._acquire_on_loop(timeout, fence, blocking=blocking, keeps_client=not is_for_block)
            acquired = self._cell.run(acquiring, give_back=self._undo_acquire)
            if acquired and (block := self._own_block() or self._block_with(None)) is not None:
                self._running[block] = self._lock.acquisition  # acquired again in a block that had released it
        except SynodError:
            raise
        except BaseException:  # a signal handler raised, perhaps when the lock was just acquired
            if not was_held:
                self._cell.finish(self._lock.release)
            raise
        return acquired

    @has_owner
    async def _acquire_on_loop(
        self, wait_s: float | None, fence: AcquireFence | None, *, blocking: bool, keeps_client: bool
    ) -> bool:
        acquisition = None
        try:
            if await self._lock.acquire(timeout=wait_s, blocking=blocking):
                acquisition = self._lock.latest_acquisition
        finally:
            if fence is not None:
                fence.settle(acquisition)
        if acquisition is not None and keeps_client:
            acquisition.keep_alive(self._cell)
        return acquisition is not None

    def _block_with(self, acquisition: object) -> Block | None:
        """Return the block whose end releases this acquisition."""
        return next((block for block, of in tuple(self._running.items()) if of is acquisition), None)

    def _is_of_another_threads_block(self) -> bool:
        acquisition = self._lock.acquisition
        block = None if acquisition is None else self._block_with(acquisition)
        return block is not None and block[0] != threading.get_ident()

    async def _undo_acquire(self, acquired: bool) -> None:
        if acquired:
            await self._lock.release()

    def release(self) -> None:
        """Release the lock, whichever task or thread acquired it with this object. Does nothing if it is not held.

        After your own `acquire` has failed, your next release does nothing, so it is safe in a `finally` clause.

        Call this even if the lock was lost. The session may have survived, and other clients then wait for the release,
        or until one session timeout after your code learned of the loss. If the cell is unreachable, the release
        continues in the background until it succeeds or the session ends.

        Raises:
            LocalProtocolError: An `acquire` of this object is still waiting.
            UserError: The caller is not in the client's process. The lock is still held.
        """
        acquisition = self._lock.acquisition
        block = None if acquisition is None else self._block_with(acquisition)
        is_helper = block is not None and not self._lock.is_with(this_caller())
        was_held = self._cell.run(self._release(block))
        if is_helper and was_held and block in self._running:
            self._running[block] = None  # the next thread that acquires it does so for the block, whose end releases it
        forget_released(self._lock.latest_acquisition)

    @has_owner
    async def _release(self, block: Block | None) -> bool:
        """Release the lock, and return whether it was held and has been released."""
        if block is not None and (loss := self._lock.untold_loss()) is not None:
            self._losses[block] = loss
        was_held = self._lock.held
        await self._lock.release()
        return was_held and not self._lock.held

    def __enter__(self) -> Self:
        was_held, fence = self._lock.held, None
        try:
            if not self._acquire(self._lock.timeout, blocking=True, is_for_block=True):
                raise LockNotAcquired(
                    f"The lock {self._lock.path} was not acquired in time. Nothing is held. Use a longer timeout, or "
                    "call contenders() to see who holds it."
                )
            helped = self._block_with(self._lock.acquisition)
            fence = self._fences[self._next_block()] = self._lock.begin_block()
            if may_change_context():
                fence.reach_whole_client()
            self._begin_block(self._lock.acquisition)
            if helped is not None and helped[0] != threading.get_ident():
                self._running[helped] = None  # `acquire` was for this block, and not for one that a helper has released
            if not self._lock.STAYS_WITH_CALLER:  # else `acquire` has noted it
                self._lock.stay_with(this_caller())
        except SynodError:
            raise
        except BaseException:
            if fence is not None:
                fence.end()
            if not was_held:
                self._cell.finish(self._lock.release)
            raise
        return self

    def _exit(self, kind: type[BaseException] | None, *_: object, block: Block | None = None) -> None:
        block = self._block_of(block)
        # Another thread may have acquired the lock with this object since the block released it.
        acquired = self._lock.acquisition if block is None else self._running.get(block)
        loss = self._losses.pop(block, None)
        try:
            if (fence := self._fences.pop(block, None)) is not None:
                fence.end()
            if must_not_wait(kind):
                self._release_soon(acquired)
            elif not self._cell.is_forked_child:
                self._cell.run(self._leave(acquired, after_error=kind is not None))
            self._has_ended(block)
        except SynodError:
            self._has_ended(block)
            if kind is None:
                raise  # an error of the body matters more than this one
        except BaseException:  # a signal handler raised
            self._release_soon(acquired)
            self._has_ended(block)
            raise
        if loss is not None and kind is None:
            raise loss

    if TYPE_CHECKING:
        __exit__ = _exit
    else:
        __exit__ = Exit(_exit)

    def _release_block(self, block: Block) -> None:
        if block in self._running and (fence := self._fences.pop(block, None)) is not None:
            fence.abandon()
        super()._release_block(block)

    def _release_soon(self, acquired: object) -> None:
        if acquired is not None:
            self._cell.finish(partial(self._leave, acquired, after_error=True))

    async def _leave(self, acquired: object, *, after_error: bool) -> None:
        """Release the lock if it is still held by this acquisition."""
        if acquired is None or acquired is not self._lock.acquisition:
            return
        try:
            if not after_error:
                self._lock.check()
        finally:
            await self._lock.release()


class BlockingElection(BlockingLock):
    """A leader election for sync code. Create it with `BlockingCell.elect`.

    `with` waits until this process is the leader. A thread cannot be canceled when leadership is lost, so call `check`
    regularly. All methods of `BlockingLock` are available.

    Example:
        ```python
        with cell.elect("/leaders/indexer", identifier="host-a") as leadership:
            while True:
                leadership.check()
                index_next_batch(token=leadership.fencing_token)
        ```

    Args:
        cell: A connected `BlockingCell`.
        election: The `Election` to wrap.
    """

    def __init__(self, cell: BlockingClient, election: Election) -> None:
        super().__init__(cell, election)
        self._election = election

    @property
    def token(self) -> int:
        """Another name for `fencing_token`. Every later leader has a higher token."""
        return self._election.token

    def leader(self) -> str | None:
        """Find out who the leader is. You can call this without being a candidate.

        Returns:
            The leader's `identifier`, or None if there is no leader. The leader can change at any time afterward.
        """
        return self._cell.run(self._election.leader())
