"""Reads many znodes as they were at one moment, so that the result never has a part of a commit.

One `multiRead` is such a moment, but it and its response must fit into a frame. More znodes are read in parts, and then again.
A znode that is the same both times had that value in between. The others, and the absent ones, are read in one request in between.
"""

import asyncio
from typing import Final

from synod.base import BadArguments, QuotaExceeded

from ._batches import Batches, Found

_PATHS_MAX: Final = 5000
"""A larger request would hold up a replica, and rarely fits into a frame."""

_PATIENCE_S: Final = 2.0
"""After this time, no further search for a moment begins."""


async def read_at_one_moment(batches: Batches, paths: list[str]) -> dict[str, Found] | None:
    """Read distinct znodes, behind a `sync`. Return None if they keep changing and are too many for one request."""
    found, requests = await _read_parts(batches, paths)
    if requests == 1:
        return found
    now = asyncio.get_running_loop().time
    deadline = now() + _PATIENCE_S
    unstable = {path for path in paths if found[path] is None}  # it may come and go between two reads
    while True:
        between, requests = await _read_parts(batches, sorted(unstable))
        after, _ = await _read_parts(batches, [path for path in paths if path not in unstable])
        changed = {path for path in after if after[path] != found[path]}
        if requests > 1:  # too many for one moment, so two equal reads must do
            changed |= {path for path in between if between[path] != found[path]}
        found |= between | after
        if not changed:
            return found
        if now() > deadline:
            return None
        unstable |= changed


async def _read_parts(batches: Batches, paths: list[str]) -> tuple[dict[str, Found], int]:
    """Return the znodes, and the number of requests that have read them."""
    found: dict[str, Found] = {}
    size, requests = _PATHS_MAX, 0
    while part := paths[len(found) : len(found) + size]:
        try:
            found.update(zip(part, await batches.read(part), strict=True))
            requests += 1
        except BadArguments, QuotaExceeded:  # the request or its response would exceed a frame
            if not (size := len(part) // 2):
                raise
    return found, requests
