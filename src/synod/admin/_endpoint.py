"""Where an operator's request goes, and how a cell refuses one."""

import ssl
from dataclasses import dataclass
from typing import Final

from synod.base import NotApplied

REFUSALS: Final = frozenset({401, 403, 409})
"""HTTP statuses of requests that the cell refuses: to this user (401, 403), or in its present state (409)."""


class RefusedByCell(NotApplied):
    """The cell rejected the request. Nothing was changed."""

    code = -9_000  # not a code of the protocol, and not -1, which means that no replica was reached


@dataclass(frozen=True, slots=True)
class ReplicaEndpoint:
    """A running replica, and how to reach its admin port.

    Args:
        id: the replica's id.
        http: `host:port` of the admin port.
        leads: whether the replica is the leader.
        tls: a context with the user's credentials; None if the admin port has no TLS.
        cell_id: the id of the replica's cell.
        applied: the last slot that the replica has applied.
        origin: identifies the creation of the cell; empty while the replica's disk belongs to no cell.
    """

    id: int
    http: str
    leads: bool
    tls: ssl.SSLContext | None = None
    cell_id: str = ""
    applied: int = 0
    origin: str = ""
