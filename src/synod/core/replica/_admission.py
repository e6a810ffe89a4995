"""The rule for when a replica may vote after it starts: once its peers have checked its disk.

A wiped or rolled-back disk has lost votes. Its replica cannot detect that, but a peer that has seen more of the disk
can, and rejects the hello (`_peer_history`). So a replica first presents its disk to its peers:

    the disk            the replica votes once
    ------------------  ----------------------------------------------------------------------------------------------
    is empty            all initial voters have accepted each other's hellos, however long that takes, and no later
                        member has connected for a moment. If the cell has grown, later members do connect
    ... and is known    all initial voters have met, or an election timeout has passed. Known means that a founder has
                        accepted its hello, and that its log is intact and has no vote. A founder rejects unknown disks
    has data            every other voter has accepted its hello, or an election timeout has passed
    ... and is alone    a moment has passed without a connection from a later member
    ... and may lack a  it has learned that change and the new voters have accepted its hello, or later members have
    membership change   had time to connect
    of a non-voter      (it does not vote)

The rejection of an empty disk is persisted, and holds across restarts until the same peer accepts the disk. The fact
that the members have changed is persisted too. Otherwise the only initial voter of a cell that has grown could be wiped
and restarted while all others are down, and would lead an empty cell of its own.

The first two rows make a wiped disk safe in every case: every founder knows a vote that the disk has lost, and one of
the other replicas is a founder (`_founding`). They also mean that a new cell starts only when all its initial voters
have met. A disk with data waits for a limited time, because a cell must keep working while one of its voters is down.

Rejected: bootstrapping with a quorum of empty disks. Two wiped disks out of three would start an empty cell next to the
replica that has all the data.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from synod.base import MILLISECOND, Micros, ReplicaId

TICK_INTERVAL: Final = 100 * MILLISECOND
"""How often a waiting replica checks the time. A longer gap counts as at most two intervals, because the process was
paused and could not hear its peers. Otherwise, on a slow machine, the wait would end before a peer could respond."""


REFUSED_BEFORE: Final = "that replica remembers votes that this disk has lost, so this replica must be replaced"
"""The reason of a peer that has refused this disk before the last start."""


class Countdown:
    """A timer that starts at its first tick, when the peers are dialed, and excludes pauses of the process."""

    __slots__ = ("checked_at", "left")

    def __init__(self, left: Micros) -> None:
        self.left = left
        self.checked_at: Micros = -1

    def tick(self, now: Micros) -> None:
        """Let time pass."""
        if self.checked_at >= 0:
            self.left -= min(now - self.checked_at, 2 * TICK_INTERVAL)
        self.checked_at = now


class Admission:
    """Tracks which peers must still accept this replica's disk before the replica votes.

    Args:
        peers: the voters that must accept the disk. Empty if the replica does not vote or is the only voter.
        fresh: whether the disk is empty, in which case there is no time limit.
        timeout: the maximum wait for a disk with data, and the minimum wait for an empty disk.
        timeout_if_known: the maximum wait for an empty disk that a founder knows.
        may_be_called: wait for the whole timeout even though no peer is known. The disk may predate the cell's growth,
            in which case later members will connect.
        refused_by: the peers that rejected this empty disk before this start.
        members_changed: whether the members were known to have changed before this start.
    """

    __slots__ = (
        "_is_known",
        "_may_be_called",
        "_members_changed",
        "_refusals",
        "_timeout_if_known",
        "_wait",
        "_waits_for",
        "all_have_met",
        "fresh",
        "pending",
    )

    def __init__(
        self,
        peers: Iterable[ReplicaId],
        *,
        fresh: bool,
        timeout: Micros,
        timeout_if_known: Micros = 0,
        may_be_called: bool = False,
        refused_by: Iterable[ReplicaId] = (),
        members_changed: bool = False,
    ) -> None:
        self._waits_for = dict.fromkeys(peers)
        self._wait = Countdown(timeout)
        self._is_known = False
        self._timeout_if_known = timeout_if_known
        self._refusals = dict.fromkeys(refused_by, REFUSED_BEFORE)
        self._members_changed = members_changed
        self.all_have_met = not fresh
        """Whether all initial voters have met all others, as far as is known here."""
        self.fresh = fresh
        self._may_be_called = may_be_called
        self.pending = fresh or may_be_called or bool(self._waits_for)
        """Whether this replica may not vote yet."""

    @property
    def waits_for(self) -> tuple[ReplicaId, ...]:
        """The voters that have not accepted this replica's hello yet."""
        return tuple(self._waits_for)

    def disk_accepted(self, peer: ReplicaId) -> None:
        """A peer has accepted the hello of this replica, and so its disk."""
        self._waits_for.pop(peer, None)
        self._refusals.pop(peer, None)

    def refused(self, peer: ReplicaId, reason: str) -> bool:
        """A peer has seen more of this disk than there is. True if that is news."""
        new = self._refusals.get(peer) != reason
        self._refusals[peer] = reason
        return new

    def members_changed(self) -> bool:
        """The cell's members are others than when this empty disk was formatted. True when that is news.

        A vote that the disk has forgotten may have been for members that this replica does not know: it never votes.
        """
        new = not self._members_changed
        self._members_changed = True
        return new

    def is_known(self) -> None:
        """A founder has accepted the hello of this disk, which holds nothing."""
        if not self._is_known:
            self._is_known = True
            self._wait.left = self._timeout_if_known

    def tick(self, now: Micros) -> None:
        """Let time pass."""
        self._wait.tick(now)

    def ended(self) -> bool:
        """Whether the replica may vote from now on, as of the last tick."""
        if self.fresh and self._refusals:
            return False  # although a founder accepts the disk, another peer may know a vote that it has lost
        if self._may_be_called and self._wait.left > 0:
            return False
        unknown = self.fresh and not self._is_known
        if self._waits_for and (unknown or self._wait.left > 0):
            return False
        if unknown and (self._members_changed or self._wait.left > 0 or not self.all_have_met):
            return False
        if self.fresh and not self.all_have_met and self._wait.left > 0:
            return False  # a single acceptance may come from a wiped disk, which has forgotten a membership change
        self._waits_for.clear()
        self.fresh = self.pending = False
        return True

    def next_deadline(self) -> Micros | None:
        """When `ended` may change by itself."""
        stays = (
            self.fresh and not self._is_known and (self._waits_for or self._members_changed or not self.all_have_met)
        )
        return (
            self._wait.checked_at + (min(TICK_INTERVAL, self._wait.left) if self._wait.left > 0 else TICK_INTERVAL)
            if self.pending and not stays
            else None
        )

    def why(self, strangers: Sequence[ReplicaId] = ()) -> str:
        """What a fresh disk waits for, as a sentence; `strangers` have not met all others, or not said so."""
        if self._refusals:
            return "; ".join(
                f"replica {peer} rejected this replica: {reason}" for peer, reason in self._refusals.items()
            )
        if self._members_changed:
            return "the membership has changed since it was formatted, so this replica must be replaced"
        if not self._waits_for and strangers:
            return f"waiting for {listed(strangers)} to be up and connected to all other replicas"
        if not self._waits_for:
            return "waiting briefly in case a member of an existing cell connects"
        return f"waiting to be accepted by {listed(self._waits_for)}"


def listed(replicas: Iterable[ReplicaId]) -> str:
    """`replica 2` or `replicas 2 and 3`."""
    ids = [str(id_) for id_ in replicas]
    if len(ids) == 1:
        return f"replica {ids[0]}"
    return f"replicas {', '.join(ids[:-1])} and {ids[-1]}"
