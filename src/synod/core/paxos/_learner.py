"""The learner: tracks which slots are chosen, and delivers their values to the host in order.

Only the leader counts votes. It announces the result as its *chosen mark*, the slot up to which everything is chosen,
without repeating the values. A follower already has most values from the leader's Accepts, but it may trust only those
that it accepted at the leader's ballot: a value accepted at another ballot may have lost to a different one. The
follower fetches all other slots from a replica that knows them to be chosen (`_catch_up`), writes them to its log, and
applies them once they are durable.

Three positions in the log describe the learner's progress, with `delivered` <= `mark` <= `target`:

    delivered   the last slot that was passed to the host
    mark        the last slot up to which the chosen values are all stored here
    target      the last slot that is known to be chosen anywhere

The mark also determines the membership: `configuration` includes every membership change up to the mark. These members
decide the slots past the mark, up to and including the next change.
"""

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
    """One replica's knowledge of the chosen slots.

    Invariant: `log_start` <= `delivered` <= `mark`.
    Invariant: the acceptor holds the chosen value of every slot from `delivered` + 1 to `mark`.
    Invariant: `configuration` is the membership after slot `mark`; `changes` counts the changes since the process
        started.
    Invariant: every slot past `floor` and up to `mark` is in memory; `chosen_bytes` is their cost.
    """

    __slots__ = (
        "_acceptor",
        "_cache_bytes_max",
        "_leader_ballot",
        "_leader_mark",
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
        delivered: Slot,
        configuration: Configuration,
        cache_bytes_max: int,
    ) -> None:
        self._acceptor = acceptor
        self._cache_bytes_max = cache_bytes_max
        self.log_start = durable.log_start
        self.floor = delivered
        self.delivered = delivered
        self.mark = delivered
        self.chosen_bytes = 0
        self.configuration = configuration
        self.changes = 0
        self.unreadable: str | None = None
        """Why this replica must stop at the last chosen slot, regardless of which replica leads."""
        self._relearn(durable)
        # The mark in the log may be past a corrupted record. That slot must then be fetched.
        self.target = max(self.mark, durable.chosen_mark, durable.lost_upto)
        self._leader_ballot = BALLOT_ZERO
        self._leader_mark: Slot = 0
        self.writing: Slot = 0

    # -- learning ------------------------------------------------------------------------------------------

    def _relearn(self, durable: Durable) -> None:
        """Advance the mark over the slots that were chosen before the restart.

        This must stay outside `__init__`. There, mypyc assumes that `unreadable` is still None, and raises TypeError if not.
        """
        for change in durable.unloaded_changes:
            if not self._change_members(change):
                break
        entries = self._acceptor.entries
        while self.unreadable is None and self.mark < durable.chosen_mark and self.mark + 1 in entries:
            self._advance(entries[self.mark + 1])

    def on_leader_mark(self, ballot: Ballot, mark: Slot) -> bool:
        """Record that the leader of `ballot` declares all slots up to `mark` chosen. Return whether any are missing."""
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
        """Advance the mark toward the leader's mark, over the slots that were accepted at the leader's ballot."""
        entries = self._acceptor.entries
        while self.mark < self._leader_mark:
            entry = entries.get(self.mark + 1)
            if entry is None or entry.ballot != self._leader_ballot or not self._advance(entry):
                break

    def _advance(self, entry: Entry) -> bool:
        """Advance the mark by one slot. Return False if the entry is a membership change that cannot be decoded.

        The voters for later slots are then unknown, so no later slot may be treated as chosen.
        """
        self.mark = entry.slot
        self.chosen_bytes += cost(entry)
        if is_change(entry.value):
            return self._change_members(entry)
        return True

    def _change_members(self, change: Entry) -> bool:
        """Follow a chosen membership change. Return False if it cannot be decoded."""
        try:
            self.configuration = self.configuration.after(change.value)
        except ConfigError as unknown:
            self.unreadable = f"it cannot read slot {change.slot} of the log: {unknown}"
            return False
        self.changes += 1
        return True

    def declare(self, mark: Slot) -> None:
        """Advance the mark on the leader, after a quorum has accepted every slot up to it at the leader's ballot."""
        self._advance_to(mark)

    def fetched(self, upto: Slot) -> None:
        """Advance the mark after the fetched entries up to this slot have become durable."""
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
        """Return the chosen entries that the host has not received yet, in order, and trim the cache."""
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
        """The cost of the entries that are accepted but not known to be chosen."""
        return self._acceptor.bytes - self.chosen_bytes

    def installed(self, slot: Slot, configuration: Configuration) -> None:
        """Skip to `slot` after a snapshot with this membership was installed. The log continues after that slot."""
        if slot > self.mark:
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
        """Return the fetched entries that must be written, and set `writing` to the last slot that they complete.

        An entry accepted at the same or a higher ballot is already correct: a value that is proposed above the ballot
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
        """Assert the invariants that are cheap to check."""
        invariant(self.log_start <= self.delivered, "the log begins at or before the last delivered slot")
        invariant(self.delivered <= self.mark, "only chosen slots are delivered")
        invariant(self.mark <= self.target, "the mark does not pass the highest slot known to be chosen")
        invariant(self.floor <= self.delivered, "only delivered slots leave the memory")
        invariant(self.chosen_bytes >= 0, "the byte count of chosen entries is not negative")
        invariant(
            self.mark == self.floor or self.mark in self._acceptor.entries, "the acceptor holds the entry at the mark"
        )
