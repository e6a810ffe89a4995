"""A `with system.lock(...)` block fences every write inside it, to whichever key.

The write's transaction checks that the block's lock still has its znode. A context variable lists the blocks, so they also cover the
tasks that a block starts. A lock stops being a fence in two cases:

- It was released. A task that outlives its block then writes like any other caller.
- The caller has got `LockLost`, and may now want to record its failure. Other tasks of the block stay fenced until they get it too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from typing import Final

from synod.base import LockLost

from ._held_lock import HeldLock
from ._locks import Locks
from ._owners import this_owner

_entered: Final[ContextVar[tuple[HeldLock, ...]]] = ContextVar("synod_lock_blocks", default=())


def enter_block(lock: HeldLock) -> None:
    """Let a lock fence the caller's writes. Nothing undoes this, because a block may end in another context."""
    _entered.set((*[outer for outer in _entered.get() if outer.releases], lock))


class Fences:
    """The locks that one call depends on. The object is false if there are none."""

    def __init__(self, locks: Sequence[HeldLock], caller: object) -> None:
        self._locks, self._caller = locks, caller

    def __bool__(self) -> bool:
        return bool(self._locks)

    def locks(self) -> list[HeldLock]:
        """Return those that still count. A lock that was lost before its release counts to the end of the call."""
        return [lock for lock in self._locks if not lock.was_released_intact]

    def lost(self) -> HeldLock | None:
        """Return a lock that is known to be lost."""
        return next((lock for lock in self._locks if not lock.is_valid and not lock.was_released_intact), None)

    def paths(self) -> list[str]:
        """Return the znodes that the write must check, or raise `LockLost`. Call this on the system's event loop."""
        return [lock.fence() for lock in self.locks()]

    def tell_caller(self) -> None:
        """Let the caller's later writes pass without the lost locks."""
        for lock in self._locks:
            if not lock.is_valid:
                lock.access.tell_of_loss(self._caller)

    @contextlib.contextmanager
    def around_write(self) -> Iterator[None]:
        """Run a write that raises `LockLost`. Any task may run it for the caller, as in `gather`."""
        try:
            if (lost := self.lost()) is not None:
                lost.check()
            yield
        except LockLost:
            self.tell_caller()
            raise


NO_FENCES: Final = Fences((), None)


def fences_of_caller(system: Locks | None) -> Fences:
    """Return the fences for the writes of the calling task or thread to one system."""
    entered = [lock for lock in _entered.get() if lock.releases]
    if not entered or system is None:
        return NO_FENCES
    caller = this_owner()
    return Fences(
        [lock for lock in entered if lock in system.on(lock.key) and not lock.access.was_told(caller)], caller
    )
