"""Detects a wiped or rolled-back disk by remembering the most that each peer's disk has ever reported.

Such a disk may have lost a promise or an accepted value. If its replica voted, a chosen value could be lost. But its
hello reports less than some peer has already seen. So every replica keeps a high-water mark for each peer, persists the
marks with its next log write, and rejects a hello below the mark.

Each incarnation of a replica has one disk, identified by a random number from `format`. Peers remember that number too,
and reject a different disk. This is needed for leaders, which promise and accept without telling a peer. The initial
voters all meet before they vote (`_admission`), so any of them that has voted knows the disks of all the others.

The rejected replica also persists the rejection. It may restart while the peers that know better are down, and an empty
disk that was the only initial voter would then bootstrap a new cell.

A hello describes the disk at the time it was sent, and there are two connections to each peer. Every message that
reveals disk contents travels on the main connection, after that connection's hello. So the main hello reports at least
as much as earlier messages, unless the disk was rolled back. The hello of the bulk connection may arrive after newer
messages, and proves nothing.

Differs: the hello has no process id by which a late hello could be recognized. A restarted peer would not know what
that process had reported at first. And a virtual machine that is restored with its memory is the same process, although
its disk was rolled back.

Ref: Chandra et al. 2007 s5.1 (a replica with a lost disk must not take part as if nothing had happened).
"""

from __future__ import annotations

import re
import struct
from typing import Final

from synod.base import BALLOT_ZERO, Ballot, RemoteProtocolError, ReplicaId, Slot

from ._messages import Hello

_SEEN: Final = struct.Struct(">BIQBQ")
_DISK_OF: Final = 0
"""No replica has this id. A record with it holds the disk of a peer: the peer's id is in the field of the incarnation,
and the disk's number in that of the ballot's round. With the peer 0 it says that this replica is a founder (see
`_founding`), and the field of the slot has the number of disks that it knows. The first release reads all of them as
one peer that never calls, and keeps only the last. So a replica that has run that version no longer knows the disks,
and is no founder until it has met all others again."""
_REFUSES: Final = 1
"""In the ballot's replica of such a record: the peer refuses the disk of this replica. With the peer 0: this disk holds
nothing, and the members have changed since it was formatted."""
_CURRENT: Final = 2
"""In the ballot's replica of a record with the peer `_NO_PEER`: the state at this slot holds all writes before a moment
of the wall clock, whose milliseconds are in the ballot's round. Versions that do not know it skip it."""
_NO_PEER: Final = 0xFFFF_FFFF
_NO_FOUNDER: Final = 1 << 63
"""The slot of that last record. A version that does not know it takes it for a founder's number of disks, which it never
equals."""

_HAD_SHOWN: Final = re.compile(r"and had shown ([0-9]{1,20})\.([0-9]{1,3}) and ([0-9]{1,20})\)")
"""The part of a refusal that says what the peer remembers. These words belong to the peer protocol: every version sends them."""


class RolledBackDisk(RemoteProtocolError):
    """A peer's disk reports less than it did before. The host rejects the peer and tells it why."""


class CallAgain(RemoteProtocolError):
    """A hello cannot be evaluated yet. The host closes the connection silently, and the peer reconnects."""


class Overtaken(CallAgain):
    """A peer sent hellos on two connections, and the earlier hello arrived last."""


class Departed(RemoteProtocolError):
    """A peer was removed or replaced, and may not know it. The host rejects the peer and tells it why."""


class HighWaterMark:
    """The highest ballot and slot that the current incarnation of a peer has reported, and its disk."""

    __slots__ = ("ballot", "disk", "incarnation", "slot")

    def __init__(self, incarnation: int, ballot: Ballot, slot: Slot, disk: int = 0) -> None:
        self.incarnation = incarnation
        self.disk = disk  # 0 while it is not known
        self.ballot = ballot
        self.slot = slot


class PeerHistory:
    """The persistent high-water marks of all peers, and the peers' rejections of this replica's disk."""

    __slots__ = (
        "_encoded",
        "_seen",
        "changed",
        "current",
        "has_news",
        "is_founder",
        "members_changed",
        "refused_by",
        "replaced",
    )

    def __init__(self, remembered: bytes = b"") -> None:
        self._seen: dict[ReplicaId, HighWaterMark] = {}
        self._encoded: bytes | None = None
        self.changed = False
        self.has_news = False
        """Whether the disk of a peer was seen for the first time, which must be persisted soon."""
        self.refused_by: dict[ReplicaId, None] = {}
        """The peers that refuse this replica's own disk, which holds nothing."""
        self.replaced: dict[ReplicaId, int] = {}
        """The peers that were formatted again before this replica's first vote, until their new disks are persisted:
        the id of that write, or 0 before it is made."""
        self.members_changed = False
        """Whether this replica's own disk holds nothing, and the members have changed since it was formatted."""
        self.current: tuple[int, Slot] | None = None
        """A moment of the wall clock in milliseconds, and a slot whose state holds all writes before that."""
        disks, disks_of_founder = 0, -1
        for at in range(0, len(remembered) - _SEEN.size + 1, _SEEN.size):
            id_, incarnation, round_, replica, slot = _SEEN.unpack_from(remembered, at)
            if id_ != _DISK_OF:
                self._seen[id_] = HighWaterMark(incarnation, Ballot(round_, replica), slot)
            elif replica == _CURRENT:
                self.current = round_, slot
            elif replica == _REFUSES and incarnation:
                self.refused_by[incarnation] = None
            elif replica == _REFUSES:
                self.members_changed = True
            elif incarnation in self._seen:  # the record of the peer itself stands before that of its disk
                self._seen[incarnation].disk = round_
                disks += 1
            elif not incarnation:
                disks_of_founder = slot
        self.is_founder = disks == disks_of_founder

    def encode(self) -> bytes:
        """For the next sync group. At a follower nothing changes from one to the next."""
        encoded = self._encoded
        if encoded is None or self.changed:
            parts = []
            for peer in sorted(self._seen):
                shown = self._seen[peer]
                round_, replica = shown.ballot
                parts.append(_SEEN.pack(peer, shown.incarnation, round_, replica, shown.slot))
                if shown.disk:
                    parts.append(_SEEN.pack(_DISK_OF, peer, shown.disk, 0, 0))
            # The storage takes any record for the sign of a peer. A replica that is alone founds its cell again at a start.
            if self.is_founder and self._seen:
                disks = sum(1 for shown in self._seen.values() if shown.disk)
                parts.append(_SEEN.pack(_DISK_OF, 0, 1, 0, disks))
            parts += [_SEEN.pack(_DISK_OF, peer, self.disk_of(peer) or 0, _REFUSES, 0) for peer in self.refused_by]
            if self.members_changed:
                parts.append(_SEEN.pack(_DISK_OF, 0, 0, _REFUSES, _NO_FOUNDER))
            if self.current is not None:
                parts.append(_SEEN.pack(_DISK_OF, _NO_PEER, self.current[0], _CURRENT, self.current[1]))
            encoded = self._encoded = b"".join(parts)
        self.changed = self.has_news = False
        return encoded

    def founds(self) -> None:
        """This replica is a founder, unless it meets another disk of a peer before its own first vote."""
        self.is_founder = self.changed = self.has_news = True

    def refuses(self, peer: ReplicaId) -> None:
        """A peer refuses the disk of this replica, which holds nothing."""
        if peer not in self.refused_by:
            self.refused_by[peer] = None
            self.changed = self.has_news = True

    def was_current(self, record: tuple[int, Slot]) -> None:
        """The state at a slot holds all writes before a moment: see `current`."""
        self.current = record
        self.changed = True

    def misses_members(self) -> None:
        """The members have changed since the disk of this replica was formatted, and it holds nothing."""
        self.members_changed = self.changed = self.has_news = True

    def accepts(self, peer: ReplicaId) -> None:
        """A peer that refused the disk of this replica accepts it: the peer has another disk of its own by now."""
        if peer in self.refused_by:
            del self.refused_by[peer]
            self.changed = self.has_news = True

    def admitted(self) -> None:
        """This replica votes: what spoke against its disk no longer counts."""
        if self.refused_by or self.members_changed:
            self.refused_by.clear()
            self.members_changed = False
            self.changed = self.has_news = True

    def disk_of(self, peer: ReplicaId) -> int | None:
        """The number of a peer's disk; None when it has not shown any."""
        shown = self._seen.get(peer)
        return None if shown is None else shown.disk

    def is_about(self, hello: Hello) -> bool:
        """Whether the history of a peer is that of the incarnation and the disk in this hello."""
        shown = self._seen.get(hello.id)
        if shown is None:
            return True
        return shown.incarnation == hello.incarnation and (shown.disk == hello.disk or not (shown.disk and hello.disk))

    def has_other_disk(self, hello: Hello) -> bool:
        """Whether the history of a peer is that of the incarnation in this hello, but of another disk."""
        shown = self._seen.get(hello.id)
        return shown is not None and shown.incarnation == hello.incarnation and not self.is_about(hello)

    def observe(self, peer: ReplicaId, promised: Ballot, slot: Slot) -> None:
        """A peer's Promise or Accepted says that its disk holds this much."""
        shown = self._seen.get(peer)
        if shown is None:
            shown = HighWaterMark(1, BALLOT_ZERO, 0)
        if slot > shown.slot or promised > shown.ballot:
            shown.ballot = max(shown.ballot, promised)
            shown.slot = max(shown.slot, slot)
            self._seen[peer] = shown
            self.changed = True

    def raised(self, ballot: Ballot) -> None:
        """A ballot is in this replica's log, so the peer that raised it had promised it durably.

        The log of the first release says nothing else of leaders. It does not say which incarnation raised the ballot,
        and a later one has another disk.
        """
        shown = self._seen.get(ballot.replica)
        if shown is None or shown.incarnation == 1:
            self.observe(ballot.replica, ballot, 0)

    def is_outranked(self, hello: Hello) -> bool:
        """Whether the remembered disk of an initial voter may be a wiped one, and this hello shows the true one.

        Only a founder is sure which disk is the true one. Another replica, such as one that has run the first release,
        remembers the first that it meets. A wiped disk promises nothing, so a disk with a promise takes its place.
        """
        return not self.is_founder and self.shows_first_promise(hello)

    def shows_first_promise(self, hello: Hello) -> bool:
        """Whether this hello shows a promise, and the remembered disk of the peer has shown none."""
        shown = self._seen.get(hello.id)
        return shown is not None and shown.ballot == BALLOT_ZERO < hello.promised

    def meets_anew(self, hello: Hello) -> None:
        """Forget what another disk of this incarnation has shown."""
        shown = self._seen.get(hello.id)
        if shown is not None and shown.incarnation == hello.incarnation and shown.disk != hello.disk:
            self._seen[hello.id] = HighWaterMark(hello.incarnation, hello.promised, hello.last_slot, hello.disk)
            self.changed = self.has_news = True

    def refusal(
        self, hello: Hello, boot: int = 0, *, main: bool = True, begun: bool = True, may_be_emptied: bool = False
    ) -> str | None:
        """Why a peer's hello shows a wiped or rolled-back disk, or None.

        A higher incarnation has an empty history: it was re-admitted.

        Args:
            hello: of the peer.
            boot: the latest start of the peer whose requests are applied here. Later starts count higher, and a replica
                sends no request before its first promise is durable.
            main: whether the hello came on the main connection: only that one says what its sender's disk holds now.
            begun: whether this replica has promised or accepted anything. Before that, it accepts another disk, as the
                peer may have been formatted again before the cell began. It is then no founder: see `_founding`.
            may_be_emptied: whether the peer may have had another disk, of which this replica cannot know. The number of
                this one is then not remembered.

        Raises:
            RolledBackDisk: the disk was certainly rolled back. Or the hello is a late one of a process that has ended,
                and does no harm.
        """
        if not main:
            known = self._seen.get(hello.id)
            admitted = 0 if known is None else known.incarnation
            return _superseded(hello, admitted) if hello.incarnation < admitted else None
        shown = self._seen.setdefault(hello.id, HighWaterMark(hello.incarnation, BALLOT_ZERO, 0))
        ballot, slot = shown.ballot, shown.slot
        if hello.incarnation > shown.incarnation:
            self._seen[hello.id] = HighWaterMark(hello.incarnation, hello.promised, hello.last_slot, hello.disk)
            self.changed = True
            return None
        if hello.incarnation < shown.incarnation:
            return _superseded(hello, shown.incarnation)
        if hello.disk != shown.disk and hello.disk:
            if shown.disk and (begun or ballot > BALLOT_ZERO):
                raise RolledBackDisk(
                    f"replica {hello.id} has another disk than it had: it may have forgotten what it had promised or "
                    f"accepted, and it must not vote until it is re-admitted"
                )
            if shown.disk:
                self.is_founder = False
                self.replaced[hello.id] = 0
                shown.disk = hello.disk
                self.changed = self.has_news = True
        if hello.promised < ballot or hello.last_slot < slot:
            raise RolledBackDisk(
                f"replica {hello.id} has forgotten what it had promised or accepted (it shows ballot {hello.promised} "
                f"and slot {hello.last_slot}, and had shown {ballot} and {slot}): its disk was wiped or rolled back, "
                f"and it must not vote until it is re-admitted"
            )
        if hello.boot < boot or (hello.boot == boot and hello.promised == BALLOT_ZERO):
            reason = (
                f"replica {hello.id} has forgotten that it was there before (it counts {hello.boot} starts, and requests "
                f"of its start {boot} are applied): its disk was wiped or rolled back, and it must not vote until it "
                f"is re-admitted"
            )
            if hello.boot < boot:
                raise RolledBackDisk(reason)
            return reason
        if hello.disk and not shown.disk and not may_be_emptied:
            shown.disk = hello.disk  # only now: the number of a refused disk would keep the true one out
            self.changed = self.has_news = True
        if hello.promised > ballot or hello.last_slot > slot:
            shown.ballot, shown.slot = max(ballot, hello.promised), max(slot, hello.last_slot)
            self.changed = True
        return None


def is_outdated(reason: str, promised: Ballot, slot: Slot) -> bool:
    """Whether the peer that has refused a hello for this reason would accept one that shows this ballot and slot.

    A sound disk always holds what its peers remember, however late a hello arrives. Other reasons, such as the number of the
    disk, hold for all hellos of a process.
    """
    found = _HAD_SHOWN.search(reason)
    return found is not None and promised >= Ballot(int(found[1]), int(found[2])) and slot >= int(found[3])


def _superseded(hello: Hello, admitted: int) -> str:
    return f"replica {hello.id} connected as incarnation {hello.incarnation}, but incarnation {admitted} was admitted"
