"""Asks the voters for their clocks, from which `_time_vote` chooses the agreed time.

Every replica asks every voter, so a new leader needs no handover. The core never sees these messages, and nothing is stored.

    message    after the byte `CLOCK`
    ---------  ------------------------------------------------------------------------------------------
    question   8 bytes: the time on the asker's boot clock, in milliseconds
    response   the question's 8 bytes; 8 bytes for the wall clock; 8 bytes for the agreed time, or 0

A time is kept as its *offset* from this machine's boot clock, which nobody can set. So it advances between two responses.
"""

import struct
from typing import Final, NamedTuple

from synod.base import RemoteProtocolError
from synod.base._internal import CLOCKS_APART_MS
from synod.runtime.platform import boot_time_ns

from ._time_vote import agree
lazy from ._host import Host

CLOCK: Final = b"\xfd"
"""First byte of both messages. No other message begins with this byte."""

SITE_ASKS_EVERY_MS: Final = 60_000
"""An edge site's link may be metered. Other replicas ask every second."""

_QUESTION: Final = struct.Struct(">cq")
_RESPONSE: Final = struct.Struct(">cqqq")


class _Offsets(NamedTuple):
    """The wall clock of one replica, and the agreed time as that replica knows it."""

    wall_ms: int
    agreed_ms: int | None


class AgreedTime:
    """Keeps the agreed time of one replica, and responds to the questions of the others."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._heard: dict[int, _Offsets] = {}  # by the ID of a peer
        self._offset_ms: int | None = None
        self._written_ms = host.replica.written_ms
        self._site_asks_at_ms = 0

    def now_ms(self) -> int:
        """Return the agreed time in milliseconds since 1970, or 0 if there is none."""
        return 0 if self._offset_ms is None else self._offset_ms + _boot_ms()

    def ask_voters(self) -> None:
        """Ask every voter. Call this once a second."""
        if self._host.site_ages.is_site:
            if _boot_ms() < self._site_asks_at_ms:
                return
            self._site_asks_at_ms = _boot_ms() + SITE_ASKS_EVERY_MS
        voters = self._host.replica.configuration.voters
        if len(voters) == 1:  # the cell may have shrunk
            self._offset_ms = None
            return
        for voter in voters:
            self.ask(voter)

    def ask(self, peer: int) -> None:
        """Ask one peer. On a new connection this goes first, so the response precedes every session and write."""
        # Replicas in one process have one clock, which must not overrule what their process hears from a real cell.
        if not self._host.config.moved_peers:
            self._send(peer, _QUESTION.pack(CLOCK, _boot_ms()))

    def take(self, peer: int, message: bytes) -> None:
        """Handle a question or a response.

        Raises:
            RemoteProtocolError: the message is too short.
        """
        if len(message) == _QUESTION.size:
            self._send(peer, _RESPONSE.pack(*_QUESTION.unpack(message), self._host.now_ms(), self.now_ms()))
            return
        if len(message) < _RESPONSE.size:
            raise RemoteProtocolError("a peer sent a malformed message about its clock")
        _, asked_at_ms, wall_ms, agreed_ms = _RESPONSE.unpack_from(message)
        # The peer read its clock at some moment since the question. Assume the moment at which its time fits ours best,
        # so that a slow response does not look like a wrong clock.
        boot_ms = _boot_ms()
        expected_ms = self._host.now_ms() - boot_ms if self._offset_ms is None else self._offset_ms
        read_at_ms = min(max((agreed_ms or wall_ms) - expected_ms, asked_at_ms), boot_ms)
        self._heard[peer] = _Offsets(wall_ms - read_at_ms, agreed_ms - read_at_ms if agreed_ms else None)
        self._vote(boot_ms)

    def forget(self, peer: int) -> None:
        """Drop the clock of a peer whose connection has closed."""
        self._heard.pop(peer, None)

    def _send(self, peer: int, message: bytes) -> None:
        connection = self._host.connection(peer, bulk=False)
        if connection is not None:
            connection.send(message)
            connection.flush()

    def _vote(self, boot_ms: int) -> None:
        replica, before_ms = self._host.replica, self._offset_ms
        voters = replica.configuration.voters
        heard = {peer: offsets for peer, offsets in self._heard.items() if peer in voters}
        heard[replica.id] = _Offsets(self._host.now_ms() - boot_ms, before_ms)
        clocks = [boot_ms + offsets.wall_ms for peer, offsets in heard.items() if peer in voters]
        # The latest one counts, because the boot clock of a virtual machine stands still while that machine is paused.
        known = [boot_ms + offsets.agreed_ms for offsets in heard.values() if offsets.agreed_ms is not None]
        agreed_ms = agree(clocks, voters=len(voters), known_ms=max(known, default=None), written_ms=self._written_ms)
        self._offset_ms = None if agreed_ms is None else agreed_ms - boot_ms
        if abs((self._offset_ms or 0) - (before_ms or 0)) > CLOCKS_APART_MS:
            self._host.tick_soon()


def _boot_ms() -> int:
    return boot_time_ns() // 1_000_000
