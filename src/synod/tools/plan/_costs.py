"""The CPU and memory that a replica needs: measured costs of this implementation, and formulas based on them.

The costs are in `_measured`, which is generated from bench/results and rounded up. The CPU times are those of the compiled build
with TLS, and count the leader as two fifths of what three replicas spend on a write.
They assume that all reads are small, that network and disk bandwidth are not a limit, and that each client waits for a
response before it sends its next request. With many concurrent requests per connection, a write takes a fraction of that
CPU time.

A replica uses one core. It has a fixed cost per slot, whatever the slot contains, and a cost per request.
The cost of a write therefore falls as more writes are batched into one slot.
"""

import math
from dataclasses import dataclass
from typing import Final

from synod.base import MILLISECOND
from synod.core.paxos import PaxosOptions, slots_for

from ._measured import (
    BYTE_US,
    EMPTY_BYTES,
    MEASURED_VALUE_BYTES,
    READ_US,
    RECORD_BYTES,
    SESSION_BYTES,
    SLOT_US,
    WRITE_US,
    ZNODE_BYTES,
)
from ._requirements import ContendedLock, Requirements

CORE_SHARE_MAX: Final = 0.6
"""The share of a core above which a replica has too little headroom for bursts."""

LOG_BYTES: Final = 36 << 20
"""Memory for the end of the log. Each replica keeps the last 32 MiB that were written (`PaxosOptions.cache_bytes_max`), so that
a peer that lags a little needs no disk."""


@dataclass(frozen=True, slots=True)
class Load:
    """The utilization of a cell.

    Args:
        slots_in_flight: the number of slots that the leader has in flight at this latency.
        writes_per_s_max: the maximum write throughput, with the number of concurrent requests in `Requirements`.
        core_share: the CPU utilization of the leader, the busiest replica, at the required rates; 1 is a whole core.
    """

    slots_in_flight: int
    writes_per_s_max: float
    core_share: float


def memory_bytes(needs: Requirements) -> int:
    """Return the memory of one replica. It takes twice that while it takes over a snapshot."""
    return EMPTY_BYTES + LOG_BYTES + needs.znodes * (ZNODE_BYTES + needs.value_bytes) + needs.sessions * SESSION_BYTES


def records_memory_bytes(needs: Requirements) -> int:
    """Return the memory of one replica if its znodes are records of a service.

    A record has a longer path than a plain znode, and its znode wraps the value with the ID of the last write.
    """
    return memory_bytes(needs) + needs.znodes * (RECORD_BYTES - ZNODE_BYTES)


def observers_for_reads(needs: Requirements, *, quorum_ms: float, replicas: int) -> int:
    """Return how many more replicas share the reads, so that no replica uses more of its core than `CORE_SHARE_MAX`.

    None help if the writes alone need more, which every replica applies.
    """
    left = CORE_SHARE_MAX - write_share(needs, needs.writes_per_s, quorum_ms=quorum_ms)
    return max(0, math.ceil(needs.reads_per_s * READ_US / 1e6 / left) - replicas) if left > 0 else 0


def write_share(needs: Requirements, writes_per_s: float, *, quorum_ms: float) -> float:
    """Return the share of a core that a leader needs for `writes_per_s` writes a second."""
    in_flight, slot_s = _slots(needs, quorum_ms)
    slots_per_s_max = in_flight / slot_s if slot_s else math.inf
    write_us = WRITE_US + max(0, needs.value_bytes - MEASURED_VALUE_BYTES) * BYTE_US
    return (min(writes_per_s, slots_per_s_max) * SLOT_US + writes_per_s * write_us) / 1e6


def _slots(needs: Requirements, quorum_ms: float) -> tuple[int, float]:
    """Return how many slots are in flight, and the seconds that each takes."""
    options = PaxosOptions()
    in_flight = slots_for(
        [round(quorum_ms * MILLISECOND)], 1, near=options.in_flight_slots_max, far=options.in_flight_slots_far
    )
    return in_flight, (quorum_ms + needs.own_ms) / 1_000


def throughput(needs: Requirements, *, quorum_ms: float, replicas: int, mean_write_ms: float) -> Load:
    """Compute how many writes a cell can do, and how busy it is with those that are wanted.

    With N open requests, N writes come through in the time of one. If only one slot is in flight, a request also waits for
    the slot before its own, which has those of others.

    Args:
        needs: the wanted rates, and the requests at one time.
        quorum_ms: how long the leader waits for a quorum.
        replicas: over which the clients are spread.
        mean_write_ms: the mean over all sites.
    """
    in_flight, slot_s = _slots(needs, quorum_ms)
    waits_s = slot_s if in_flight == 1 and needs.open_requests > 1 else 0.0
    by_time = needs.open_requests / ((mean_write_ms + needs.own_ms) / 1_000 + waits_s) if slot_s else math.inf
    reads_share = needs.reads_per_s / replicas * READ_US / 1e6

    def share(writes_per_s: float) -> float:
        return write_share(needs, writes_per_s, quorum_ms=quorum_ms) + reads_share

    low, high = 0.0, 1e6 / WRITE_US
    for _ in range(50):  # halve the range until it is far below one write a second
        middle = (low + high) / 2
        low, high = (middle, high) if share(middle) <= 1 else (low, middle)
    return Load(in_flight, min(low, by_time), share(needs.writes_per_s))


def lock_wait_s(lock: ContendedLock, *, hand_over_s: float) -> float:
    """Return the mean wait for a lock that is wanted at random times, and held for the same time by each client.

    Ref: Pollaczek and Khinchine, the queue M/G/1.
    """
    busy_s = lock.hold_s + hand_over_s
    share = lock.per_s * busy_s
    return math.inf if share >= 1 else lock.per_s * busy_s**2 / (2 * (1 - share))
