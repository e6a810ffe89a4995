"""Usually detects an older copy of a disk, by remembering the most that each peer's disk has reported.

An older copy has the number that the log names, but may lack a promise or an accepted value. No rule can exclude it, so
restoring one voids the guarantees. This check is only a tripwire: every replica keeps a high-water mark for each peer,
persists the marks with its next log write, and rejects a hello below the mark. A copy that gets past it is no bug.

A hello describes the disk at the time it was sent, and there are two connections to each peer. Every message that
reveals disk contents travels on the main connection, after that connection's hello. So the main hello reports at least
as much as earlier messages, unless the disk was rolled back. The hello of the bulk connection may arrive after newer
messages, and proves nothing.

The marks share their record in the log with this disk's origin, and with an observer's staleness.
"""

import re
import struct
from typing import Final

from synod.base import BALLOT_ZERO, Ballot, RemoteProtocolError, ReplicaId, Slot

from ._messages import BLANK, VETERANS, Hello

_ROW: Final = struct.Struct(">BIQBQ")
"""A peer's id, its incarnation, the round and replica of its ballot, and its slot. A row with the id `_OTHER` holds
something else: a peer, a number, one of the kinds below, and a slot. Rows of other kinds are skipped."""
_OTHER: Final = 0
_DISK: Final = 0
"""The number of the peer's disk."""
_REFUSED: Final = 1
"""This empty disk stands in the place of another one. So the cell exists, and is one of veterans. This kind is only read."""
_CURRENT: Final = 2
"""The state at the slot holds all writes before a moment of the wall clock, in milliseconds."""
_ORIGIN: Final = 3
"""The origin of this disk."""
_NO_PEER: Final = 0xFFFF_FFFF

_HAD_SHOWN: Final = re.compile(r"and had shown ([0-9]{1,20})\.([0-9]{1,3}) and ([0-9]{1,20})\)")
"""The part of a refusal that says what the peer remembers. These words belong to the peer protocol: every version sends them."""


class RolledBackDisk(RemoteProtocolError):
    """A peer's disk reports less than it did before. The host rejects the peer and tells it why."""


class WrongDisk(RolledBackDisk):
    """The log names another disk for a peer. The host tells the peer in the same way."""


class Overtaken(RemoteProtocolError):
    """A peer sent hellos on two connections, and the earlier one arrived last. The host closes that connection silently."""


class Departed(RemoteProtocolError):
    """A peer was removed or replaced, and may not know it. The host rejects the peer and tells it why."""


class HighWaterMark:
    """The highest ballot and slot that the current incarnation of a peer has reported, and its disk."""

    __slots__ = ("ballot", "disk", "incarnation", "slot")

    def __init__(self, incarnation: int, ballot: Ballot = BALLOT_ZERO, slot: Slot = 0) -> None:
        self.incarnation = incarnation
        self.disk = 0  # until it has shown a vote
        self.ballot = ballot
        self.slot = slot


class PeerHistory:
    """The persistent high-water marks of all peers."""

    __slots__ = ("_encoded", "_seen", "changed", "current", "origin")

    def __init__(self, remembered: bytes = b"") -> None:
        self._seen: dict[ReplicaId, HighWaterMark] = {}
        self._encoded: bytes | None = None
        self.changed = False
        self.origin = BLANK
        """The origin that this disk has taken from a peer: see `_origin`."""
        self.current: tuple[int, Slot] | None = None
        """A moment of the wall clock in milliseconds, and a slot whose state holds all writes before that."""
        for at in range(0, len(remembered) - _ROW.size + 1, _ROW.size):
            id_, peer, number, kind, slot = _ROW.unpack_from(remembered, at)
            if id_ != _OTHER:
                self._seen[id_] = HighWaterMark(peer, Ballot(number, kind), slot)
            elif kind == _CURRENT:
                self.current = number, slot
            elif kind == _ORIGIN:
                self.origin = number
            elif kind == _REFUSED:
                self.origin = VETERANS
            elif kind == _DISK and peer in self._seen:  # the row of the peer itself comes first
                self._seen[peer].disk = number

    def encode(self) -> bytes:
        """For the next sync group. At a follower nothing changes from one to the next."""
        encoded = self._encoded
        if encoded is None or self.changed:
            parts = []
            for peer in sorted(self._seen):
                shown = self._seen[peer]
                round_, replica = shown.ballot
                parts.append(_ROW.pack(peer, shown.incarnation, round_, replica, shown.slot))
                if shown.disk:
                    parts.append(_ROW.pack(_OTHER, peer, shown.disk, _DISK, 0))
            if self.current is not None:
                parts.append(_ROW.pack(_OTHER, _NO_PEER, self.current[0], _CURRENT, self.current[1]))
            if self.origin != BLANK:
                parts.append(_ROW.pack(_OTHER, _NO_PEER, self.origin, _ORIGIN, 0))
            encoded = self._encoded = b"".join(parts)
        self.changed = False
        return encoded

    def set_origin(self, origin: int) -> None:
        """Put this disk's origin into every later log write."""
        self.origin = origin
        self.changed = True

    def was_current(self, record: tuple[int, Slot]) -> None:
        """The state at a slot holds all writes before a moment: see `current`."""
        self.current = record
        self.changed = True

    def observe(self, hello: Hello, promised: Ballot, slot: Slot) -> None:
        """Record that the disk in this hello holds a ballot and a slot, unless the mark is that of another disk by now."""
        if promised == BALLOT_ZERO:
            return  # the disk has no vote, even if it holds a backup: it may still be formatted again
        shown = self._seen.get(hello.id)
        if shown is None or shown.incarnation != hello.incarnation or (shown.disk and shown.disk != hello.disk):
            return
        if slot > shown.slot or promised > shown.ballot or shown.disk != hello.disk:
            shown.ballot = max(shown.ballot, promised)
            shown.slot = max(shown.slot, slot)
            shown.disk = hello.disk
            self.changed = True

    def raised(self, ballot: Ballot) -> None:
        """A ballot is in this replica's log, so the peer that raised it had promised it durably.

        A log without data about peers says nothing else of leaders. It does not say which incarnation raised the ballot,
        and a later one has another disk.
        """
        shown = self._seen.setdefault(ballot.replica, HighWaterMark(1))
        if shown.incarnation == 1 and ballot > shown.ballot:
            shown.ballot = ballot
            self.changed = True

    def refusal(self, hello: Hello, boot: int = 0, *, main: bool = True, is_named: bool = False) -> str | None:
        """Return why a peer must be refused, or None after recording what its hello shows.

        Args:
            hello: of the peer.
            boot: the latest start of the peer whose requests are applied here. Later starts count higher, and a replica
                sends no request before its first promise is durable.
            main: whether the hello came on the main connection: only that one says what its sender's disk holds now.
            is_named: whether the log names the disk in the hello. A mark of another disk is then forgotten.

        Raises:
            RolledBackDisk: the disk was certainly rolled back. Or the hello is a late one of a process that has ended,
                and does no harm.
        """
        shown = self._seen.get(hello.id)
        if shown is not None and hello.incarnation < shown.incarnation:
            return (
                f"replica {hello.id} connected as incarnation {hello.incarnation}, but incarnation "
                f"{shown.incarnation} was admitted"
            )
        if not main:
            return None
        is_other = shown is not None and shown.disk not in (0, hello.disk)
        # A stored history can name a disk that has never voted, which may be a wiped one.
        is_true = is_named or (shown is not None and shown.ballot == BALLOT_ZERO < hello.promised)
        if shown is None or hello.incarnation > shown.incarnation or (is_other and is_true):
            shown = self._seen[hello.id] = HighWaterMark(hello.incarnation)
            self.changed = True
        elif is_other:
            # Not final: the log may name this disk in a slot that this replica has yet to learn.
            return (
                f"replica {hello.id} has another disk than it had. If its disk was wiped or replaced, add it back "
                f"with `synod member replace {hello.id}`, unless the cell uses --join"
            )
        if hello.promised < shown.ballot or hello.last_slot < shown.slot:
            raise RolledBackDisk(
                f"replica {hello.id} has forgotten what it had promised or accepted (it shows ballot {hello.promised} "
                f"and slot {hello.last_slot}, and had shown {shown.ballot} and {shown.slot}): its disk was wiped or "
                "rolled back, and it must not vote until it is re-admitted"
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
        self.observe(hello, hello.promised, hello.last_slot)
        return None


def is_outdated(reason: str, promised: Ballot, slot: Slot) -> bool:
    """Whether the peer that has refused a hello for this reason would accept one that shows this ballot and slot.

    A sound disk always holds what its peers remember, however late a hello arrives. Other reasons, such as the number of the
    disk, hold for all hellos of a process.
    """
    found = _HAD_SHOWN.search(reason)
    return found is not None and promised >= Ballot(int(found[1]), int(found[2])) and slot >= int(found[3])
