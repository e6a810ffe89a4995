"""Tells whether a key has expired although its znode still exists, because a server deletes only so many at a time.

    server            a key has expired if
    ----------------  ---------------------------------------------------------------------------------------
    synod             a multi-read shows a negative owner. The replica judges by cell time, so no clock matters
    Apache ZooKeeper  its `mtime` plus its lifetime has passed. The server also judges by the wall clock
    synod, offline    either is true. Cell time stands still at a replica that is cut off, which a read-only client reads

Readers treat such a key as absent. Only the holder of the key deletes the znode early, under its fence: the version
alone could belong to a key that was created since.
"""

from __future__ import annotations

import contextlib
import time
from typing import Final

from synod.base import BadVersion, LockLost, NoNode, UserError
from synod.client import Cell
from synod.formats.state import StateValue
from synod.framework.state import Holder
from synod.wire import Check, Delete

from ._batches import REQUEST_S, Found

OFFLINE_S: Final = 5.0
"""The age of a replica's data above which its client judges lifetimes by the wall clock. Until then, a wrong clock hides no key."""


def is_offline(cell: Cell) -> bool:
    """Return whether a client reads a replica that may have missed the expiry of a key."""
    return cell.read_only and ((age := cell.age) is None or age > OFFLINE_S)


def expires_at(data: bytes, mtime_ms: int) -> float | None:
    """Return when a key's lifetime ends by the wall clock, in seconds since 1970; None if it has no lifetime."""
    try:
        ttl_ms = StateValue.of("", data).ttl_ms
    except UserError:  # not a key, or a damaged one, which its reader reports
        return None
    return None if ttl_ms is None else (mtime_ms + ttl_ms) / 1000


def has_expired(cell: Cell, found: Found) -> bool:
    """Return whether a result of `Batches.read` is the znode of an expired key."""
    if found is None:
        return False
    data, _, mtime_ms, owner = found
    if not cell.is_apache_zookeeper and (owner < 0 or not cell.read_only or not is_offline(cell)):
        return owner < 0
    end = expires_at(data, mtime_ms)
    return end is not None and end < time.time()


async def delete_expired(cell: Cell, holder: Holder, path: str, version: int) -> None:
    """Delete the znode of an expired key, so that its holder can create the key again.

    A rejection is no error: either the server was faster, or the holder's commit is rejected too.
    """
    with contextlib.suppress(NoNode, BadVersion, LockLost):
        await cell.multi([Check(holder.fence()), Delete(path, version)], timeout=REQUEST_S)
