"""The acceptor: the durable votes that make Paxos safe.

An acceptor remembers the highest ballot that it has promised, and for each slot the value that it has accepted with the
highest ballot. One promise covers all slots, which is why a leader needs phase 1 only once. There are two rules:

| on                        | if the ballot is at least `promised`                        | otherwise | handler             |
|---------------------------|-------------------------------------------------------------|-----------|---------------------|
| Prepare(ballot)           | `promise` it, and `report` the accepted entries: Promise    | Preempted | `Paxos._on_prepare` |
| Accept(ballot, slot, v)   | `promise` it, and `accept` v for the slot: Accepted         | Preempted | `Paxos._on_accept`  |

This is P1a in Lamport 2001 s2.2. The proposer keeps the matching rule P2c (`Candidacy.open_slots`): in each slot, it
must propose the value with the highest ballot that a quorum reports. It may pick a value only if none is reported.

Together, the rules guarantee that a chosen value never changes. Suppose that a quorum has accepted v in a slot at
ballot b, and a candidate collects Promises from a quorum for a higher ballot c:

1. The two quorums share an acceptor, because both are majorities.
2. That acceptor accepted v before it promised c. After the promise, it would have rejected b.
3. So its Promise reports the slot with a ballot of at least b.
4. By induction, no ballot from b to just below c has proposed another value. So the highest ballot reported has v, and
   the candidate proposes v.

For example, in a cell of A, B and C, leader A writes "x" to slot 7 on A and B, acknowledges it, and crashes. C has
never seen "x", but it needs B's Promise to become the leader. That Promise reports "x", so C proposes "x" in slot 7.

The argument fails if an acceptor forgets a vote. So the state here mirrors the log on disk: this class only updates
memory, and `Paxos` holds back each response in the `WriteBarrier` until the change is durable.

The implementation differs from the paper in three ways:

- A Promise omits the slots up to the acceptor's chosen mark, and carries the mark instead. The candidate fetches those
  slots and proposes nothing in them. So old entries can be dropped from memory, and later from the log.
- If the log record of a slot is corrupted, the slot is *unknown*. Reporting it as empty would break step 3, so the
  Promise lists it, and the candidate needs a quorum of other acceptors for that slot.
- An entry that was fetched as already chosen is stored like an accepted one, and raises the promise to its ballot.
  Promising more is always safe, and it keeps every entry at or below the promise.
"""

from typing import Final

from synod.base import Ballot, Entry, Slot, invariant
from synod.base._internal import mark_acyclic

from ._host import Durable
from ._messages import Promise

ENTRY_OVERHEAD_BYTES: Final = 64
"""Size of an entry excluding its value, in memory and in a message, so that empty values count toward limits."""


def cost(entry: Entry) -> int:
    """Return the number of bytes that an entry counts toward size limits."""
    return len(entry.value) + ENTRY_OVERHEAD_BYTES


_new_tuple: Final = tuple.__new__


def new_entry(slot: Slot, ballot: Ballot, value: bytes) -> Entry:
    """The same as `Entry(slot, ballot, value)`, whose generated `__new__` is interpreted even when compiled."""
    return _new_tuple(Entry, (slot, ballot, value))


class Acceptor:
    """One replica's promise and accepted entries.

    Attributes:
        promised: the highest ballot promised. Lower ballots are rejected.
        entries: for each slot that is still in memory, the value accepted with the highest ballot.
        unknown: the slots whose log record is corrupted.

    Invariant: `promised` is at least the ballot of every entry.
    Invariant: no slot is both in `entries` and in `unknown`.
    Invariant: `bytes` is the cost of all `entries`; `last` is at least the highest slot in `entries` and `unknown`.
    """

    __slots__ = ("bytes", "entries", "last", "promised", "unknown")

    def __init__(self, durable: Durable, applied: Slot) -> None:
        self.unknown = {slot for slot in durable.unknown if slot > applied}
        # An older record may survive for a slot whose latest record is corrupted. It must not count as the latest.
        self.entries = {e.slot: e for e in durable.entries if e.slot > applied and e.slot not in self.unknown}
        self.promised = max((durable.promised, *(entry.ballot for entry in self.entries.values())))
        self.bytes = sum(cost(entry) for entry in self.entries.values())
        self.last: Slot = max((applied, *self.entries, *self.unknown))

    def promise(self, ballot: Ballot) -> bool:
        """Promise a ballot (P1a). Return False if a higher one was promised. Repeating a promise is allowed."""
        if ballot < self.promised:
            return False
        self.promised = ballot
        return True

    def accept(self, entry: Entry) -> None:
        """Accept an entry whose ballot has been promised. This also repairs a slot whose record was corrupted."""
        slot, ballot, value = entry
        invariant(ballot <= self.promised, "nothing is accepted above the promise")
        held = self.entries.get(slot)
        if held is not None:
            invariant(held.ballot <= ballot, "the highest ballot per slot wins")
            invariant(held.ballot != ballot or held.value == value, "one value per ballot and slot")
            self.bytes -= len(held.value) + ENTRY_OVERHEAD_BYTES
        self.entries[slot] = entry
        mark_acyclic(entry)
        mark_acyclic(self.entries)
        if self.unknown:
            self.unknown.discard(slot)
        self.bytes += len(value) + ENTRY_OVERHEAD_BYTES
        if slot > self.last:
            self.last = slot

    def forget(self, slot: Slot) -> None:
        """Drop one slot from memory: the log or a snapshot has it."""
        entry = self.entries.pop(slot, None)
        if entry is not None:
            self.bytes -= cost(entry)

    def forget_upto(self, slot: Slot) -> None:
        """Drop every slot up to `slot`, including corrupted ones, because a snapshot covers them."""
        for old in [held for held in self.entries if held <= slot]:
            self.forget(old)
        self.unknown = {unknown for unknown in self.unknown if unknown > slot}
        self.last = max(self.last, slot)

    def report(self, from_slot: Slot, mark: Slot, bytes_max: int) -> Promise:
        """Build one chunk of the Promise for the current ballot, with the accepted entries starting at `from_slot`.

        Slots up to `mark` are omitted. They are chosen, so the candidate fetches them and proposes nothing in them.
        """
        entries: list[Entry] = []
        unknown: list[Slot] = []
        size = 0
        next_slot = 0
        for slot in range(max(mark + 1, from_slot), self.last + 1):
            entry = self.entries.get(slot)
            # A large value gets its own chunk: a slow link may carry only one such value per election timeout.
            if size >= bytes_max or (size and entry is not None and size + cost(entry) > bytes_max):
                next_slot = slot
                break
            if entry is not None:
                entries.append(entry)
                size += cost(entry)
            elif slot in self.unknown:
                unknown.append(slot)
                size += ENTRY_OVERHEAD_BYTES
        return Promise(self.promised, from_slot, mark, next_slot, tuple(entries), tuple(unknown))

    def check(self) -> None:
        """Assert the invariants that are cheap to check."""
        invariant(self.bytes >= len(self.entries) * ENTRY_OVERHEAD_BYTES, "the byte count covers all held entries")
        invariant(not self.unknown or self.unknown.isdisjoint(self.entries), "no slot is both held and unknown")
