"""A system's record of a lock that it has acquired: who may write under the lock, and which releases are due.

The program gets a `KeyLock` instead, which keeps its system open. The record must not do that: the system's event loop
refers to every record, so a forgotten system with a lock would never be collected.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from types import FrameType
from typing import TYPE_CHECKING

from synod.base import LockLost, LockNotAcquired
from synod.client import Block
from synod.client._internal import ForkGuard
from synod.client.recipes import Lock
from synod.framework.key_locks import Key, release_in_time

from ._owners import holder_name, this_owner

if TYPE_CHECKING:
    from ._key_lock import KeyLock


class HeldLock:
    """One acquisition of a key's lock, until it is released. It may be lost before that.

    Attributes:
        owner: the task or `ThreadCaller` that acquired it, or None after `disown`.
        borrower: the task or `ThreadCaller` whose turn it is to write under it.
        generators: those in which a thread has acquired it.
        is_requests: whether it is released at the end of a request, whatever the handler does.
        loans: how many writes a holder has asked for that have not ended.
        reads: how often this system has read the key meanwhile.
        has_abandoned_write: whether a caller has stopped waiting for a write under it, which may still be in flight.
        is_reentered: whether its owner has asked for it again after its loss.
        dues: one object for each release that is due. Changes of a list are atomic.
        blocks: the open `with` blocks, each with the list of the release that it will perform.
        key_lock: returns the program's object, for as long as the program refers to it.
    """

    def __init__(self, key: Key, lock: Lock, owner: object, *, is_requests: bool) -> None:
        self.key = key
        self.fencing_token = lock.fencing_token
        self.fork_guard = ForkGuard("this lock")
        self.owner = owner
        self.borrower: object = None
        self.holder = holder_name(owner)
        self.generators: tuple[FrameType, ...] = ()
        self.is_requests = is_requests
        self.loans = self.reads = 0
        self.has_abandoned_write = False
        self.is_reentered = False
        self.dues: list[object] = [] if is_requests else [object()]
        self.blocks: dict[Block, object] = {}
        self.key_lock: Callable[[], KeyLock | None] = lambda: None
        self._lock = lock
        self._is_lent = False
        self._turns = asyncio.Lock()

    @property
    def is_held(self) -> bool:
        """See `KeyLock.is_held`."""
        return not self.fork_guard.is_forked_child and self._lock.held

    @property
    def is_valid(self) -> bool:
        """See `KeyLock.is_valid`."""
        return not self.fork_guard.is_forked_child and self._lock.is_valid

    def check(self) -> None:
        """Raise `LockLost` unless the lease is valid. After a pause, it ends before the client reports the loss."""
        if not self.is_valid:
            raise LockLost(f"the lock on {self.key!r} was lost. Nothing was saved.")

    def fence(self) -> str:
        """See `KeyLock.fence`."""
        self.check()
        return self._lock.holder_path

    # -- writes under the lock ------------------------------------------------------------------------

    def is_of(self, caller: object) -> bool:
        """Whether a caller owns the lock, or has borrowed it."""
        return caller is self.owner or caller is self.borrower

    def disown(self) -> None:
        """Leave the lock to its borrowers. The former owner waits for it like any other caller."""
        self.owner = None

    def runs_callers_write(self) -> bool:
        """Whether a write of the caller is running under the lock, so that a further write would be nested in it."""
        return (self.is_requests or self._is_lent) and this_owner() is (self.borrower or self.owner)

    @contextlib.contextmanager
    def lent(self) -> Iterator[None]:
        """Run a write under the caller's own lock. A nested write to the key is refused, as under a request's lock."""
        try:
            self._is_lent = True
            yield
        finally:
            self._is_lent = False

    @contextlib.asynccontextmanager
    async def turn(self, borrower: object) -> AsyncIterator[None]:
        """Let a caller write under the lock, after the callers that have asked before it."""
        if borrower is self.borrower:
            yield
            return
        async with self._turns:
            with self.borrowed_by(borrower):
                yield

    @contextlib.contextmanager
    def borrowed_by(self, borrower: object) -> Iterator[None]:
        """Count a caller as a holder. The caller itself enters this, so that it ends before the caller's next call."""
        try:
            self.borrower = borrower
            yield
        finally:
            if self.borrower is borrower:  # after a signal handler has raised, this may run late
                self.borrower = None

    def loan(self) -> AbstractAsyncContextManager[None]:
        """Return the turn of a write that a holder asks for now, and that any task may run later, as in `gather`."""
        self.loans += 1
        return self._loan(is_nested=self.runs_callers_write())

    @contextlib.asynccontextmanager
    async def _loan(self, *, is_nested: bool) -> AsyncIterator[None]:
        try:
            if is_nested:
                raise nested_write(self.key)
            async with self.turn(this_owner()):
                if not self.is_held and not self.dues:  # the value may depend on what was read under the lock
                    raise LockLost(
                        f"the lock on {self.key!r} was released before this write ran. Nothing was saved. Await the "
                        "write while you hold the lock."
                    )
                yield
        finally:
            self.loans -= 1

    # -- releases -------------------------------------------------------------------------------------

    def acquire_again(self) -> None:
        """Count one more release as due."""
        due = object()
        try:
            self.dues.append(due)
        except BaseException:  # a signal handler raised
            self.take([due])
            raise

    def due_of(self, block: Block | None) -> list[object]:
        """Return the release that is due at the end of a block; `reentrant` blocks have one object."""
        due = self.dues[-1:] if block is None else self.blocks.get(block)
        return due if isinstance(due, list) else []

    def take(self, due: list[object] | None = None) -> bool:
        """Use up one pending release, and return whether there was one.

        Args:
            due: the release to use. None picks one that no `with` block will perform, or else the innermost block's.
        """
        if due is None:
            of_blocks = [one for block in tuple(self.blocks) for one in self.due_of(block)]
            due = [one for one in self.dues if one not in of_blocks][-1:] or self.dues[-1:]
        for one in due:
            with contextlib.suppress(ValueError):  # another thread was faster
                self.dues.remove(one)
                return True
        return False

    async def give_back(self) -> None:
        """Release the lock in the cell, and forget the program's objects. Call this on the system's event loop."""
        self.generators = ()
        if (key_lock := self.key_lock()) is not None:
            key_lock.system = None
        await release_in_time(self._lock)


def nested_write(key: Key) -> LockNotAcquired:
    """Return the error for a write from a function that is computing the same key's value."""
    return LockNotAcquired(
        f"the caller is already changing {key!r}, so this write would wait for itself. It was not applied. Return the "
        "new value from your function instead."
    )
