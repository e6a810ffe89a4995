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
    """The write lock of an `RWLock`. It waits for all earlier readers and writers, and has the methods of `Lock`.

    Example:
        ```python
        async with synod.RWLock(cell, "/locks/prices").write() as lock:
            await update_prices(token=lock.fencing_token)
        ```
    """


class ReadLock(Lock):
    """The read lock of an `RWLock`. It waits only for earlier writers, and has the methods of `Lock`.

    Example:
        ```python
        async with synod.RWLock(cell, "/locks/prices").read():
            await export_prices()
        ```
    """

    MARK: ClassVar[str] = READ_LOCK_MARK
    BLOCKING_MARKS: ClassVar[tuple[str, ...]] = (LOCK_MARK,)

    def _waits_through_others(self, me: str, names: list[str], held: set[str]) -> bool:
        """Whether a writer between a read lock of the caller and this one waits for the first, and this one for it."""
        number_of = directories.number_of
        writer = self._blocker(me, names)
        return writer is not None and any(number_of(name) < number_of(writer) for name in names if name in held)


class RWLock:
    """A read-write lock: many readers or one writer, in order of arrival.

    Readers hold the lock concurrently, so your database must compare a reader's fencing token only with the tokens of
    writers. The znode layout is that of kazoo's `ReadLock` and `WriteLock`.

    Hold only one read lock at a time in each task or thread. If a writer has queued in between, acquiring a second read
    lock would deadlock, so it raises `LocalProtocolError`.

    Example:
        ```python
        prices = synod.RWLock(cell, "/locks/prices")
        async with prices.read():
            await export_prices()
        async with prices.write(timeout=30):
            await update_prices()
        ```

    Args:
        cell: A connected client.
        path: The znode that names the lock. A `Lock` on the same path is a writer.
        identifier: A description of this holder that other clients can read. Empty by default.
    """

    def __init__(self, cell: Cell, path: str, *, identifier: str = "") -> None:
        validate_path(path)
        instead = Lock.FOR_THREADS.format(lock="RWLock(cell.cell, ...).write()")
        self._cell = arguments.asyncio_client(cell, "RWLock", instead)
        self.path = path
        self._identifier = identifier

    def read(self, *, timeout: float | None = None) -> ReadLock:
        """Create a lock that is shared with other readers.

        Args:
            timeout: Seconds that `async with` waits before it raises `LockNotAcquired`. The default, None, waits
                indefinitely.

        Returns:
            A new lock that has not been acquired yet.
        """
        return ReadLock(self._cell, self.path, identifier=self._identifier, timeout=timeout)

    def write(self, *, timeout: float | None = None) -> WriteLock:
        """Create a lock that excludes all readers and other writers.

        Args:
            timeout: Seconds that `async with` waits before it raises `LockNotAcquired`. The default, None, waits
                indefinitely.

        Returns:
            A new lock that has not been acquired yet.
        """
        return WriteLock(self._cell, self.path, identifier=self._identifier, timeout=timeout)


class Semaphore(Lock):
    """A lock with up to `limit` concurrent holders, in order of arrival. It has the methods and errors of `Lock`.

    Each object holds one slot, so create one for each task. Every waiter watches the whole directory, because any
    holder may leave first. A semaphore therefore suits a small number of waiters.

    Example:
        ```python
        async with synod.Semaphore(cell, "/semaphores/exports", 3, timeout=30):
            await export()
        ```

    Args:
        cell: A connected client.
        path: The znode that names the semaphore.
        limit: The maximum number of holders. All clients must pass the same number; synod does not check this.
        identifier: A description of this holder that other clients can read. Empty by default.
        timeout: Seconds that `async with` waits before it raises `LockNotAcquired`. The default, None, waits
            indefinitely.

    Raises:
        ValueError: `limit` is less than 1.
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
