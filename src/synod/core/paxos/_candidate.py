"""The proposer in phase 1: collect Promises from a quorum, and work out which values must be proposed again.

Phase 1 runs once per ballot and covers every slot past the candidate's chosen mark. A Promise can be large, so it
arrives in chunks, and the candidate requests each chunk with another Prepare. Once a quorum has reported everything,
`Candidacy.open_slots` decides what the new leader must propose before any new value:

| the Promises report for a slot             | the leader proposes                                        |
|--------------------------------------------|------------------------------------------------------------|
| that it is at or below a chosen mark       | nothing: it fetches the chosen value first                 |
| one or more accepted values                | the value with the highest ballot, which may be chosen     |
| nothing, but a later slot has a value      | a no-op, so that the later slot can be applied             |
| "unknown", and the rest are not a quorum   | nothing yet: it waits for the Promises of other acceptors  |

Ref: Lamport 2001 s2.2 (P2c) and s3 (a leader executes phase 1 for infinitely many instances at once).
"""

from typing import Final

from synod.base import Ballot, Entry, Micros, ReplicaId, Slot, invariant, is_change

from ._messages import Promise
from ._quorum import is_quorum

OPEN_SLOTS_MAX: Final = 1 << 20
"""Maximum number of slots between the chosen mark and the last slot that a Promise reports. This is far more than all
send windows can open. A peer that reports more is broken, and must not keep a leader proposing for minutes."""


class CollectedPromise:
    """The chunks of one acceptor's Promise that have arrived so far."""

    __slots__ = ("complete", "entries", "from_slot", "mark", "unknown")

    def __init__(self, from_slot: Slot) -> None:
        self.from_slot = from_slot
        self.mark: Slot = 0
        self.complete = False
        self.entries: list[Entry] = []
        self.unknown: set[Slot] = set()


class Candidacy:
    """The state of phase 1 for one ballot.

    Invariant: an acceptor counts only after every chunk of its Promise has arrived.

    Args:
        voters: the replicas whose promises count.
        from_slot: the first slot that is not known to be chosen.
        timeout: how long to wait for the next chunk.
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
        self.ends_at: Micros | None = None  # None until the candidate's own promise is durable
        self.asked_at = now
        self.promises: dict[ReplicaId, CollectedPromise] = {}

    def begin(self, now: Micros) -> None:
        """Start the timeout once the candidate's own promise is durable. The voters' disks may be equally slow."""
        self.timeout += now - self.begun_at
        self.ends_at = now + self.timeout

    def wanted(self, peer: ReplicaId) -> Slot | None:
        """The first slot that the peer has not reported; None when it has reported everything."""
        collected = self.promises.get(peer)
        if collected is None:
            return self.from_slot
        return None if collected.complete else collected.from_slot

    def add_chunk(self, peer: ReplicaId, promise: Promise, now: Micros) -> Slot | None:
        """Add a chunk, and return the slot at which the next one starts, if any. Out-of-order chunks are ignored."""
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
        """Find the first slot past `mark` that corruption leaves without a quorum, and the acceptors affected."""
        promises = [(peer, collected) for peer, collected in self.promises.items() if collected.complete]
        for slot in sorted({slot for _, collected in promises for slot in collected.unknown if slot > mark}):
            if not is_quorum([peer for peer, collected in promises if slot not in collected.unknown], self.voters):
                return slot, sorted(peer for peer, collected in promises if slot in collected.unknown)
        return None

    def first_lost_slot(self, mark: Slot, target: Slot) -> Slot | None:
        """Find the first slot past `mark` that no Promise reports, although all slots up to `target` are chosen."""
        best = self._best()
        for slot in range(mark + 1, target + 1):
            found = best.get(slot)
            if found is None:
                return slot
            if is_change(found.value):
                return None  # the slots after it were decided by other voters
        return None

    def _best(self) -> dict[Slot, Entry]:
        """Return the reported entry with the highest ballot for each slot (P2c)."""
        best: dict[Slot, Entry] = {}
        for collected in self.promises.values():
            for entry in collected.entries if collected.complete else ():
                held = best.get(entry.slot)
                if held is None or entry.ballot > held.ballot:
                    best[entry.slot] = entry
        return best

    def open_slots(self, mark: Slot) -> list[tuple[Slot, bytes]] | None:
        """Return the slots past `mark` that must be proposed again, each with its highest-ballot value (P2c).

        Gaps are filled with no-ops. The list ends at the first membership change, because other voters decide the slots
        after it.

        Returns None if too few acceptors know what they accepted in some slot. An acceptor with a corrupted record must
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
