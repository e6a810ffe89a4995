"""What a replica tells others, held against what it told before, and against what was chosen.

A disk may be emptied, rolled back or damaged: the replica on it must notice, or its peers must. So these oracles
remember for it. They keep the votes of each incarnation of a member, whatever happens to its disk.
"""

from __future__ import annotations

from collections.abc import Callable

from synod.base import BALLOT_ZERO, Ballot, Slot
from synod.core.paxos import Accepted, Promise


class Told:
    """What one incarnation of a member has promised, and accepted behind its chosen slots."""

    __slots__ = ("accepted", "disk", "promised")

    def __init__(self, disk: int) -> None:
        self.disk = disk
        self.promised = BALLOT_ZERO
        self.accepted: dict[Slot, Ballot] = {}


class VoteOracles:
    """The memory of all votes, and of all values that passed for chosen.

    Args:
        violated: is called with a sentence; it raises.
    """

    def __init__(self, violated: Callable[[str], None]) -> None:
        self._violated = violated
        self.values: dict[Slot, bytes] = {}
        """The value that was applied in each slot."""
        self._taught: dict[Slot, bytes] = {}
        self._told: dict[tuple[int, int], Told] = {}

    def votes(self, machine: int, incarnation: int, disk: int) -> Told:
        """A replica votes: one incarnation does so with one disk."""
        told = self._told.get((machine, incarnation))
        if told is None:
            told = self._told[machine, incarnation] = Told(disk)
        if told.disk != disk:
            self._violated(f"replica {machine} votes again, and its disk has forgotten what it voted before")
        return told

    def accepts(self, machine: int, told: Told, accepted: Accepted, mark: Slot) -> None:
        """A replica that knows slots up to `mark` as chosen says that it accepted a slot: it had promised no more."""
        if accepted.slot <= mark:
            return  # it says again what it knows to be chosen
        if accepted.ballot < told.promised:
            self._violated(f"replica {machine} accepts {accepted.ballot}, and has promised {told.promised}")
        if accepted.ballot > told.accepted.get(accepted.slot, BALLOT_ZERO):
            told.accepted[accepted.slot] = accepted.ballot

    def promises(self, machine: int, told: Told, promise: Promise) -> None:
        """A replica promises a ballot: it shows everything that it said it had accepted, or says that it cannot."""
        shown = {entry.slot: entry.ballot for entry in promise.entries}
        for slot in [slot for slot in told.accepted if slot <= promise.mark]:
            del told.accepted[slot]
        for slot, ballot in told.accepted.items():
            if slot < promise.from_slot or (promise.next_slot and slot >= promise.next_slot):
                continue  # it is in another part of the answer
            if slot not in promise.unknown and shown.get(slot, BALLOT_ZERO) < ballot:
                self._violated(f"replica {machine} has forgotten that it accepted slot {slot} at {ballot}")
        told.promised = max(told.promised, promise.ballot)

    def teaches(self, machine: int, slot: Slot, value: bytes, how: str) -> None:
        """A replica tells a peer, or itself after a start, that a value was chosen."""
        known = self.values.get(slot)
        if known is None:
            known = self._taught.setdefault(slot, value)
        if known != value:
            self._violated(f"replica {machine} {how} slot {slot} with a value that was not chosen")

    def chosen(self, slot: Slot, value: bytes) -> bytes:
        """The value that was the first to pass for chosen in a slot; this one if there was none."""
        return self.values.setdefault(slot, self._taught.pop(slot, value))
