"""Lists the keys of a service's state or the records of one table or view, one page at a time.

Keys are spread over the buckets by hash, so a sorted page needs a pass over all names. The pass yields often, and keeps only
the first names in memory: one page, or as many as a filter on values searches. A page whose search has reached that limit
says so, and the next page continues the search.
"""

import asyncio
import bisect
from typing import Final, NamedTuple

from synod.base import STATE_BUCKETS, state_znode_name
from synod.formats.state import Layout, ModelSchema, pattern_of

from ._authorized_view import AuthorizedView, Document, text
from ._records import Columns, passes
from ._state import expiry_ms, state_at
from ._time_slice import TimeSlice

KEYS_MAX: Final = 20
"""Keys on one page."""

SEARCHED_MAX: Final = 10_000
SEARCHED_BYTES_MAX: Final = 16 << 20
"""The records that a filter on values reads for one page, and their size."""

CELL_CHARS_MAX: Final = 120


class KeyQuery(NamedTuple):
    """Selects a page.

    Attributes:
        root: the path of the service's state, such as `/state/shop`.
        prefix: with which the keys start. With a model, a prefix without a leading slash is that of the first ID.
        after: `next` of the previous page; empty for the first page.
        filters: pairs of a column and what `passes` takes.
    """

    root: str
    prefix: str
    after: str
    filters: tuple[tuple[str, str], ...]


class FoundKeys(NamedTuple):
    """The paths of a page's keys, and its `next`. `searched` is the number of records read, if a search has stopped early."""

    paths: list[bytes]
    next: str | None
    searched: int | None = None


class KeyLister:
    """Lists keys for all viewers, one pass at a time."""

    def __init__(self) -> None:
        self._listing = asyncio.Lock()

    async def find(
        self, view: AuthorizedView, query: KeyQuery, model: ModelSchema | None, time_slice: TimeSlice
    ) -> FoundKeys:
        """Return the first matching keys that the viewer may find and read, in the order of their znodes' names."""
        async with self._listing:
            time_slice.resume()
            limit = SEARCHED_MAX if query.filters else KEYS_MAX
            first = await _first(view, query, model, limit + 1, time_slice)  # one more tells that a next page exists
            columns, filters = Columns(model), dict(query.filters)
            paths: list[bytes] = []
            size = 0
            for count, (_, path) in enumerate(first):
                if count == limit or size > SEARCHED_BYTES_MAX:
                    return FoundKeys(paths, text(first[count - 1][0]), count if len(paths) < KEYS_MAX else None)
                if filters:
                    await time_slice.checkpoint()
                    state = state_at(view, path)
                    size += len(state or b"")
                    if state is None or not passes(columns.cells(_key_at(path), text(state)), filters):
                        continue
                if len(paths) == KEYS_MAX:
                    return FoundKeys(paths, text(first[count - 1][0]))
                paths.append(path)
        return FoundKeys(paths, None)


async def _first(
    view: AuthorizedView, query: KeyQuery, model: ModelSchema | None, count: int, time_slice: TimeSlice
) -> list[tuple[bytes, bytes]]:
    """Return the names and paths of the first keys with the query's prefix and the model's template."""
    prefix, pattern = query.prefix, model and pattern_of([model.shape])
    if model is not None and not prefix.startswith("/"):
        head = model.shape.partition("{")[0]
        prefix = head + prefix if prefix else head.removesuffix("/")
    start = state_znode_name(prefix).removeprefix("=").encode()
    first: list[tuple[bytes, bytes]] = []
    for bucket in STATE_BUCKETS:
        directory = f"{query.root}/keys/{bucket}/".encode(errors="surrogatepass")
        node = view.tree.nodes.get(directory[:-1])
        if node is None or not node.children or not view.may_find(directory[:-1]):
            continue
        low = directory + query.after.encode(errors="surrogatepass")
        high = directory + (first[-1][0] if len(first) == count else b"\xff")
        starts = (directory + start, directory + b"=" + start)
        for path in sorted(path for path in node.children if low < path < high and path.startswith(starts)):
            name = path.removeprefix(directory)
            if len(first) == count and name > first[-1][0]:
                break
            if (not pattern or pattern.fullmatch(_key_at(path))) and view.value(path) is not None:
                bisect.insort(first, (name, path))
                del first[count:]
            await time_slice.checkpoint()
        await time_slice.checkpoint()
    return first


async def page_of(view: AuthorizedView, found: FoundKeys, model: ModelSchema | None, time_slice: TimeSlice) -> Document:
    """Return the rows of keys as they are now. That is much cheaper than finding them, so it is repeated more often."""
    columns, rows = Columns(model), []
    for path in found.paths:
        await time_slice.checkpoint()
        if (state := state_at(view, path)) is not None:
            cells = [
                (shown[:CELL_CHARS_MAX] + "…" * (len(shown) > CELL_CHARS_MAX), kind)
                for shown, kind in columns.cells(_key_at(path), text(state)).values()
            ]
            times = {"changed_ms": view.tree.nodes[path].mtime, "expires_ms": expiry_ms(view, path)}
            rows.append({"key": _key_at(path), **times, "cells": cells})
    return {"columns": columns.described(), "keys": rows, "next": found.next, "searched": found.searched}


def _key_at(path: bytes) -> str:
    return Layout.key_of(text(path.rpartition(b"/")[2]), errors="replace")
