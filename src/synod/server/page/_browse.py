"""The tree browser: shows one znode with its children, and searches all paths.

That search is the only part of the dashboard that visits every znode.
"""

import asyncio
from bisect import bisect_right
from typing import Final

from ._authorized_view import TEXT_BYTES_MAX, AuthorizedView, Document, text
from ._time_slice import TimeSlice

CHILDREN_MAX: Final = 200
"""Children on one page."""

HITS_MAX: Final = 100

PATHS_PER_CHECK: Final = 1_000
"""Paths that are searched between two checks of the clock, which would otherwise take most of the time."""


class TreeBrowser:
    """Lists and searches znodes for all viewers."""

    def __init__(self) -> None:
        self._searching = asyncio.Lock()
        self._names: tuple[bytes, int, list[bytes]] = b"", -1, []  # the names in the latest directory

    def browse(self, view: AuthorizedView, path: str, after: str) -> Document | None:
        """Return a znode and some of its children, from the name `after` on; None if it does not exist or may not be read."""
        raw = path.encode(errors="surrogatepass") or b"/"
        node = view.tree.nodes.get(raw)
        value = view.value(raw)
        if node is None or value is None:
            return None
        if self._names[:2] != (raw, node.pzxid):
            self._names = raw, node.pzxid, view.names(raw)  # sorting 100,000 names takes 40 ms
        names = self._names[2]
        first = bisect_right(names, after.encode(errors="surrogatepass")) if after else 0
        below = b"" if raw == b"/" else raw
        children = []
        for name in names[first : first + CHILDREN_MAX]:
            child = view.tree.nodes.get(below + b"/" + name)
            if child is not None:
                children.append({"name": text(name), "children": len(child.children or ())})
        return {
            "path": text(raw),
            "children": children,
            "count": len(names),
            "more": max(0, len(names) - first - CHILDREN_MAX),
            "value": text(value[:TEXT_BYTES_MAX]),
            "hex": value[:1_024].hex(" "),
            "bytes": len(value),
            "version": node.version,
            "changed_ms": node.mtime,
            "is_ephemeral": node.owner in view.tree.sessions,
        }

    async def search(self, view: AuthorizedView, wanted: str, time_slice: TimeSlice) -> Document:
        """Return the first paths that contain a text. One search runs at a time."""
        named = wanted.encode(errors="surrogatepass")
        part, found = named.lower(), []
        view = view.knowing(wanted)
        async with self._searching:
            time_slice.resume()
            paths = list(view.tree.nodes)
            for first in range(0, len(paths), PATHS_PER_CHECK):
                hits = [path for path in paths[first : first + PATHS_PER_CHECK] if part in path.lower()]
                found += [
                    text(path)
                    for path in hits
                    if view.may_find(path.rpartition(b"/")[0]) or (path == named and view.value(path) is not None)
                ]
                if len(found) >= HITS_MAX:
                    break
                await time_slice.checkpoint()
        return {"paths": sorted(found[:HITS_MAX]), "more": len(found) >= HITS_MAX}


def nearest_readable(view: AuthorizedView, path: str) -> str:
    """Return the path if the viewer may read its znode, and otherwise that of its nearest such ancestor, or the root."""
    while path and view.value(path.encode(errors="surrogatepass")) is None:
        path = path.rpartition("/")[0]
    return path or "/"
