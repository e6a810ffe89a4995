"""`Semaphore`: a `Lock` with several simultaneous holders.

Clients may pass different limits, as during a deploy that changes the number. So each contender has its limit in its name,
and obeys the smallest one among itself and the earlier contenders. Later contenders do the same, so no holder ever has
more company than it allows. The names come with the listing, and cost no request.

    /exports/...-max1__lease__0000000007    holds the semaphore
    /exports/...-max3__lease__0000000008    waits, because 7 allows only one holder

Any holder may leave first, so the first `limit` waiters watch the whole directory. A later waiter cannot get its turn while the
`limit` contenders just before it exist, and watches only those. So a release wakes a bounded number of waiters. With a large
limit, setting that many watches would cost more than it saves, and all waiters watch the directory.

A contender whose name states no limit only takes a slot. A holder of kazoo's semaphore has no place in the queue, so it counts
as an earlier contender, whose limit is the data of the directory.
"""

import asyncio
import contextlib
import re
from collections.abc import Sequence
from typing import ClassVar, Final

from synod.base import LEASE_MARK, NoNode
from synod.client import Lock
from synod.client._internal import Contender, arguments, directories, waiting
lazy from synod.client import Cell

_STATED_LIMIT: Final = re.compile(rf"-max([1-9]\d*){LEASE_MARK}-?\d{{10}}$", re.ASCII)
_KAZOO_HOLDER: Final = re.compile(r"[0-9a-f]{32}")

_WATCHED_MAX: Final = 32
"""Maximum number of contenders that one waiter watches. Each takes a request, and a crowd of waiters sends them all at once,
ahead of the holders' own requests."""


class _SemaphoreContender(Contender):
    """A contender that keeps its latest listing. It also reads the limit of kazoo's clients, whenever it lists one of them."""

    kazoo_limit: int | None = None
    listed: Sequence[str] = ()

    async def _list_once(self) -> list[str]:
        names = self.listed = await super()._list_once()
        if any(map(_KAZOO_HOLDER.fullmatch, names)):
            data, _ = await self._cell.get(self.directory)
            with contextlib.suppress(ValueError):  # kazoo stores its limit only in a directory that it creates
                self.kazoo_limit = max(1, int(data))
        return names


class Semaphore(Lock):
    """A lock with up to `limit` concurrent holders, in order of arrival. It has the methods and errors of `Lock`.

    Each object holds one slot, so create one for each task.

    Holders of kazoo's `Semaphore` on the same path count as holders. A kazoo client that acquires at the same moment
    as a synod client can still exceed the limit, so use one library for each semaphore.

    Example:
        ```python
        async with synod.Semaphore(cell, "/semaphores/exports", 3, timeout=30):
            await export()
        ```

    Args:
        cell: A connected client.
        path: The znode that names the semaphore.
        limit: The maximum number of holders. If a holder or an earlier waiter has passed a smaller number, that
            number applies.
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

    def _new_contender(self) -> Contender:
        unique = super()._new_contender().prefix.removesuffix(self.MARK)
        name = f"{unique}-max{self.limit}"
        self._contender = _SemaphoreContender(self._cell, self.path, self.MARK, self._data, name=name)
        return self._contender

    def _before(self, me: str, names: Sequence[str]) -> list[str]:
        """Return the earlier contenders, in order."""
        mine = directories.number_of(me)
        return sorted(
            (n for n in names if self._blocking.search(n) and directories.number_of(n) < mine),
            key=directories.number_of,
        )

    def _blocker(self, me: str, names: list[str]) -> str | None:
        before = self._before(me, names)
        limits = [self.limit, *(int(stated[1]) for name in before if (stated := _STATED_LIMIT.search(name)))]
        if kazoo_holders := list(filter(_KAZOO_HOLDER.fullmatch, names)):
            before = kazoo_holders + before
            if isinstance(self._contender, _SemaphoreContender) and self._contender.kazoo_limit is not None:
                limits.append(self._contender.kazoo_limit)
        return before[-1] if len(before) >= min(limits) else None

    async def _wait_gone(self, name: str) -> None:  # noqa: ARG002 - any earlier contender may leave first
        """Wait until this contender may have got its turn."""
        assert isinstance(self._contender, _SemaphoreContender)
        me = self._contender.name
        before = self._before(me, self._contender.listed)
        watches_directory = self.limit > _WATCHED_MAX or len(before) < 2 * self.limit
        if watches_directory or not await self._wait_for_one_of(before[-self.limit :]):
            await self._wait_for_directory(me)

    async def _wait_for_one_of(self, names: list[str]) -> bool:
        """Wait until one of these contenders has changed or left. Return False if one of them cannot be watched."""
        paths = [waiting.child_of(self.path, name) for name in names]
        with waiting.event_queue(self._cell, *paths) as events:
            reads = await asyncio.gather(
                *(self._cell.get(path, watch=events.put) for path in paths),
                return_exceptions=True,  # so that all are answered before the watches are removed
            )
            if any(isinstance(read, BaseException) for read in reads):
                return False
            await events.wait()
        return True

    async def _wait_for_directory(self, me: str) -> None:
        """Wait for any change of the directory, unless this contender may hold the lock already."""
        with waiting.event_queue(self._cell, self.path) as events:
            try:
                names = await self._cell.children(self.path, watch=events.put)
                if me in names and self._blocker(me, names) is not None:
                    await events.wait()
            except NoNode:
                return
            except waiting.TRANSIENT_ERRORS as error:
                await waiting.backoff(self._cell, error)
