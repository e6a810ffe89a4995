"""The learner: which slots are chosen, and which of them this replica holds.

Only a leader declares a slot chosen. It sends its *mark*, the highest slot up to which everything is chosen. The mark of
ballot b is valid only for slots that are held at b: a value that is held at another ballot may have lost. Everything else
is fetched from a replica that knows it to be chosen. It is written to the log, and applied once it is durable.

    delivered <= mark <= target      given to the host; known and held here; known to be chosen somewhere

The mark also decides who the members are: `configuration` has every change up to it. Those members decide the slots past
the mark, up to and including the next change.
"""

from __future__ import annotations

from synod.base import (
    BALLOT_ZERO,
    Ballot,
    ConfigError,
    Configuration,
    Entry,
    Slot,
    invariant,
    is_change,
)

from ._acceptor import Acceptor, cost
from ._host import Durable
from ._messages import Slots


class Learner:
    """What one replica knows of what is chosen.

    Invariant: `log_start` <= `delivered` <= `mark`.
    Invariant: every slot of `delivered` + 1 .. `mark` is held by the acceptor, with the chosen value.
    Invariant: `configuration` is that after the slot `mark`; `changes` counts the changes passed in this life.
    Invariant: every slot past `floor` and up to `mark` is held in memory; `chosen_bytes` is their cost.
    """

    __slots__ = (
        "_acceptor",
        "_cache_bytes_max",
        "_leader_ballot",
        "_leader_mark",
        "changed_at",
        "changes",
        "chosen_bytes",
        "configuration",
        "delivered",
        "floor",
        "log_start",
        "mark",
        "target",
        "unreadable",
        "writing",
    )

    def __init__(
        self,
        acceptor: Acceptor,
        durable: Durable,
        applied: Slot,
        configuration: Configuration,
        cache_bytes_max: int,
    ) -> None:
        self._acceptor = acceptor
        self._cache_bytes_max = cache_bytes_max
        self.log_start = durable.log_start
        self.floor = applied
        self.delivered = applied
        self.mark = applied
        self.chosen_bytes = 0
        self.configuration = configuration
        self.changes = 0
        self.changed_at: Slot = applied if configuration.generation else 0
        """The slot of the last change of the members; if a snapshot has that change, the slot of the snapshot."""
        self.unreadable: str | None = None
        """Why this replica must not go on past the last chosen slot, whichever replica leads."""
        while self.mark < durable.chosen_mark and self.mark + 1 in acceptor.entries:
            if not self._advance(acceptor.entries[self.mark + 1]):
                break
        # The mark in the log may lie past a damaged record: that slot must be fetched.
        self.target = max(self.mark, durable.chosen_mark, durable.lost_upto)
        self._leader_ballot = BALLOT_ZERO
        self._leader_mark: Slot = 0
        self.writing: Slot = 0

    # -- learning ------------------------------------------------------------------------------------------

    def on_leader_mark(self, ballot: Ballot, mark: Slot) -> bool:
        """Note that the leader of `ballot` declares everything up to `mark` chosen; returns whether anything is missing here."""
        if mark > self.target:
            self.target = mark
        if ballot != self._leader_ballot:
            self._leader_ballot = ballot
            self._leader_mark = mark
        elif mark > self._leader_mark:
            self._leader_mark = mark
        self.catch_up()
        return self.mark < self.target

    def catch_up(self) -> None:
        """Raise the mark to the leader's, as far as slots are held at its ballot."""
        entries = self._acceptor.entries
        while self.mark < self._leader_mark:
            entry = entries.get(self.mark + 1)
            if entry is None or entry.ballot != self._leader_ballot or not self._advance(entry):
                break

    def _advance(self, entry: Entry) -> bool:
        """Raise the mark by one slot, which is held here. False when it is a change of the members that cannot be read.

        Then it is unknown which votes count after it, so no later slot may be taken for chosen.
        """
        self.mark = entry.slot
        self.chosen_bytes += cost(entry)
        if is_change(entry.value):
            try:
                self.configuration = self.configuration.after(entry.value)
            except ConfigError as unknown:
                self.unreadable = f"it cannot read slot {entry.slot} of the log: {unknown}"
                return False
            self.changes += 1
            self.changed_at = entry.slot
        return True

    def declare(self, mark: Slot) -> None:
        """Raise the mark as the leader: a quorum holds everything up to it at the leader's ballot."""
        self._advance_to(mark)

    def fetched(self, upto: Slot) -> None:
        """Raise the mark: fetched entries up to this slot are durable."""
        if self.writing <= upto:
            self.writing = 0
        self._advance_to(upto)
        self.catch_up()

    def _advance_to(self, mark: Slot) -> None:
        while self.mark < mark and self._advance(self._acceptor.entries[self.mark + 1]):
            pass
        if self.mark > self.target:
            self.target = self.mark

    def deliver(self) -> list[Entry]:
        """Return the chosen entries that the host was not given yet, in order."""
        entries = self._acceptor.entries
        out = [entries[slot] for slot in range(self.delivered + 1, self.mark + 1)]
        self.delivered = self.mark
        while self.chosen_bytes > self._cache_bytes_max and self.floor < self.delivered:
            self.floor += 1
            self.chosen_bytes -= cost(entries[self.floor])
            self._acceptor.forget(self.floor)
        return out

    @property
    def ahead_bytes(self) -> int:
        """The cost of what is accepted and not known to be chosen."""
        return self._acceptor.bytes - self.chosen_bytes

    def installed(self, slot: Slot, configuration: Configuration) -> None:
        """Take over the state up to `slot` from a snapshot, with the members at that slot; the log begins after it."""
        if slot > self.mark:
            if configuration.generation != self.configuration.generation:
                self.changed_at = slot
            self.configuration = configuration
            self.changes += 1
        self.log_start = max(self.log_start, slot)
        for known in range(self.floor + 1, min(slot, self.mark) + 1):
            self.chosen_bytes -= cost(self._acceptor.entries[known])
        self._acceptor.forget_upto(slot)
        self.floor = max(self.floor, slot)
        self.mark = max(self.mark, slot)
        self.delivered = max(self.delivered, slot)
        self.target = max(self.target, slot)
        if self.writing <= slot:
            self.writing = 0
        self.catch_up()

    # -- fetching ------------------------------------------------------------------------------------------

    def entries_to_write(self, slots: Slots) -> list[Entry]:
        """Return the entries of an answer that must be written; `writing` is then the last slot among them.

        Entries that are held at the same or a higher ballot are right already: a value that is proposed above the ballot
        of a chosen one is the same value (Lamport 2001 s2.2 P2b).
        """
        upto = self.mark
        missing: list[Entry] = []
        for entry in slots.entries:
            if entry.slot <= upto:
                continue
            if entry.slot != upto + 1:
                break
            upto = entry.slot
            held = self._acceptor.entries.get(entry.slot)
            if held is not None and held.ballot >= entry.ballot:
                invariant(held.value == entry.value, "a chosen slot keeps its value")
            else:
                missing.append(entry)
        if upto > self.mark:
            self.writing = max(self.writing, upto)
        self.target = max(self.target, slots.mark)
        return missing

    def cached(self, slot: Slot, bytes_max: int) -> tuple[Entry, ...] | None:
        """Chosen entries from `slot` on, without a gap, at least one; None when they are no longer in memory."""
        if slot <= self.floor:
            return None
        out: list[Entry] = []
        size = 0
        while slot <= self.mark and (not out or size < bytes_max):
            entry = self._acceptor.entries[slot]
            out.append(entry)
            size += cost(entry)
            slot += 1
        return tuple(out)

    def check(self) -> None:
        """Assert the invariants that cost little."""
        invariant(self.log_start <= self.delivered, "the log begins at or before the last delivered slot")
        invariant(self.delivered <= self.mark, "only chosen slots are delivered")
        invariant(self.mark <= self.target, "the mark does not pass the highest slot known to be chosen")
        invariant(self.floor <= self.delivered, "only delivered slots leave the memory")
        invariant(self.chosen_bytes >= 0, "the byte count of chosen entries is not negative")
        invariant(
            self.mark == self.floor or self.mark in self._acceptor.entries, "the acceptor holds the entry at the mark"
        )
