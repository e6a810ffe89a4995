"""The timeouts and size limits of Paxos."""

from dataclasses import dataclass

from synod.base import MILLISECOND, Micros, invariant


@dataclass(frozen=True, slots=True)
class PaxosOptions:
    """Timeouts in microseconds, and limits in slots or bytes.

    Args:
        heartbeat: the maximum time between two messages from the leader. It is a fifth of the election timeout, so that
            one lost or late heartbeat does not trigger an election.
        election_timeout: how long the leader may be unresponsive before it is suspected. Each replica adds a random
            delay of up to half of this, drawn again each time, so an unresponsive leader is replaced within a second.
        probe_timeout: how long to wait before repeating a round of probes or a Prepare.
        in_flight_slots_max: slots that are proposed but not chosen. 1 produces the largest batches, and was fastest on
            loopback.
        in_flight_slots_far: the same limit on high-latency links; see `_pipelining`.
        unsynced_writes_max: writes that this replica's disk has not finished. This limits how far a leader proposes
            ahead of its own disk when its followers are faster.
        promise_chunk_bytes_max: size of the entries in one Promise. A larger value gets its own chunk.
        fetch_bytes_max: size of the entries in one Slots message.
        cache_bytes_max: size of the chosen entries kept in memory for peers that are slightly behind.
        ahead_bytes_max: size of the entries accepted past the chosen mark. A replica that is missing an earlier slot
            accepts no more than this until it has fetched that slot. It is twice the cache; more would only wait.
        send_window_bytes: size of the unacknowledged values sent to one peer. A slower peer catches up with Fetch.
        candidate_lag_slots_max: a replica that is further behind a peer does not start a ballot, since it would only
            delay that peer's election. This is about one Slots message full of ordinary batches.
        checks: whether to assert the invariants after every step.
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
