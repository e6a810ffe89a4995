"""The values that Paxos exchanges with its host, the code that performs I/O on its behalf.

At startup, the host passes in the content of the log as `Durable`. After each batch of inputs (a *turn*), it calls
`Paxos.ready` and carries out the resulting `PaxosReady`.
"""

from dataclasses import dataclass
from typing import Final

from synod.base import Ballot, Entry, ReplicaId, Slot

from ._messages import PaxosMessage


@dataclass(frozen=True, slots=True)
class Durable:
    """The acceptor's state as recovered from the log at startup.

    Args:
        promised: the highest ballot promised.
        entries: the entry with the highest ballot for every readable slot past `log_start`.
        chosen_mark: every slot up to this one was known to be chosen.
        log_start: slots up to this one exist only in the snapshot.
        unknown: slots whose record is corrupted and may have held an accepted value.
        lost_upto: slots up to this one were chosen and applied here, but some were lost with a corrupted snapshot. This
            replica does not vote until it has learned them again.
        unloaded_upto: slots up to this one are chosen, and the host applies them from its log. `entries` lacks them.
        unloaded_changes: the changes of the members in those slots, in order.
    """

    promised: Ballot
    entries: tuple[Entry, ...]
    chosen_mark: Slot
    log_start: Slot
    unknown: frozenset[Slot] = frozenset()
    lost_upto: Slot = 0
    unloaded_upto: Slot = 0
    unloaded_changes: tuple[Entry, ...] = ()


class Write:
    """Data that the host must make durable. Writes finish in order: if one is durable, so are all earlier ones."""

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
    """A request to read chosen entries from the log for a peer. The host passes the result to `Paxos.log_read`."""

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
    """The work that the host must do after a turn. Each list is ordered, and the lists are independent of each other.

    This is not a dataclass because one is created in every turn, and mypyc does not compile a generated `__init__`.

    Attributes:
        writes: data to make durable, in order. The host reports completion with `Paxos.persisted`.
        messages: messages to send. One that depends on a write appears only after that write is durable.
        chosen: consecutive entries to apply. Each slot appears once in the lifetime of a process.
        grants: (request id, slot) pairs. The reads of that request may be served once the slot is applied.
        log_reads: entries to read from the log for peers.
        snapshot_wanted: a peer whose snapshot this replica needs.
        notes: events to log for the operator.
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
        """Whether there is nothing to do."""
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
