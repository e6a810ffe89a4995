"""Safety invariants that are checked at every step, from outside the replicas.

Each method receives one action of a replica or a client, and calls `violated` if it contradicts an earlier one. The oracles never
rely on what one replica believes: they compare replicas with each other. `_history_checks` checks whole histories at the end.

A disk may be wiped, rolled back or corrupted, and then the replica or its peers must notice. So the oracles remember the votes of
each incarnation of a member, whatever happens to its disk.
"""

from collections.abc import Callable
from typing import Final

from synod.base import BALLOT_ZERO, MILLISECOND, Ballot, Micros, Slot
from synod.core.paxos import Accepted, Promise
from synod.core.tree import Tree

DIGEST_EVERY: Final = 8
"""Number of slots between two hashes of the whole state. They take a twelfth of the simulator's time."""

LARGE: Final = 100
"""Number of znodes from which on only every `DIGEST_EVERY`th of these slots is hashed, since each hash takes longer."""

ROUNDING: Final[Micros] = 2 * MILLISECOND
"""By how much cell time may seem to run ahead, since it is logged in milliseconds."""

DRIFT_MAX: Final = 500
"""Two clocks differ by at most one part in this many: twice the largest drift of a plan."""


class VoteRecord:
    """What one incarnation of a member has promised, and what it has accepted beyond its chosen slots."""

    __slots__ = ("accepted", "disk", "promised")

    def __init__(self, disk: int) -> None:
        self.disk = disk
        self.promised = BALLOT_ZERO
        self.accepted: dict[Slot, Ballot] = {}


class Oracles:
    """Remembers the votes, chosen values, leaders and sessions of one run, and checks each new one against them.

    Args:
        violated: called with a description of a violation; it must raise.
    """

    def __init__(self, violated: Callable[[str], None]) -> None:
        self._violated = violated
        self.values: dict[Slot, bytes] = {}
        """The value that was applied in each slot."""
        self._taught: dict[Slot, bytes] = {}
        self._told: dict[tuple[int, int], VoteRecord] = {}
        self._applied: dict[int, Slot] = {}
        self._leaders: dict[Ballot, int] = {}
        self._states: dict[Slot, tuple[int, int]] = {}
        self._sessions: dict[int, int] = {}
        self._ended: dict[int, None] = {}
        self._proposed_at: dict[bytes, Micros] = {}
        self._cell_time: tuple[Micros, Micros] | None = None  # the latest one in the log, and when it was proposed

    # -- votes ---------------------------------------------------------------------------------------------

    def votes(self, machine: int, incarnation: int, disk: int) -> VoteRecord:
        """A replica votes: one incarnation does so with one disk."""
        told = self._told.get((machine, incarnation))
        if told is None:
            told = self._told[machine, incarnation] = VoteRecord(disk)
        if told.disk != disk:
            self._violated(f"replica {machine} votes again, and its disk has forgotten what it voted before")
        return told

    def accepts(self, machine: int, told: VoteRecord, accepted: Accepted, mark: Slot) -> None:
        """A replica that knows slots up to `mark` as chosen says that it accepted a slot: it had promised no more."""
        if accepted.slot <= mark:
            return  # it says again what it knows to be chosen
        if accepted.ballot < told.promised:
            self._violated(f"replica {machine} accepts {accepted.ballot}, and has promised {told.promised}")
        if accepted.ballot > told.accepted.get(accepted.slot, BALLOT_ZERO):
            told.accepted[accepted.slot] = accepted.ballot

    def promises(self, machine: int, told: VoteRecord, promise: Promise) -> None:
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

    # -- state, leaders and sessions -----------------------------------------------------------------------

    def begins(self, machine: int, slot: Slot) -> None:
        """A replica holds the state at a slot: it has started, or taken over a snapshot."""
        self._applied[machine] = slot

    def applies(self, machine: int, slot: Slot, batch: bytes, before: Tree) -> None:
        """A replica is about to apply a value.

        One value per slot, on whatever replica, in whatever life; none left out; and the same state below it.
        """
        if slot != self._applied[machine] + 1:
            self._violated(f"replica {machine} applies slot {slot} after slot {self._applied[machine]}")
        self._applied[machine] = slot
        known = self.chosen(slot, batch)
        if known != batch:
            self._violated(f"slot {slot} has one value on replica {machine} and another elsewhere")
        if slot % DIGEST_EVERY == 0 and (slot % DIGEST_EVERY**2 == 0 or len(before.nodes) < LARGE):
            self.holds(machine, slot - 1, before)

    def proposes(self, batch: bytes, at: Micros) -> None:
        """A leader has read its clock for a batch at this time."""
        self._proposed_at.setdefault(batch, at)

    def time_passed(self, slot: Slot, cell_time: Micros) -> None:
        """A slot has brought the state to this cell time: it never runs ahead of real time, or sessions would end early."""
        at = self._proposed_at.get(self.values.get(slot, b""))
        before, before_at = self._cell_time or (-1, 0)
        if at is None or cell_time <= before:
            return
        if (
            self._cell_time is not None
            and cell_time - before > (at - before_at) * (DRIFT_MAX + 1) // DRIFT_MAX + ROUNDING
        ):
            self._violated(
                f"slot {slot} moves cell time by {cell_time - before} microseconds, and {at - before_at} have passed"
            )
        self._cell_time = (cell_time, at)

    def holds(self, machine: int, slot: Slot, tree: Tree) -> None:
        """A replica's state at a slot: equal at equal slots."""
        state = tree.compute_digest()
        other, known = self._states.setdefault(slot, (machine, state))
        if known != state:
            self._violated(f"after slot {slot} the states of replicas {machine} and {other} differ")

    def leads(self, machine: int, ballot: Ballot) -> None:
        """One leader per ballot."""
        if self._leaders.setdefault(ballot, machine) != machine:
            self._violated(f"replicas {self._leaders[ballot]} and {machine} both lead with ballot {ballot}")

    def session_served(self, client: int, session: int) -> None:
        """A replica serves a session: it belongs to one client, and an ended one is never served again."""
        if self._sessions.setdefault(session, client) != client:
            self._violated(f"session {session:x} was given to clients {self._sessions[session]} and {client}")
        if session in self._ended:
            self._violated(f"session {session:x} of client {client} is served after its end")

    def session_ended(self, client: int, session: int, *, early: int) -> None:
        """A client was told that its session is over, `early` microseconds before its lease was."""
        self._ended[session] = None
        if early > 0:
            self._violated(f"session {session:x} of client {client} ended {early} microseconds before its lease")
