"""The znodes of a state's keys, as the feeds on one client follow them. A thousand feeds cost the cell about as much as one.

    a feed needs                          what the feeds share
    ------------------------------------  ------------------------------------------------------------------------
    the writes to its keys                one recursive watch, whose events go only to the feeds of their prefixes
    a listing of its keys                 one listing of each bucket
    the writes between two connections    one temporary client, because `missed_events` leaves watches behind

No call here waits for a consumer, so a consumer that pauses delays no other feed.
"""

import asyncio
import contextlib
import math
from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

from synod.base import state_znode_name
from synod.client import Cell
from synod.client._internal import missed_events, watch_tree
from synod.formats.state import Layout
from synod.framework.state.cell import list_keys
from synod.wire import EVENT_CHILDREN_CHANGED, WatcherEvent

from ._combined_calls import CombinedCalls

WATCHES_PER_SESSION: Final = 20_000
"""Well below the 65,536 watches that a connection may have."""

READS_MAX: Final = 32
"""Maximum number of pages in flight. Each may fill a frame, and the short requests behind them must not time out."""

_SCAN_SLOTS: Final = 40
_KEYS_PER_SCAN_SLOT: Final = 10
"""Scans have at most 400 keys in flight. On a slow link, the news of every other feed queue behind them."""

type KeyWatcher = Callable[[str], None]


class _Listing(NamedTuple):
    buckets: list[str]
    prefix: str


class _Gap(NamedTuple):
    zxid: int
    keys: list[str]
    buckets: list[str]


class Missed(NamedTuple):
    """What may have changed after a zxid. Both lists are sorted."""

    keys: list[str]
    buckets: list[str]


class KeyTree:
    """Watches and lists keys for any number of feeds.

    Args:
        cell: a started client that only these feeds use.
        connect: creates another client of that cell.
        layout: of the state.

    Attributes:
        read_slots: a feed holds a slot while it reads a page.
    """

    def __init__(self, cell: Cell, connect: Callable[[], Cell], layout: Layout) -> None:
        self.cell, self.connect = cell, connect
        self.read_slots = asyncio.Semaphore(READS_MAX)
        self._scan_slots, self._scan_turn = asyncio.Semaphore(_SCAN_SLOTS), asyncio.Lock()
        self._layout = layout
        self._root = layout.keys
        self._watchers: dict[str, dict[KeyWatcher, None]] = {}  # by prefix
        self._prefix_lengths = Counter[int]()
        self._listings = CombinedCalls(self._list_buckets)
        self._gaps = CombinedCalls(self._search_gaps)

    def add(self, prefix: str, watcher: KeyWatcher) -> None:
        """Call a function with each key of a prefix that the watch reports."""
        self._watchers.setdefault(prefix, {})[watcher] = None
        self._prefix_lengths[len(prefix)] += 1

    def remove(self, prefix: str, watcher: KeyWatcher) -> None:
        """Undo `add`. The watch on the server ends with the client."""
        del self._watchers[prefix][watcher]
        if not self._watchers[prefix]:
            del self._watchers[prefix]
        self._prefix_lengths -= Counter([len(prefix)])

    async def watch(self) -> None:
        """Set the watch on the present connection, unless it has the watch."""
        await watch_tree(self.cell, self._root, self._on_event)

    @contextlib.asynccontextmanager
    async def scanning(self, key_count: int) -> AsyncIterator[None]:
        """Wait until a scan may read a page with so many keys."""
        async with contextlib.AsyncExitStack() as slots:
            async with self._scan_turn:  # two scans with half of their slots could wait for each other
                for _ in range(min(math.ceil(key_count / _KEYS_PER_SCAN_SLOT), _SCAN_SLOTS)):
                    await slots.enter_async_context(self._scan_slots)
            yield

    async def keys_in(self, buckets: list[str], prefix: str) -> list[str]:
        """Return the keys with a prefix in some buckets. Some may be empty or expired."""
        names = await self._listings.call(_Listing(buckets, prefix))
        start = state_znode_name(prefix) if prefix.strip(".") else ""  # see `list_keys`
        keys = (Layout.key_of(name) for bucket in buckets for name in _starting_with(start, names[bucket]))
        return [key for key in keys if key.startswith(prefix)]

    async def missed(self, zxid: int, prefix: str, *, keys: list[str], buckets: list[str]) -> Missed:
        """Return at least those of some keys with a prefix, and of some buckets, that have changed after a zxid.

        Raises:
            QuotaExceeded: a connection cannot watch so many paths.
        """
        missed = await self._gaps.call(_Gap(zxid, keys, buckets))
        return Missed(_starting_with(prefix, missed.keys), missed.buckets)

    async def _list_buckets(self, listings: list[_Listing]) -> dict[str, list[str]]:
        """Return the sorted znode names in each bucket."""
        buckets = sorted({bucket for listing in listings for bucket in listing.buckets})
        prefix = _common_start([listing.prefix for listing in listings])
        start = state_znode_name(prefix)
        listed = await asyncio.gather(*(list_keys(self.cell, bucket, prefix, start=start) for bucket in buckets))
        return dict(zip(buckets, listed, strict=True))

    async def _search_gaps(self, gaps: list[_Gap]) -> Missed:
        zxid = min(gap.zxid for gap in gaps)
        keys = [*dict.fromkeys(key for gap in gaps for key in gap.keys)]
        buckets = sorted({bucket for gap in gaps for bucket in gap.buckets})
        events: list[WatcherEvent] = []
        for first in range(0, len(keys) or 1, WATCHES_PER_SESSION):
            paths = map(self._layout.key_path, keys[first : first + WATCHES_PER_SESSION])
            async with self.connect() as cell:  # its end removes the watches
                events += await missed_events(cell, zxid, data=paths, children=() if first else buckets)
        return Missed(
            sorted({key for event in events if (key := self._key_at(event.path)) is not None}),
            sorted({event.path for event in events if event.type == EVENT_CHILDREN_CHANGED}),
        )

    def _key_at(self, path: str) -> str | None:
        name = path.removeprefix(self._root)[1:].partition("/")[2]
        is_key = name and "/" not in name and path.startswith(self._root)
        return Layout.key_of(name) if is_key else None

    def _on_event(self, event: WatcherEvent) -> None:
        if (key := self._key_at(event.path)) is None:
            return
        for length in self._prefix_lengths:
            if length <= len(key):
                for watcher in self._watchers.get(key[:length], ()):
                    watcher(key)


def _common_start(texts: list[str]) -> str:
    first, last = min(texts), max(texts)
    return first[: next((at for at, character in enumerate(first) if character != last[at]), None)]


def _starting_with(start: str, ordered: list[str]) -> list[str]:
    first = end = bisect_left(ordered, start)
    while end < len(ordered) and ordered[end].startswith(start):
        end += 1
    return ordered[first:end]
