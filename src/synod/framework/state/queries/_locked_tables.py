"""Lets the tasks of an event loop share the tables of the copy. Short work runs on the loop, and long work in a thread."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from synod.framework.state.changes import Page

from ._view_query import Query, ViewSpec
lazy from ._view_tables import Tables

_SLOW_S: Final = 0.01
"""Processor time of a slow statement. All other queries wait for it."""

_SLICE_S: Final = 0.003
_SLICE_BYTES: Final = 25_000
"""A page is applied in slices of about this size, and requests run after about this time."""


class LockedTables:
    """The turns at some tables. They are granted in the order of the calls of `turn`. All other methods need a turn."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._lock = asyncio.Lock()
        self._thread = ThreadPoolExecutor(1, "synod-view")  # the loop's own threads may all be waiting for lists
        self._work: asyncio.Future[Any] | None = None  # the latest of that thread

    @contextlib.asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Hold the lock. If the caller is cancelled while the thread works for it, the turn ends with that work."""
        await self._lock.acquire()
        try:
            yield
        finally:
            work, self._work = self._work, None
            if work is None or work.done():
                self._lock.release()
            else:
                work.add_done_callback(lambda _: self._lock.release())

    async def put(self, spec: ViewSpec, page: Page) -> None:
        """Replace the rows of some keys in a view."""
        now = asyncio.get_running_loop().time
        until = now() + _SLICE_S
        for some in _slices_of(page):
            self._tables.put(spec, some)
            if now() > until:
                await asyncio.sleep(0)  # lets requests run
                until = now() + _SLICE_S

    async def scan[T](self, function: Callable[[ViewSpec], T], spec: ViewSpec) -> T:
        """Call a method of the tables that goes through all rows of a view."""
        return function(spec) if self._tables.is_small(spec) else await self._in_thread(function, spec)

    async def select(self, sql: str, query: Query) -> list[Any]:
        """Return the rows of a query."""
        values = self._tables.bound(query.values)
        if not query.is_search and (rows := self._tables.select_quickly(sql, values)) is not None:
            return rows
        return await self._in_thread(self._select_slowly, sql, values, query)

    def _select_slowly(self, sql: str, values: list[object], query: Query) -> list[Any]:
        began = time.thread_time()
        rows = self._tables.select(sql, values)
        query.is_slow = time.thread_time() - began > _SLOW_S
        return rows

    async def _in_thread[T](self, function: Callable[..., T], *arguments: object) -> T:
        work = asyncio.wrap_future(self._thread.submit(function, *arguments))
        self._work = work
        return await asyncio.shield(work)


def _slices_of(page: Page) -> Iterator[Page]:
    first = size = 0
    for end, (_, state) in enumerate(page, 1):
        size += len(state)
        if size >= _SLICE_BYTES or end == len(page):
            yield page[first:end]
            first, size = end, 0
