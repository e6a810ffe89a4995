"""Keeps the clients of a cell away from a smaller, empty cell that has begun at one of its addresses.

A client opens a new session when a replica says that its session has expired. A second cell would say that of every
session, and would then accept writes that the first cell never sees. So a session's password begins with a *mark* of the
cell. Every ZooKeeper client sends the password when it reconnects, so the protocol needs no new field.

    the mark of a connecting client has        this replica
    -----------------------------------------  -----------------------------------------------------------------------
    no or another cell id                      serves: the password has no mark, as from ZooKeeper, or an unrelated cell made it
    this cell's origin                         serves
    anything, and this cell is from a backup   serves: an operator has replaced the client's cell
    at most as many seats as this cell         serves: the same machines began again, or the client's cell is the smaller
    more seats than this cell                  closes the connection, so the client keeps its session and tries the others

A *seat* is a member that votes or will vote. A password never changes, so it has the seats from when its session began.
"""

import hashlib
from typing import Final

from ._messages import BLANK
from ._origin import Origin
from ._peers import Peers

OF_LARGER_CELL: Final = "the client comes from a larger cell with the same id"
"""The reason for closing such a connection."""

_ID_BYTES: Final = 4
"""A random password passes for a mark of this cell once in 4 billion sessions."""
_ORIGIN_BYTES: Final = 2
"""Two cells look like one once in 65,536 times. Each further byte would be taken from the password's 9 random bytes."""
_SEATS_AT: Final = _ID_BYTES + _ORIGIN_BYTES


class CellMark:
    """Writes the mark of a replica's cell into passwords, and reads the marks of clients."""

    def __init__(self, peers: Peers, origin: Origin) -> None:
        self._peers = peers
        self._origin = origin
        self._id = hashlib.blake2b(peers.first.cell_id.encode(), digest_size=_ID_BYTES).digest()

    def marked(self, password: bytes) -> bytes:
        """Return the password with the mark in place of its first bytes. A blank disk has no cell to mark."""
        if self._origin.taken == BLANK:
            return password
        return self._id + self._origin_bytes() + bytes([self._seats()]) + password[_SEATS_AT + 1 :]

    def is_of_larger_cell(self, password: bytes) -> bool:
        """Whether the last row of the table applies."""
        return (
            len(password) > _SEATS_AT
            and password[:_ID_BYTES] == self._id
            and password[_ID_BYTES:_SEATS_AT] != self._origin_bytes()
            and self._peers.first.restored_from is None
            and password[_SEATS_AT] > self._seats()
        )

    def _origin_bytes(self) -> bytes:
        return self._origin.taken.to_bytes(8, "big")[-_ORIGIN_BYTES:]

    def _seats(self) -> int:
        return len([member for member in self._peers.configuration.members if member.role != "observer"])
