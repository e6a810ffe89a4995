"""Commits of several keys in the cell.

A loan names the lender's fence and that znode's version, and the commit checks both. Another process can write a lent key
only once the fence is gone. The lender writes it only after the commit is settled, or after `revoke` has advanced the
version. So nothing that a successful commit has read was written in between, even a key that was absent, or was deleted
and created again. Only an expiry ignores fences, so the commit also checks each key that can expire.

A revocation voids all loans under its fence, whose transactions then restart. Writes of one key and locks ignore the
version. A kept run is canceled by a new version of its entry, but that run is the revoked loan itself.

A transaction with nothing to write only reads what a commit would check, each key before its fence. A void loan stays
void, so if all checks pass now, they held together when the last key was loaded.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from typing import NamedTuple

from synod.base import BadVersion, NoNode
from synod.client import Cell
from synod.formats.state import Layout
from synod.wire import CREATE_TTL, Change, Check, Create, SetData

from ._batches import REQUEST_S, Batches
from ._cell_expiry import has_expired


class Terms(NamedTuple):
    """The terms of a loan. Instances exchange them as a JSON array.

    Attributes:
        fence_value: as Latin-1. With it, a revocation needs no read, which could be stale.
        version: of the key's znode; None if the key is absent.
    """

    fence: str
    fence_version: int
    fence_value: str
    version: int | None
    ttl_ms: int | None


async def revoke(cell: Cell, terms: Terms) -> None:
    """Advance the version of a loan's fence, unless it has advanced or the fence is gone."""
    change = SetData(terms.fence, terms.fence_value.encode("latin-1"), terms.fence_version)
    with contextlib.suppress(NoNode, BadVersion):
        await cell.multi([change], timeout=REQUEST_S)


async def would_pass(cell: Cell, batches: Batches, checks: list[Check]) -> bool:
    """Return whether all checks hold and none of their keys has expired, without a write to the cell's log."""
    values = await asyncio.gather(*[batches.read([check.path]) for check in checks])
    if any(has_expired(cell, found) for [found] in values):
        return False
    return all(found and check.version in (-1, found[1]) for check, [found] in zip(checks, values, strict=True))


def fails_if_repeated(layout: Layout, changes: list[Change]) -> bool:
    """Return whether a commit is certain to be rejected after it has been applied, while its fences hold.

    A new call may have run by then, and a new key may have expired. A key that is deleted and created with another time
    to live may have its old version again. Any other change rejects the duplicate.
    """
    counts = Counter([change.path for change in changes])
    return any(counts[change.path] == 1 and not _may_vanish(layout, change) for change in changes)


def _may_vanish(layout: Layout, change: Change) -> bool:
    if not isinstance(change, Create):
        return False
    return change.path.startswith(layout.calls) or (change.flags == CREATE_TTL and change.path.startswith(layout.keys))
