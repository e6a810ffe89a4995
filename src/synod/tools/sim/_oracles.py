"""What must hold at every step, looked at from outside the replicas.

Each method is told one thing that a replica or a client did, and speaks through `violated` when it contradicts
anything that was told before. The judges of whole histories are in `_checkers` and `_linear`. Nothing here asks a
replica what it believes: what two of them say is compared.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from synod.base import MILLISECOND, Ballot, Micros, Slot
from synod.core.tree import Tree

from ._votes import VoteOracles

DIGEST_EVERY: Final = 8
"""Number of slots between two hashes of the whole state. They take a twelfth of the simulator's time."""

LARGE: Final = 100
"""Number of znodes from which on only every `DIGEST_EVERY`th of these slots is hashed, since each hash takes longer."""

ROUNDING: Final[Micros] = 2 * MILLISECOND
"""By how much cell time may seem to run ahead, since it is logged in milliseconds."""

DRIFT_MAX: Final = 500
"""Two clocks differ by at most one part in this many: twice the largest drift of a plan."""


class Oracles(VoteOracles):
    """The memory of one world's judges; what replicas tell each other is judged in `_votes`.

    Args:
        violated: is called with a sentence; it raises.
    """

    def __init__(self, violated: Callable[[str], None]) -> None:
        super().__init__(violated)
        self._applied: dict[int, Slot] = {}
        self._leaders: dict[Ballot, int] = {}
        self._states: dict[Slot, tuple[int, int]] = {}
        self._sessions: dict[int, int] = {}
        self._ended: dict[int, None] = {}
        self._proposed_at: dict[bytes, Micros] = {}
        self._cell_time: tuple[Micros, Micros] | None = None  # the latest one in the log, and when it was proposed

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
        state = tree.digest_anew()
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
