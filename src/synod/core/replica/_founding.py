"""Bootstrapping a cell: every initial voter learns the disks of all the others before any of them votes.

    an initial voter         when
    -----------------------  -------------------------------------------------------------------------------------
    has met all others       each of them has accepted its hello, and so knows its disk
    is a *founder*           it has met all others, they are all connected and have reported the same, and it
                             knows the disks with which they reported it
    announces that it is     its disk records that it is a founder, and holds a vote
    stops being a founder    it meets a different disk of a peer before its own first vote

No replica votes before there is a founder, and a replica that has voted rejects any other disk in place of a disk that
it knows. An announced founder therefore knows every disk that has ever voted, even if links were down and replicas
restarted in between. So an empty disk may vote once such a founder accepts it.

A founder that has not voted accepts a different disk, because an operator may reformat a replica before the cell
starts. The founder persists the new disk first. Otherwise, after a restart, it would reject a disk that had voted with
its consent. It then waits like an empty disk until all initial voters have met the new disk. A replica that has voted
rejects the new disk.

Having met all others is not enough. Suppose that 1 has met everyone and starts the cell with 2, that 4 has never met 5
and learns from 1 that the cell has started, and that 5 votes and then loses its disk. Replica 4 would accept the wiped
disk, because it knows no other.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from synod.base import ReplicaId

from ._peer_history import PeerHistory

MET_ALL: Final = 1
FOUNDER: Final = 2
UNKNOWN: Final = -1
"""Flags of a replica whose version does not know this rule: it counts as one that has met all others. A replica that
has a vote believes that only of a disk with a promise, or it would become the founder that admits a wiped disk."""


def vouches(flags: int) -> bool:
    """Whether a replica that says this of itself knows every disk that has ever voted."""
    return flags != UNKNOWN and flags & FOUNDER != 0


class Founding:
    """Tracks which initial voters have met each other. Used by an initial voter that still has its first disk.

    Args:
        others: the other initial voters.
        disks: the known disks of the peers, and whether this replica is a founder.
        has_voted: whether this replica's disk holds a vote.
    """

    __slots__ = ("_disks", "_met_all", "_says", "accepters", "others", "told", "vouches")

    def __init__(self, others: Iterable[ReplicaId], disks: PeerHistory, *, has_voted: bool) -> None:
        self.others = tuple(others)
        self._disks = disks
        self.accepters: dict[ReplicaId, None] = {}
        """The initial voters that have accepted the hello of this process."""
        self._met_all: dict[ReplicaId, int] = {}  # the disk of which a peer has said it
        self._says: dict[ReplicaId, int] = {}  # on the main connection
        self.told = 0
        """The value of `flags` that the connected peers were sent last."""
        self.vouches = disks.is_founder and has_voted
        """Whether this replica's disk holds a vote, and says that it is a founder. That never ends."""

    @property
    def flags(self) -> int:
        """What this replica says of itself."""
        met = self._disks.is_founder or all(other in self.accepters for other in self.others)
        return met * MET_ALL | self.vouches * FOUNDER

    def is_complete(self, connected: Container[ReplicaId]) -> bool:
        """Whether this replica is a founder, or may be one from now on."""
        return self._disks.is_founder or not self.lacks(connected)

    def lacks(self, connected: Container[ReplicaId]) -> tuple[ReplicaId, ...]:
        """The initial voters that this replica still has to meet, or that are not connected.

        All must be connected: one that has gone may be about to be formatted again, and would be refused permanently.
        """
        missing = self.missing
        return tuple(other for other in self.others if other in missing or other not in connected)

    @property
    def missing(self) -> tuple[ReplicaId, ...]:
        """The initial voters that have not accepted this disk, or not met all others, as far as is known."""
        return tuple(
            other
            for other in self.others
            if other not in self.accepters
            or other not in self._met_all
            or self._disks.disk_of(other) is None
            or self._met_all[other] not in (0, self._disks.disk_of(other))
        )

    def accepted_by(self, peer: ReplicaId) -> None:
        """A peer has accepted the hello of this process."""
        self.accepters[peer] = None

    def says(self, peer: ReplicaId, disk: int, flags: int) -> None:
        """A peer says this of itself, with this disk."""
        self._says[peer] = flags
        if flags & MET_ALL:
            self._met_all[peer] = disk

    def is_founder(self, peer: ReplicaId) -> bool:
        """Whether a peer has said so last."""
        return vouches(self._says.get(peer, 0))
