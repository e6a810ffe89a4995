"""`Semaphore`: a `Lock` with several simultaneous holders.

Clients may pass different limits, as during a deploy that changes the number. So each contender has its limit in its name,
and obeys the smallest one among itself and the earlier contenders. Later contenders do the same, so no holder ever has
more company than it allows. The names come with the listing, and cost no request.

    /exports/...-max1__lease__0000000007    holds the semaphore
    /exports/...-max3__lease__0000000008    waits, because 7 allows only one holder

Contenders of release 0.11 and earlier state no limit. A holder of kazoo's semaphore has no place in the queue, so it counts
as an earlier contender, whose limit is the data of the directory.
"""

from __future__ import annotations

import contextlib
import re
from typing import TYPE_CHECKING, ClassVar, Final

from synod.base import LEASE_MARK, NoNode
from synod.client import Lock
from synod.client._internal import Contender, arguments, directories, waiting

if TYPE_CHECKING:
    from synod.client import Cell


_STATED_LIMIT: Final = re.compile(rf"-max([1-9]\d*){LEASE_MARK}-?\d{{10}}$", re.ASCII)
_KAZOO_HOLDER: Final = re.compile(r"[0-9a-f]{32}")


class _SemaphoreContender(Contender):
    """A contender that also reads the limit of kazoo's clients, whenever it lists one of them."""

    kazoo_limit: int | None = None

    async def _list_once(self) -> list[str]:
        names = await super()._list_once()
        if any(map(_KAZOO_HOLDER.fullmatch, names)):
            data, _ = await self._cell.get(self.directory)
            with contextlib.suppress(ValueError):  # kazoo stores its limit only in a directory that it creates
                self.kazoo_limit = max(1, int(data))
        return names


class Semaphore(Lock):
    """A lock with up to `limit` concurrent holders, in order of arrival. It has the methods and errors of `Lock`.

    Each object holds one slot, so create one for each task. Every waiter watches the whole directory, because any
    holder may leave first. A semaphore therefore suits a small number of waiters.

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

    def _blocker(self, me: str, names: list[str]) -> str | None:
        mine = directories.number_of(me)
        before = sorted(
            (n for n in names if self._blocking.search(n) and directories.number_of(n) < mine),
            key=directories.number_of,
        )
        limits = [self.limit, *(int(stated[1]) for name in before if (stated := _STATED_LIMIT.search(name)))]
        if kazoo_holders := list(filter(_KAZOO_HOLDER.fullmatch, names)):
            before = kazoo_holders + before
            if isinstance(self._contender, _SemaphoreContender) and self._contender.kazoo_limit is not None:
                limits.append(self._contender.kazoo_limit)
        return before[-1] if len(before) >= min(limits) else None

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
