"""`Semaphore`: a `Lock` with several simultaneous holders."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from synod.base import LEASE_MARK, NoNode
from synod.client import Lock, arguments, directories, waiting

if TYPE_CHECKING:
    from synod.client import Cell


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
