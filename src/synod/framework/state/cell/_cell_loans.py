"""Loans of keys in the cell.

A loan names the lender's fence and that znode's version, and the commit checks both. Another process can hold a lent key
only once the fence is gone. The lender writes it only after the commit is settled, or after `revoke` has advanced the
version. So no holder has written between the load and a successful commit.

A revocation voids all loans under its fence, whose transactions then restart. Writes of one key and locks ignore the
version. A kept run is canceled by a new version of its entry, but that run is the revoked loan itself.
"""

import contextlib
from typing import NamedTuple

from synod.base import BadVersion, NoNode
from synod.client import Cell
from synod.wire import SetData

from ._batches import REQUEST_S


class LoanTerms(NamedTuple):
    """The terms of a loan. Instances of all versions exchange them as a JSON array.

    Attributes:
        fence_value: as Latin-1. With it, a revocation needs no read, which could be stale.
        version: of the key's znode; None if the key is absent.
    """

    fence: str
    fence_version: int
    fence_value: str
    version: int | None
    ttl_ms: int | None


async def revoke(cell: Cell, terms: LoanTerms) -> None:
    """Advance the version of a loan's fence, unless it has advanced or the fence is gone."""
    change = SetData(terms.fence, terms.fence_value.encode("latin-1"), terms.fence_version)
    with contextlib.suppress(NoNode, BadVersion):
        await cell.multi([change], timeout=REQUEST_S)
