"""The settings of Paxos, what its log gave back, and what it asks of its host."""

from __future__ import annotations

from dataclasses import dataclass

from synod.base import MILLISECOND, Micros, invariant


@dataclass(frozen=True, slots=True)
class PaxosOptions:
    """Periods in microseconds, sizes in bytes.

    Args:
        heartbeat: the maximum time between two messages of the leader; a fifth of the election timeout, so that one lost
            or late heartbeat starts no election.
        election_timeout: silence of the leader after which it may be gone. Each replica waits up to half of it longer, a
            new random time each time, so that a silent leader is replaced within a second.
        probe_timeout: how long a round of probes waits, and a Prepare before it is sent again.
        in_flight_slots_max: slots that are proposed and not chosen; 1 leads to the largest batches, and was fastest on
            loopback.
        in_flight_slots_far: the same over distance, see `_distance`.
        unsynced_writes_max: writes that this replica's disk has not finished. It limits how far a leader whose followers
            are faster than its own disk proposes ahead of it.
        promise_chunk_bytes_max: entries in one Promise; a larger value travels alone.
        fetch_bytes_max: entries in one Slots.
        cache_bytes_max: chosen entries kept in memory for peers that lag a little.
        ahead_bytes_max: entries accepted past the chosen mark. A replica that lacks an earlier slot accepts no more than
            this until it has fetched that slot. Twice the cache: more would only wait.
        send_window_bytes: unacknowledged values to one peer; a slower one catches up by Fetch.
        candidate_lag_slots_max: a replica that is further behind a peer raises no ballot, since it would only delay that
            peer; about one Slots message full of ordinary batches.
        checks: assert the invariants around every step.
    """

    heartbeat: Micros = 100 * MILLISECOND
    election_timeout: Micros = 500 * MILLISECOND
    probe_timeout: Micros = 150 * MILLISECOND
    in_flight_slots_max: int = 1
    in_flight_slots_far: int = 8
    unsynced_writes_max: int = 64
    promise_chunk_bytes_max: int = 64 << 10
    fetch_bytes_max: int = 1 << 20
    cache_bytes_max: int = 32 << 20
    ahead_bytes_max: int = 64 << 20
    send_window_bytes: int = 16 << 20
    candidate_lag_slots_max: int = 64
    checks: bool = True

    def __post_init__(self) -> None:
        invariant(0 < 2 * self.heartbeat <= self.election_timeout, "two heartbeats fit into an election timeout")
        invariant(self.probe_timeout > 0, "a probe needs time")
        invariant(self.in_flight_slots_max > 0, "a leader needs a slot")
        in_flight = max(self.in_flight_slots_max, self.in_flight_slots_far)
        invariant(self.unsynced_writes_max >= in_flight, "every slot in flight needs a write")
