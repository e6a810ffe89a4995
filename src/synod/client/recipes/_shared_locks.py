"""`RWLock`, and its `ReadLock` and `WriteLock`.

Each is a `Lock` with a different rule for which earlier contenders it waits for.
"""

from typing import ClassVar

from synod.base import LOCK_MARK, READ_LOCK_MARK
from synod.client import Lock
from synod.client._internal import arguments, directories
from synod.wire import validate_path
lazy from synod.client import Cell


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
