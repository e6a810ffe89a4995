"""Checks that a replica sends a vote only after it is durable on the replica's disk.

The checker sees every vote that a machine sends. Of the disk it knows only what was synced, or found at a start.
"""

import contextlib
from collections.abc import Iterable, Sequence
from typing import Final

from synod.base import BALLOT_ZERO, Ballot, Corruption, Entry, Slot
from synod.core.paxos import Accepted, Promise, Slots, decode, encode
from synod.core.replica import DiskWrite
from synod.core.storage import Store

lazy from ._machine import Machine

_SLOTS: Final = encode(Slots(1, 0, snapshot=False, entries=()))[0]
"""The first byte of the messages that teach what was chosen."""

_VOTES: Final = frozenset(
    encode(vote)[0] for vote in (Promise(Ballot(1, 1), 1, 0, 0, (), ()), Accepted(Ballot(1, 1), 1, 0, 0))
)
"""The first bytes of the messages that must not leave before what they say is durable."""

CHECKED: Final = _VOTES | {_SLOTS}
"""The first bytes of the messages that `check` inspects."""


class DurabilityChecker:
    """Tracks what one machine has made durable, and checks the machine's outgoing votes and chosen values."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.promised = BALLOT_ZERO
        """The highest ballot whose promise is durable."""
        self.accepted: dict[Slot, Ballot] = {}
        """The ballots of the entries that are durable."""
        self._left_under: Ballot | None = None  # the ballot promised here when it learned that it was removed

    def started(self, promised: Ballot, entries: Sequence[Entry]) -> None:
        """Note what a process finds on the disk when it starts."""
        self.promised = promised
        self.accepted = {entry.slot: entry.ballot for entry in entries}
        self._machine.world.made_durable(self._machine, promised, entries)

    def synced(self, writes: Iterable[DiskWrite]) -> None:
        """Note writes that are durable now."""
        for write in writes:
            self.promised = max(self.promised, write.promised)
            for entry in write.entries:
                self.accepted[entry.slot] = max(self.accepted.get(entry.slot, BALLOT_ZERO), entry.ballot)
            self._machine.world.made_durable(self._machine, write.promised, write.entries)

    def check(self, data: bytes) -> None:
        """Check a message that leaves for a peer.

        Raises:
            Violation: its content is not durable, or was not chosen, or this replica must not send it.
        """
        message = decode(data)
        if isinstance(message, Slots):
            for entry in message.entries:
                self._machine.world.oracles.teaches(self._machine.id, entry.slot, entry.value, "teaches a peer")
        elif isinstance(message, Promise):
            self.check_voter(message.ballot)
            if message.ballot > self.promised:
                self._violated(f"promised {message.ballot} before it was durable")
            self._check_memory(message)
        elif isinstance(message, Accepted):
            replica = self._machine.replica
            mark = replica.paxos.chosen_mark if replica is not None else 0
            if message.ballot > self.promised or (
                message.slot > mark and self.accepted.get(message.slot, BALLOT_ZERO) < message.ballot
            ):
                self._violated(f"accepted slot {message.slot} before it was durable")
            self._check_memory(message)

    def _violated(self, what: str) -> None:
        self._machine.world.violated(f"replica {self._machine.id} {what}")

    def check_history(self, store: Store, mark: Slot) -> None:
        """Check that what the log has as chosen was chosen: the replica tells it to its peers, and to itself."""
        machine = self._machine
        fail, machine.fs.fail = machine.fs.fail, None
        with contextlib.suppress(Corruption):
            for entry in store.read(store.log_start + 1, 1 << 30):
                if entry.slot > mark:
                    break
                machine.world.oracles.teaches(machine.id, entry.slot, entry.value, "has in its log as chosen")
        machine.fs.fail = fail

    def _check_memory(self, message: Promise | Accepted) -> None:
        """A vote agrees with all that this incarnation has told before, whatever happened to its disk."""
        machine, world = self._machine, self._machine.world
        if (machine.id, machine.incarnation) not in world.promoted or not world.may_be_named(machine):
            return  # a learner, an observer or an unnamed disk accepts, too, and counts for nothing
        told = world.oracles.votes(machine.id, machine.incarnation, machine.disk)
        if isinstance(message, Promise):
            world.oracles.promises(machine.id, told, message)
        elif machine.replica is not None:
            world.oracles.accepts(machine.id, told, message, machine.replica.paxos.chosen_mark)

    def check_voter(self, ballot: Ballot) -> None:
        """Check that a vote comes from a member, with the disk that was promoted.

        A promise that was made before the replica learned of its removal may leave after that.

        Raises:
            Violation: it does not.
        """
        machine, world = self._machine, self._machine.world
        if machine.replica is None or machine.replica.has_left:
            if self._left_under is None and machine.replica is not None:
                self._left_under = machine.replica.paxos.ballot
            if self._left_under is None or ballot > self._left_under:
                self._violated("votes although it was removed")
        if not world.may_be_named(machine):
            self._violated("votes with another disk than the one that the log names")
        # A replica that was replaced, and has not heard of it, votes among others that have not heard of it either.
        if (machine.id, machine.incarnation) not in world.promoted:
            self._violated("votes before it was promoted")
