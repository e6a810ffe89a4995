"""Locks with several simultaneous holders: `RWLock` and `Semaphore`.

Each is a `Lock` with a different rule for which earlier contenders it waits for.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from synod.base import LEASE_MARK, LOCK_MARK, READ_LOCK_MARK, NoNode
from synod.client import Lock, arguments, directories, validate_path, waiting

if TYPE_CHECKING:
    from synod.client import Cell


class WriteLock(Lock):
    """The write lock of an `RWLock`: waits for all earlier readers and writers."""

    BLOCKING_MARKS: ClassVar[tuple[str, ...]] = (LOCK_MARK, READ_LOCK_MARK)


class ReadLock(Lock):
    """The read lock of an `RWLock`: waits for all earlier writers, and is shared with other readers."""

    MARK: ClassVar[str] = READ_LOCK_MARK

    def _waits_through_others(self, me: str, names: list[str], held: set[str]) -> bool:
        """Whether a writer between a read lock of the caller and this one waits for the first, and this one for it."""
        number_of = directories.number_of
        writer = self._blocker(me, names)
        return writer is not None and any(number_of(name) < number_of(writer) for name in names if name in held)


class RWLock:
    """A readers-writer lock: many readers or one writer, in order of arrival.

        async with RWLock(cell, "/locks/catalog").read():
            ...

    It uses the layout of kazoo's ReadLock and WriteLock. Readers hold the lock together, so a resource must not reject
    an older reader because of a newer one: it should compare a reader's token only with writers' tokens.

    A task or thread should hold one read lock at a time. If a writer has queued in between, `acquire` rejects a second
    one.

    Args:
        cell: a started client.
        path: the lock's directory.
        identifier: a description of this contender that other clients can read.
    """

    def __init__(self, cell: Cell, path: str, *, identifier: str = "") -> None:
        validate_path(path)
        self._cell = arguments.asyncio_client(cell, "RWLock", Lock.FOR_THREADS)
        self.path = path
        self._identifier = identifier

    def read(self, *, timeout: float | None = None) -> ReadLock:
        """Return a lock that is shared with other readers."""
        return ReadLock(self._cell, self.path, identifier=self._identifier, timeout=timeout)

    def write(self, *, timeout: float | None = None) -> WriteLock:
        """Return a lock that excludes all others."""
        return WriteLock(self._cell, self.path, identifier=self._identifier, timeout=timeout)


class Semaphore(Lock):
    """A lock with up to `limit` simultaneous holders, in order of arrival.

        async with Semaphore(cell, "/semaphores/exports", 3):
            ...

    Every waiter watches the whole directory, because any holder may leave first. So it suits a small number of waiters.

    Args:
        cell: a started client.
        path: the semaphore's directory.
        limit: the maximum number of holders. All clients must use the same limit.
        identifier: a description of this contender that other clients can read.
        timeout: seconds that `async with` waits; None waits forever.
    """

    STAYS_WITH_CALLER: ClassVar[bool] = False  # often one task acquires it, and others release it
    MARK: ClassVar[str] = LEASE_MARK
    BLOCKING_MARKS: ClassVar[tuple[str, ...]] = (LEASE_MARK,)

    def __init__(
        self, cell: Cell, path: str, limit: int, *, identifier: str = "", timeout: float | None = None
    ) -> None:
        limit = arguments.whole_number(limit, "a semaphore's limit")
        if limit < 1:
            raise ValueError(f"a semaphore's limit is at least one, not {limit}")
        super().__init__(cell, path, identifier=identifier, timeout=timeout)
        self.limit = limit

    def _blocker(self, me: str, names: list[str]) -> str | None:
        mine = directories.number_of(me)
        before = sorted(
            (n for n in names if self._blocking.search(n) and directories.number_of(n) < mine),
            key=directories.number_of,
        )
        return before[-1] if len(before) >= self.limit else None

    async def _wait_gone(self, name: str) -> None:  # noqa: ARG002 - any earlier contender may leave first
        """Wait for any change of the directory, unless this contender may hold the lock already."""
        with waiting.event_queue(self._cell, self.path) as events:
            try:
                names = await self._cell.children(self.path, watch=events.put)
                me = "" if self._contender is None else self._contender.name
                if me in names and self._blocker(me, names) is not None:
                    await events.wait()
            except NoNode:
                return
            except waiting.TRANSIENT_ERRORS as error:
                await waiting.backoff(self._cell, error)
