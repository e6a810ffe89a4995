"""The stored calls of a service in the cell: `/state/NAME/calls/XX/DUE-ID`. The directories exist from the first send on."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from synod.base import SECOND, NoAuth, NoNode, QuotaExceeded, SynodError
from synod.client import Cell, Unavailable
from synod.formats.state import BUCKETS, Layout, StoredCall, Usage
from synod.framework.state import unsaved
from synod.framework.state.commit import NEVER_MS
from synod.wire import Change, Create, Delete

from ._batches import REQUEST_S, Batches
from ._quotas import Quotas

CALL_BYTES_DEFAULT: Final = 64 << 20

REQUESTS_PERCENT: Final = 80
"""The part of the quota that requests may fill. At a full quota, ZooKeeper rejects even a transaction that replaces one call
with another, so a backlog could not drain.

Only the commit that deletes a delivered call may use the rest. So a function that a stored call awaits counts as a
request if it commits separately."""

_LISTS_MAX: Final = 16
"""How many buckets are listed at a time. Requests and pings share the connection."""


class CellCalls:
    """A `CallTable` in the cell. `create` makes a directory with its buckets and a quota of so many bytes."""

    def __init__(
        self, cell: Cell, layout: Layout, batches: Batches, create: Callable[[str, int], Awaitable[None]]
    ) -> None:
        self._cell = cell
        self._layout = layout
        self._batches = batches
        self._create = create
        self._usage: Usage | None = None  # as last read, plus what this process has admitted since
        self._usage_until = 0

    async def prepare(self) -> None:
        """Create the directories and their quota, unless they exist."""
        await self._create(self._layout.calls, CALL_BYTES_DEFAULT)

    async def names(
        self, buckets: Sequence[str] = BUCKETS, *, before_ms: int = NEVER_MS, limit: int | None = None
    ) -> list[str]:
        """Return the names of the earliest calls, in order."""
        await self._cell.sync()
        if await self._cell.exists(self._layout.calls) is None:
            return []
        end = StoredCall.name_of(before_ms)
        due: list[str] = []
        for first in range(0, len(buckets), _LISTS_MAX):
            for names in await asyncio.gather(*map(self._names_in, buckets[first : first + _LISTS_MAX])):
                due += [name for name in names if name < end and StoredCall.is_name(name)]
        return sorted(due)[:limit]

    async def _names_in(self, bucket: str) -> list[str]:
        try:
            return await self._cell.children(f"{self._layout.calls}/{bucket}")
        except NoNode:
            return []

    async def catch_up(self) -> None:
        """Wait until this client's replica is current."""
        await self._cell.sync()

    async def read(self, names: Sequence[str]) -> list[StoredCall]:
        """Return those of the calls that are still stored."""
        values = await asyncio.gather(*(self._batches.read([self._layout.call_path(name)]) for name in names))
        return [StoredCall(name, found[0]) for name, [found] in zip(names, values, strict=True) if found]

    async def replace(self, name: str, new: StoredCall | None) -> bool:
        """Replace or delete a call, and return whether it was still stored."""
        try:
            await self._cell.multi(self.changes([name], [new] if new else []), timeout=REQUEST_S)
        except NoNode:
            return False
        return True

    def changes(self, done: Sequence[str], new: Sequence[StoredCall]) -> list[Change]:
        """Return the operations that delete some calls and create others."""
        path_of = self._layout.call_path
        created: list[Change] = [Create(path_of(call.name), call.value) for call in new]
        return [*map(Delete, map(path_of, done)), *created]

    async def admit(self, calls: Sequence[StoredCall]) -> None:
        """Count the calls of a request, or raise `QuotaExceeded` if they need the part that is reserved for stored calls."""
        usage = self._usage_with(calls)
        if self._cell.now() >= self._usage_until or _is_full(usage):
            self._usage_until = self._cell.now() + SECOND
            try:
                with contextlib.suppress(NoAuth):
                    async with asyncio.timeout(REQUEST_S):
                        self._usage = await Quotas(self._cell).usage(self._layout.calls)
            except SynodError, TimeoutError:
                raise unsaved(Unavailable, "the cell is not responding", "Try again later.") from None
            usage = self._usage_with(calls)
            if self._usage is not None and _is_full(usage):
                raise unsaved(
                    QuotaExceeded,
                    f"{self._layout.name} has {self._usage.fullest('pending tasks')[1]}, and requests may fill only "
                    f"{REQUESTS_PERCENT}% of that limit",
                    f"Wait until tasks have run, or see `synod state {self._layout.name} --calls`.",
                )
        self._usage = usage

    def _usage_with(self, calls: Sequence[StoredCall]) -> Usage | None:
        if self._usage is None:
            return None
        entries, entries_max, size, size_max = self._usage
        return Usage(entries + len(calls), entries_max, size + sum([len(call.value) for call in calls]), size_max)


def _is_full(usage: Usage | None) -> bool:
    if usage is None:
        return False
    both = ((usage.entries, usage.entries_max), (usage.size, usage.size_max))
    return any(limit is not None and 100 * used > REQUESTS_PERCENT * limit for used, limit in both)
