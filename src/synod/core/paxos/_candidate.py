"""The proposer in phase 1."""

from __future__ import annotations

from typing import Final

from synod.base import Ballot, Entry, Micros, ReplicaId, Slot, invariant, is_change

from ._messages import Promise
from ._quorum import is_quorum

OPEN_SLOTS_MAX: Final = 1 << 20
"""Maximum number of slots between the chosen mark and the last slot that a Promise reports. It is far more than all
windows together can open: a peer that reports more is broken, and must not make a leader propose for minutes."""


class CollectedPromise:
    """One acceptor's Promise, as far as its chunks have arrived."""

    __slots__ = ("complete", "entries", "from_slot", "mark", "unknown")

    def __init__(self, from_slot: Slot) -> None:
        self.from_slot = from_slot
        self.mark: Slot = 0
        self.complete = False
        self.entries: list[Entry] = []
        self.unknown: set[Slot] = set()


class Candidacy:
    """Phase 1 of one ballot.

    Invariant: an acceptor counts only when every chunk of its Promise has arrived.

    Args:
        ballot: the ballot.
        voters: those whose promises count.
        from_slot: the first slot that is not known to be chosen.
        now: the time.
        patience: maximum wait for the next chunk.
    """

    __slots__ = ("asked_at", "ballot", "begun_at", "ends_at", "from_slot", "promises", "timeout", "voters")

    def __init__(
        self, ballot: Ballot, voters: tuple[ReplicaId, ...], from_slot: Slot, now: Micros, timeout: Micros
    ) -> None:
        self.ballot = ballot
        self.voters = voters
        self.from_slot = from_slot
        self.timeout = timeout
        self.begun_at = now
        self.ends_at: Micros | None = None  # until the own promise is durable, and the voters are asked
        self.asked_at = now
        self.promises: dict[ReplicaId, CollectedPromise] = {}

    def begin(self, now: Micros) -> None:
        """The own promise is durable: ask the voters. Their disks may take as long for theirs."""
        self.timeout += now - self.begun_at
        self.ends_at = now + self.timeout

    def wanted(self, peer: ReplicaId) -> Slot | None:
        """The first slot that the peer has not reported; None when it has reported everything."""
        collected = self.promises.get(peer)
        if collected is None:
            return self.from_slot
        return None if collected.complete else collected.from_slot

    def add_chunk(self, peer: ReplicaId, promise: Promise, now: Micros) -> Slot | None:
        """Add a chunk; returns the slot from which to ask for the next one. Chunks out of order are ignored."""
        collected = self.promises.get(peer)
        if collected is None:
            collected = self.promises[peer] = CollectedPromise(self.from_slot)
        if collected.complete or promise.from_slot != collected.from_slot:
            return None
        collected.mark = max(collected.mark, promise.mark)
        collected.entries.extend(promise.entries)
        collected.unknown.update(promise.unknown)
        if promise.next_slot:
            collected.from_slot = promise.next_slot
            self.ends_at = now + self.timeout
            return promise.next_slot
        collected.complete = True
        return None

    def forget(self, peer: ReplicaId) -> None:
        """Drop the Promise of a peer that has disconnected."""
        self.promises.pop(peer, None)

    def promised(self) -> list[ReplicaId]:
        """The acceptors that have promised and reported everything."""
        return [peer for peer, collected in self.promises.items() if collected.complete]

    def best_mark(self) -> tuple[Slot, ReplicaId]:
        """The highest chosen mark among the promises, and the acceptor that has it. Nothing is proposed up to that mark."""
        return max((collected.mark, peer) for peer, collected in self.promises.items() if collected.complete)

    def undecidable(self, mark: Slot) -> tuple[Slot, list[ReplicaId]] | None:
        """The first slot past `mark` whose record is damaged at so many acceptors that no quorum is left, and these."""
        promises = [(peer, collected) for peer, collected in self.promises.items() if collected.complete]
        for slot in sorted({slot for _, collected in promises for slot in collected.unknown if slot > mark}):
            if not is_quorum([peer for peer, collected in promises if slot not in collected.unknown], self.voters):
                return slot, sorted(peer for peer, collected in promises if slot in collected.unknown)
        return None

    def first_lost_slot(self, mark: Slot, target: Slot) -> Slot | None:
        """The first slot past `mark` for which no answer has a value, although all up to `target` are chosen."""
        best = self._best()
        for slot in range(mark + 1, target + 1):
            found = best.get(slot)
            if found is None:
                return slot
            if is_change(found.value):
                return None  # the slots after it were decided by other voters
        return None

    def _best(self) -> dict[Slot, Entry]:
        """Per slot, the entry of the highest ballot that was reported (P2c)."""
        best: dict[Slot, Entry] = {}
        for collected in self.promises.values():
            for entry in collected.entries if collected.complete else ():
                held = best.get(entry.slot)
                if held is None or entry.ballot > held.ballot:
                    best[entry.slot] = entry
        return best

    def open_slots(self, mark: Slot) -> list[tuple[Slot, bytes]] | None:
        """The slots past `mark` that must be proposed again: each with the value of the highest ballot reported (P2c).

        They end with the first change of the members: other voters decide the slots after it. Gaps are filled with no-ops.

        Returns None when too few acceptors *know* what they accepted in some slot: an acceptor with a damaged record must
        not count as one that accepted nothing.
        """
        promises = [(peer, collected) for peer, collected in self.promises.items() if collected.complete]
        best = self._best()
        last = max((mark, *best))
        for _, collected in promises:
            last = max((last, *collected.unknown))
        invariant(last - mark <= OPEN_SLOTS_MAX, "so many slots cannot be open")
        proposals: list[tuple[Slot, bytes]] = []
        for slot in range(mark + 1, last + 1):
            know = [peer for peer, collected in promises if slot not in collected.unknown]
            if not is_quorum(know, self.voters):
                return None
            found = best.get(slot)
            proposals.append((slot, b"" if found is None else found.value))
            if found is not None and is_change(found.value):
                break
        return proposals
