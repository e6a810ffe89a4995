"""Locks and elections for threads: `BlockingLock` runs an asyncio `Lock` on the event loop of a `BlockingCell`.

`_lock` explains the algorithm and its guarantees. This module tracks which `with` block must release which acquisition,
because several threads may share one lock object, and releases the lock if a signal handler interrupts a thread.
"""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING, Self

from synod.base import LocalProtocolError, LockLost, LockNotAcquired, SynodError

from ._arguments import blocking_client
from ._lock import Election, Lock
from ._lock_owner import this_caller
from ._threads import must_not_wait
from ._with_block import Block, Exit, WithBlock

if TYPE_CHECKING:
    from ._blocking import BlockingCell


class BlockingLock(WithBlock):
    """A lock for synchronous code. `BlockingCell.lock` creates one, and it can wrap any other kind of `Lock`.

        with BlockingLock(cell, Semaphore(cell.cell, "/s", 3)) as lock:
            lock.check()

    A thread cannot be canceled. So call `check` before each step that needs the lock, or have the resource compare the
    fencing token. If the lock was lost while the block was running, `with` raises `LockLost` on exit.
    """

    def __init__(self, cell: BlockingCell, lock: Lock) -> None:
        super().__init__()
        self._cell = blocking_client(cell, type(self).__name__)
        self._lock = lock
        self._losses: dict[Block | None, LockLost] = {}  # of blocks that have released a lost lock, and do not know

    @property
    def fencing_token(self) -> int:
        """See `Lock.fencing_token`."""
        return self._lock.fencing_token

    @property
    def held(self) -> bool:
        """Whether this object acquired the lock, and has neither released nor lost it."""
        return self._lock.held

    @property
    def is_valid(self) -> bool:
        """Whether no other client can hold the lock at this moment."""
        return self._lock.is_valid

    def check(self) -> None:
        """See `Lock.check`."""
        if not self._lock.is_valid:
            self._cell.run(self._check())

    async def _check(self) -> None:
        self._lock.check()

    def contenders(self) -> list[str]:
        """See `Lock.contenders`."""
        return self._cell.run(self._lock.contenders())

    def acquire(self, *, timeout: float | None = None, blocking: bool = True) -> bool:
        """See `Lock.acquire`."""
        was_held = self._lock.held
        if not was_held and self._is_of_another_threads_block():
            raise LocalProtocolError(
                f"the lock {self._lock.path} was lost, and the `with` of this object that held it has not ended: wait for "
                f"its end, or use another lock object"
            )
        try:
            acquired = self._cell.run(
                self._lock.acquire(timeout=timeout, blocking=blocking), give_back=self._undo_acquire
            )
            if acquired and (block := self._own_block() or self._block_with(None)) is not None:
                self._running[block] = self._lock.acquisition  # acquired again in a block that had released it
        except SynodError:
            raise
        except BaseException:  # a signal handler raised, perhaps when the lock was just acquired
            if not was_held:
                self._cell.finish(self._lock.release)
            raise
        return acquired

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
        """See `Lock.release`."""
        acquisition = self._lock.acquisition
        block = None if acquisition is None else self._block_with(acquisition)
        is_helper = block is not None and not self._lock.is_with(this_caller())
        was_held = self._cell.run(self._release(block))
        if is_helper and was_held and block in self._running:
            self._running[block] = None  # the next thread that acquires it does so for the block, whose end releases it

    async def _release(self, block: Block | None) -> bool:
        """Release the lock, and return whether it was held."""
        if block is not None and (loss := self._lock.untold_loss()) is not None:
            self._losses[block] = loss
        was_held = self._lock.held
        await self._lock.release()
        return was_held

    def __enter__(self) -> Self:
        was_held = self._lock.held
        try:
            if not self.acquire(timeout=self._lock.timeout):
                raise LockNotAcquired(f"the lock {self._lock.path} was not acquired in time; nothing is held")
            helped = self._block_with(self._lock.acquisition)
            self._begin_block(self._lock.acquisition)
            if helped is not None and helped[0] != threading.get_ident():
                self._running[helped] = None  # `acquire` was for this block, and not for one that a helper has released
            if not self._lock.STAYS_WITH_CALLER:  # else `acquire` has noted it
                self._lock.stay_with(this_caller())
        except SynodError:
            raise
        except BaseException:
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
    """A leader election for synchronous code; see `Election`."""

    def __init__(self, cell: BlockingCell, election: Election) -> None:
        super().__init__(cell, election)
        self._election = election

    @property
    def token(self) -> int:
        """The leadership's fencing token: every later leader has a higher one."""
        return self._election.token

    def leader(self) -> str | None:
        """Return the identifier of the current leader, or None if there is no leader."""
        return self._cell.run(self._election.leader())
