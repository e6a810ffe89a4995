"""Edge sites: observers that are many, and whose links are slow, lossy, or paid for by the byte.

No quorum needs a site, so the cell spends less on it than on any other peer. The messages are the same.

| | other peers | a site |
|---|---|---|
| heartbeats | every `heartbeat` | every `SITE_HEARTBEAT`, once it has caught up with this leader |
| gives up a silent leader | after the election timeout | `SITE_PATIENCE` later |
| unacknowledged Accepts | `send_window_bytes`, reopened after a timeout | `SITE_WINDOW_BYTES`, until it responds |
| is asked for missing slots | yes | only by the sole voter |

A site whose window is full misses slots, and fetches them at its own pace. Its age does not depend on heartbeats.
"""

from typing import Final

from synod.base import SECOND, Configuration, Micros, ReplicaId
from synod.base._internal import is_edge_address

SITE_HEARTBEAT: Final[Micros] = SECOND
"""Time between two heartbeats to a site. One takes about 250 bytes of the link, with its response."""

SITE_PATIENCE: Final[Micros] = 2 * SITE_HEARTBEAT
"""Covers the pause between two heartbeats, and the retransmission of a lost packet."""

SITE_WINDOW_BYTES: Final = 1 << 20
"""Size of the values that may wait in the leader's memory for one site. It allows 5 MB/s at a round trip of 200 ms."""


def sites_of(configuration: Configuration) -> frozenset[ReplicaId]:
    """Return the members that are edge sites."""
    return frozenset(one.id for one in configuration.members if one.role == "observer" and is_edge_address(one.address))
