"""Which keys in the cell a feed must read again.

    what happened                         how the feed finds the keys
    ------------------------------------  ------------------------------------------------------------------------
    a write, on this connection           one recursive watch
    writes between two connections        `missed_events`, since the zxid at which the last complete round began
    a round that failed                   the same
    a lifetime has ended                  a timer, because the server may delete the znode much later
    a new session                         it reads all keys, because the old zxid may belong to another history
    a gap of a read-only client           it reads all keys, because `missed_events` needs a leader
    a replica is no longer offline        it reads the keys that had expired by the wall clock, which may be wrong

The barrier rests on the order of a connection: the events of earlier writes arrive before the response to a `barrier`. One
that the client has repeated on a new connection proves nothing, because that connection has no watch.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from typing import Final

from synod.base import QuotaExceeded
from synod.client import Cell, State
from synod.client._internal import barrier, missed_events, watch_tree
from synod.formats.state import BUCKETS, Layout, StateValue
from synod.framework.state import EMPTY, PAGE_ROWS
from synod.framework.state.cell import CellStore, expires_at, has_expired, is_offline
from synod.wire import EVENT_CHILDREN_CHANGED, WatcherEvent

from ._change_signals import PAUSE_S

WATCHES_PER_SESSION: Final = 20_000
"""Well below the 65,536 watches that a connection may have."""


class Marks:
    """The keys that may differ from a feed's copy.

    Args:
        store: on a client that nothing else uses.
        connect: creates another client of that cell.
        prefix: of the keys. The feed may extend this attribute.
        known: the keys of the copy, which the feed keeps current.
        wake: called when there is news, and again when the keys fill a page.
    """

    def __init__(
        self,
        store: CellStore,
        connect: Callable[[], Cell],
        prefix: str | tuple[str, ...],
        known: Collection[str],
        wake: Callable[[], None],
    ) -> None:
        self._store = store
        self._cell = store.cell
        self._root = store.layout.keys
        self._connect = connect
        self.prefix = prefix
        self._known = known
        self._wake = wake
        self._marked: dict[str, None] = {}
        self._hidden: set[str] = set()  # empty or expired, but with a znode, which a write changes in place
        self._presumed_expired: set[str] = set()
        self._lifetimes = _Lifetimes(known)
        self._has_gap = True
        self._position: tuple[int, int] | None = None  # the session, and the zxid up to which the copy lacks nothing
        self._cell.add_listener(self._on_state)

    @property
    def count(self) -> int:
        """Number of keys that the watch has reported."""
        return len(self._marked)

    @property
    def has_news(self) -> bool:
        """Whether a round would have work, apart from expiries."""
        return self._has_gap or bool(self._marked)

    @contextlib.asynccontextmanager
    async def taken(self, *, is_barrier: bool) -> AsyncIterator[Iterable[str] | None]:
        """Yield the keys for one round, or None for all. If the block fails, a later round gets the keys again.

        Args:
            is_barrier: include every write that was acknowledged before now, even if its event has not arrived yet.
        """
        try:
            if is_barrier and not self._has_gap:
                await barrier(self._cell)
            had_gap = self._has_gap
            while self._has_gap:
                self._has_gap = False
                await watch_tree(self._cell, self._root, self._on_event)  # before the reads, so no change is missed
                if is_barrier:
                    await barrier(self._cell)
            position = (self._cell.session_id, self._cell.session.last_zxid)
            keys, self._marked = self._marked, {}
            keys |= dict.fromkeys(self._lifetimes.ended())
            if self._presumed_expired and not is_offline(self._cell):
                keys |= dict.fromkeys(self._presumed_expired)
                self._presumed_expired.clear()
            if had_gap and self._cell.read_only:
                self._position = None
            if self._position is None or self._position[0] != position[0]:
                self._hidden.clear()
                yield None
            else:
                yield keys | dict.fromkeys(await self._missed(self._position[1])) if had_gap else keys
            self._position = position
            self._lifetimes.confirm()
        except BaseException:
            self._has_gap = True
            raise

    async def read(self, keys: list[str]) -> list[tuple[str, bytes]]:
        """Return keys with their current states."""
        paths = [self._store.layout.key_path(key) for key in keys]
        values = await asyncio.gather(*[self._store.batches.read([path]) for path in paths])
        page = []
        for key, path, [found] in zip(keys, paths, values, strict=True):
            state = EMPTY
            if found is not None and not has_expired(self._cell, found):
                _, ttl_ms, state = StateValue.of(path, found[0])
                if ttl_ms is not None and (end := expires_at(found[0], found[2])) is not None:
                    self._lifetimes.add(key, end)
            elif found is not None and is_offline(self._cell):
                self._presumed_expired.add(key)
            (self._hidden.add if found is not None and state == EMPTY else self._hidden.discard)(key)
            page.append((key, state))
        return page

    async def _missed(self, zxid: int) -> list[str]:
        """Return the keys that have changed after a zxid, without reading the others."""
        present, events = [*self._known, *self._hidden], list[WatcherEvent]()
        buckets = [f"{self._root}/{bucket}" for bucket in BUCKETS]
        for first in range(0, len(present) or 1, WATCHES_PER_SESSION):
            paths = map(self._store.layout.key_path, present[first : first + WATCHES_PER_SESSION])
            try:
                async with self._connect() as cell:  # its end removes the watches
                    events += await missed_events(cell, zxid, data=paths, children=() if first else buckets)
            except QuotaExceeded:
                self._position = None  # a scan needs no watches
                raise
        keys = [key for event in events if (key := self._key_at(event.path)) is not None]
        for bucket in sorted({event.path for event in events if event.type == EVENT_CHILDREN_CHANGED}):
            listed = map(Layout.key_of, await self._cell.children(bucket))
            keys += [key for key in listed if key not in self._known and key.startswith(self.prefix)]
        return keys

    def _key_at(self, path: str) -> str | None:
        name = path.removeprefix(self._root)[1:].partition("/")[2]
        is_key = name and "/" not in name and path.startswith(self._root)
        return key if is_key and (key := Layout.key_of(name)).startswith(self.prefix) else None

    def _on_event(self, event: WatcherEvent) -> None:
        if (key := self._key_at(event.path)) is not None:
            self._marked[key] = None
            if len(self._marked) in (1, PAGE_ROWS):
                self._wake()

    def _on_state(self, _state: State) -> None:
        self._has_gap = True
        self._wake()


class _Lifetimes:
    """When to check whether a key has expired. A key that was written meanwhile is read in vain, and gets a later time."""

    def __init__(self, known: Collection[str]) -> None:
        self._known = known
        self._heap: list[tuple[float, str]] = []
        self._scheduled: set[str] = set()
        self._ended: list[str] = []

    def add(self, key: str, end: float) -> None:
        if key not in self._scheduled:
            self._scheduled.add(key)
            overdue_s = time.time() - end  # the cell judges by its own clock, so back off while it disagrees
            heapq.heappush(self._heap, (end if overdue_s < 0 else end + 2 * overdue_s + PAUSE_S, key))

    def ended(self) -> list[str]:
        """Return the keys that are due, again and again until `confirm`."""
        while self._heap and self._heap[0][0] <= time.time():
            _, key = heapq.heappop(self._heap)
            self._scheduled.remove(key)
            self._ended.append(key)
        return self._ended

    def confirm(self) -> None:
        """Note that the due keys were read, and forget deleted keys once they are the majority."""
        self._ended = []
        if len(self._heap) > 2 * len(self._known):
            self._heap = sorted(entry for entry in self._heap if entry[1] in self._known)
            self._scheduled = {key for _, key in self._heap}
