"""How a new cell begins: each of its first voters knows the disks of all others before any of them votes.

    a first voter          when
    ---------------------  -----------------------------------------------------------------------------------------
    has met all others     each of them has accepted its hello, and so knows its disk
    is a founder           it has met all others, all are connected and have said the same of themselves, and it knows the
                           disks of which they said it
    says that it is one    its disk has that, and a vote
    is none any more       it meets another disk of a peer before its own first vote

No replica votes before there is a founder, and a replica that has voted refuses any other disk in the place of one that
it knows. So a replica that says that it is a founder knows every disk that has ever voted, even if links were down and
replicas restarted in between. An empty disk may therefore vote when such a replica accepts it.

A founder without a vote accepts another disk, because an operator may format a replica again before the cell begins.
It writes the new disk down first: after a restart it would else refuse a disk that has voted with its consent. Then it
waits like an empty disk, until all first voters have met the new one. A replica that has voted refuses it.

It is not enough that a replica has met all others. Assume that 1 has met all and begins with 2, that 4 has never met 5
and hears from 1 that the cell has begun, and that 5 votes and loses its disk. Then 4 would accept the emptied disk, as
it knows no other.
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
has a vote believes that only of a disk with a promise, or it would become the founder that admits an emptied disk."""


def vouches(flags: int) -> bool:
    """Whether a replica that says this of itself knows every disk that has ever voted."""
    return flags != UNKNOWN and flags & FOUNDER != 0


class Founding:
    """Track which first voters have met each other, for a first voter that still has its first disk.

    Args:
        others: the other first voters.
        disks: the known disks of the peers, and whether this replica is a founder.
        has_voted: whether this replica's disk holds a vote.
    """

    __slots__ = ("_disks", "_met_all", "_says", "accepters", "others", "told", "vouches")

    def __init__(self, others: Iterable[ReplicaId], disks: PeerHistory, *, has_voted: bool) -> None:
        self.others = tuple(others)
        self._disks = disks
        self.accepters: dict[ReplicaId, None] = {}
        """The first voters that have accepted the hello of this process."""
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
        """The first voters that this replica still has to meet, or that are not connected.

        All must be connected: one that has gone may be about to be formatted again, and would be refused permanently.
        """
        missing = self.missing
        return tuple(other for other in self.others if other in missing or other not in connected)

    @property
    def missing(self) -> tuple[ReplicaId, ...]:
        """The first voters that have not accepted this disk, or not met all others, as far as is known."""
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
