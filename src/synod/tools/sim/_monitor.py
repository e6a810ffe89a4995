"""Checks every run against the specification, `spec/disks.pml`. Change both together.

The monitor keeps the state of the model: the origin, the promise and the votes of each disk. It learns them from what becomes
durable, and computes by itself which values are chosen. So it notices a wrong step of a replica even if no harm follows:

    the replica                 the specification allows it only if
    --------------------------  ---------------------------------------------------------------------------------------
    shows an origin             its disk has never shown another one (rule 2)
    writes the first slot       the slot names a disk in every first seat, and each has taken this origin (rule 3);
                                and no other cell was created
    proposes a value            a quorum of named disks has promised the ballot, and their highest earlier vote, if
                                there is one, is for this value
    makes a vote durable        no other value is chosen in that slot
    treats a slot as chosen     a quorum of named disks has accepted that value at one ballot (rule 1)

The monitor never forgets a vote. A disk whose record is corrupted, or replaced by a snapshot, has still cast that vote.

It covers one more case that the model leaves out: in a restored cell, the creation is the slot after those of the backup.
"""

from collections import Counter
from collections.abc import Callable, Iterable

from synod.base import BALLOT_ZERO, Ballot, Configuration, Entry, ReplicaId, Slot, is_change
from synod.core.replica import BLANK

Disk = int
"""The number of a disk."""


class Monitor:
    """The state of the specification in one run.

    Args:
        first: the cell's first configuration.
        violated: called with a description of a violation; it must raise.
    """

    def __init__(self, first: Configuration, violated: Callable[[str], None]) -> None:
        self._first = first
        self._violated = violated
        self.first_slot: Slot = first.begins_at + 1
        """The slot of the creation. In a restored cell, it follows the slots of the backup."""
        self.mark: Slot = first.begins_at
        """All slots up to this one are chosen."""
        self._chosen: dict[Slot, bytes] = {}
        self._members_after = {first.begins_at: first}
        self._origins: dict[Disk, int] = {}
        self._promised: dict[Disk, Ballot] = {}
        self._votes: dict[Slot, dict[Disk, dict[Ballot, bytes]]] = {}
        self._proposals: set[Entry] = set()

    @property
    def has_begun(self) -> bool:
        """Whether a quorum has chosen a slot after the first one. Clients are served only after that."""
        return self.mark > self.first_slot

    @property
    def has_origins(self) -> bool:
        """Whether any disk has taken an origin."""
        return bool(self._origins)

    # -- what becomes durable --------------------------------------------------------------------------------

    def shows_origin(self, disk: Disk, origin: int) -> None:
        """Check the origin that a replica tells its peers."""
        known = self._origins.get(disk, BLANK)
        if origin != known:
            if known != BLANK:
                self._violated(f"disk {disk:x} had the origin {known:x}, and now has the origin {origin:x}")
            self._origins[disk] = origin

    def durable(self, disk: Disk, promised: Ballot, entries: Iterable[Entry]) -> None:
        """Record a promise and votes that are durable on a disk, and find the values that are chosen now."""
        if promised > self._promised.get(disk, BALLOT_ZERO):
            self._promised[disk] = promised
        for slot, ballot, value in entries:
            if ballot.round == 0:
                self._create(disk, value)
                continue
            self._votes.setdefault(slot, {}).setdefault(disk, {})[ballot] = value
            if self.first_slot <= slot <= self.mark and value != self._chosen[slot] and value in self._winners(slot):
                self._violated(f"two values are chosen in slot {slot}")
        while winners := self._winners(self.mark + 1):
            if len(winners) > 1:
                self._violated(f"two values are chosen in slot {self.mark + 1}")
            self._choose(winners.pop())

    def _create(self, disk: Disk, value: bytes) -> None:
        """Check the slot that creates a cell. The first disk to hold it is the creator's."""
        if self.mark >= self.first_slot:
            if value != self._chosen[self.first_slot]:
                self._violated(f"disk {disk:x} holds the first slot of a second cell")
            return
        named = self._first.after(value)
        for member in named.members:
            if member.role == "voter" and member.disk != disk and self._origins.get(member.disk) != disk:
                self._violated(f"the cell is created although no disk of replica {member.id} has taken its origin")
        self._choose(value)

    def _choose(self, value: bytes) -> None:
        before = self._members_after[self.mark]
        after = before.after(value) if is_change(value) else before
        self.mark += 1
        self._chosen[self.mark], self._members_after[self.mark] = value, after

    def _voters(self, slot: Slot) -> list[Disk]:
        """The disks that vote after a chosen slot: 0 for a seat without a named disk."""
        members = self._members_after[slot].members
        return [member.disk for member in members if member.role == "voter"]

    def _winners(self, slot: Slot) -> set[bytes]:
        """The values that a quorum of named disks has accepted at one ballot. The previous slot must be chosen."""
        votes = self._votes.get(slot)
        if votes is None:
            return set()
        voters = self._voters(slot - 1)
        counts = Counter(vote for disk in voters if disk in votes for vote in votes[disk].items())
        return {value for (_, value), count in counts.items() if 2 * count > len(voters)}

    # -- what replicas do ------------------------------------------------------------------------------------

    def writes(self, machine: ReplicaId, mark: Slot, entry: Entry) -> None:
        """Check an entry that a replica begins to write. The first replica to write an entry is its proposer.

        `mark` is the last slot that the replica knows to be chosen. The voters after that slot have elected it.
        """
        slot, ballot, value = entry
        if ballot.round == 0 or entry in self._proposals:
            return
        self._proposals.add(entry)
        voters, votes = self._voters(min(mark, slot - 1, self.mark)), self._votes.get(slot, {})
        reports = [
            max((vote for vote in votes.get(disk, {}).items() if vote[0] < ballot), default=(BALLOT_ZERO, value))
            for disk in voters
            if self._promised.get(disk, BALLOT_ZERO) >= ballot
        ]
        highest = max((at for at, accepted in reports if accepted == value), default=BALLOT_ZERO)
        if 2 * sum(at <= highest for at, _ in reports) <= len(voters):
            self._violated(
                f"no quorum of named disks lets replica {machine} propose its value for slot {slot} at {ballot}"
            )

    def treats_as_chosen(self, machine: ReplicaId, slot: Slot, value: bytes) -> None:
        """Check a value that a replica applies."""
        if self._chosen.get(slot) != value:
            self._violated(f"replica {machine} applies a value in slot {slot} that no quorum of named disks has chosen")
