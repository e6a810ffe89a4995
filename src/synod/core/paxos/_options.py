"""The settings of Paxos, what its log gave back, and what it asks of its host."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from synod.base import MILLISECOND, Ballot, Entry, Micros, ReplicaId, Slot, invariant

from ._messages import PaxosMessage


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


@dataclass(frozen=True, slots=True)
class Durable:
    """What the log holds at the start.

    Args:
        promised: the highest ballot promised.
        entries: the highest ballot per slot, for every slot past `log_start` that could be read.
        chosen_mark: everything up to here was known chosen.
        log_start: everything up to here is only in the snapshot.
        unknown: slots whose record is damaged: something may have been accepted there.
        lost_upto: everything up to here was chosen and applied here, and part of it is lost with a damaged
            snapshot: until it is learned again this replica does not vote.
    """

    promised: Ballot
    entries: tuple[Entry, ...]
    chosen_mark: Slot
    log_start: Slot
    unknown: frozenset[Slot] = frozenset()
    lost_upto: Slot = 0


class Write:
    """Data that the host must make durable, in order: when one write is durable, so are all before it."""

    __slots__ = ("chosen_mark", "entries", "id", "promised")

    def __init__(
        self,
        id: int,  # noqa: A002 -- the word of `persisted`
        promised: Ballot,
        chosen_mark: Slot,
        entries: tuple[Entry, ...],
    ) -> None:
        self.id = id
        self.promised = promised
        self.chosen_mark = chosen_mark
        self.entries = entries


@dataclass(frozen=True, slots=True)
class LogRead:
    """Chosen entries to be read from the log for a peer, from a slot on, none past `upto`; answered by `Paxos.log_read`."""

    id: int
    from_slot: Slot
    bytes_max: int
    upto: Slot
    peer: ReplicaId = 0


@dataclass(frozen=True, slots=True)
class Note:
    """An event for the operator. Kinds: election, disk, catch-up.

    Args:
        reason: why an election begins or a leader stands down, in one of a few fixed phrases; for counters.
    """

    kind: str
    text: str
    reason: str = ""


class PaxosReady:
    """What should happen now; the lists are independent of each other, each is in order.

    No dataclass: one is made in every turn, and a method of its own is compiled where a generated one is not.

    Args:
        writes: to be made durable, in order; `Paxos.persisted` says when.
        messages: to be sent; a message that depends on a write is here only after that write is durable.
        chosen: to be applied, without a gap, each slot once in the life of a process.
        grants: (ask, slot): the reads of the ask may be served once the slot is applied.
        log_reads: to be read from the log.
        snapshot_wanted: a peer whose snapshot this replica needs.
        notes: for the operator.
    """

    __slots__ = ("chosen", "grants", "log_reads", "messages", "notes", "snapshot_wanted", "writes")

    def __init__(self) -> None:
        self.writes: list[Write] = []
        self.messages: list[tuple[ReplicaId, PaxosMessage]] = []
        self.chosen: list[Entry] = []
        self.grants: list[tuple[int, Slot]] = []
        self.log_reads: list[LogRead] = []
        self.snapshot_wanted: ReplicaId | None = None
        self.notes: list[Note] = []

    @property
    def empty(self) -> bool:
        """Whether nothing should happen."""
        return not (
            self.writes
            or self.messages
            or self.chosen
            or self.grants
            or self.log_reads
            or self.snapshot_wanted is not None
            or self.notes
        )


NOTHING: Final = PaxosReady()
"""The result of a turn in which nothing happened, as in most turns. The host only reads it."""
