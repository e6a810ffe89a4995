"""The values that Paxos exchanges with its host."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from synod.base import Ballot, Entry, ReplicaId, Slot

from ._messages import PaxosMessage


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
