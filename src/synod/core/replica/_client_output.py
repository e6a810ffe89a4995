"""What leaves a replica for its clients: answers and events in portions, and connections to close.

`ClientOutput` is the first of five classes that are cut by subject and make up `Front`, each based on the one before:
output, reads (`_client_reads`), read-only sessions (`_read_only`), sessions (`_client_sessions`), requests (`_front`). They are base classes rather than
objects of their own, because compiled code then reaches every field in one step.

Read `drain`, then `_hand_over`.
"""

from __future__ import annotations

import struct
from typing import Final

from synod.wire import FRAME_BYTES_MAX

from ._connection import CLOSED, OPEN, Connection
from ._ready import Ready

HEAD: Final = struct.Struct(">iii")
"""The first three numbers of a request: length, xid, operation."""
LENGTH: Final = struct.Struct(">i")
REPLY: Final = struct.Struct(">iiqi")
REPLY_BYTES: Final = 16  # xid, zxid, err: a reply that is only a header

TURN_BYTES_MAX: Final = 16 * FRAME_BYTES_MAX
"""Maximum size of the answers to reads of all connections in one turn: between two turns the host hears its peers."""

ANSWER_BYTES_MAX: Final = 4 * FRAME_BYTES_MAX
"""Maximum size of the answers to reads of one connection in one turn; the other reads wait for the next turn, or until
the socket has room."""

HELD_PARTS_MAX: Final = 100_000
"""Maximum number of parts of answers, and watch events, that wait until one client has taken the earlier ones."""


class ClientOutput:
    """The connections of one replica's clients, and what waits to be sent to them."""

    # Interpreted, an object with more than 30 attributes in its dict has slower calls and reads.
    __slots__ = (
        "_ahead",
        "_by_session",
        "_closing",
        "_dirty",
        "_handed",
        "_moved",
        "_pauses",
        "_turn_bytes",
        "connections",
        "events",
        "later",
        "refused_frames",
    )

    def __init__(self) -> None:
        self.connections: dict[int, Connection] = {}
        self._by_session: dict[int, Connection] = {}
        self._ahead: dict[int, Connection] = {}  # these wait for this replica to catch up
        self._moved: dict[int, Connection] = {}  # by session
        self._dirty: list[Connection] = []  # no numbers: to look one up costs as much as a reply
        self._closing: list[tuple[int, str]] = []
        self._pauses: list[tuple[int, bool]] = []
        self.later: dict[int, Connection] = {}
        """Connections with work left because a limit of this turn was reached: see `Front.go_on`."""
        self._turn_bytes = 0  # size of all answers to reads in this turn
        self._handed = 0  # size of the answers that were handed over in portions in this turn
        self.refused_frames = 0
        self.events = 0

    def _mark(self, c: Connection) -> None:
        """Note that a connection has output, or may have some."""
        if not c.dirty:
            c.dirty = True
            self._dirty.append(c)

    def _reply(self, c: Connection, xid: int, err: int, zxid: int) -> None:
        """Answer by a header. With zxid 0 a client that sets its watches again later misses no event."""
        c.out.append(REPLY.pack(REPLY_BYTES, xid, zxid, err))
        self._mark(c)

    def watcher(self, conn: int) -> list[bytes] | None:
        """The output of a connection that a watch event is for."""
        c = self.connections.get(conn)
        if c is None or c.state != OPEN:
            return None
        self.events += 1
        self._mark(c)
        return c.out

    def _pause(self, c: Connection) -> None:
        """Read no more from the socket of a connection."""
        if not c.paused and c.state != CLOSED:
            c.paused = True
            self._pauses.append((c.id, True))

    # -- closing ----------------------------------------------------------------------------------------

    def close(self, c: Connection, reason: str) -> None:
        """Close a connection once the answers that it has are flushed."""
        if c.state == CLOSED:
            return
        c.state = CLOSED
        c.buffer = b""
        self._ahead.pop(c.id, None)
        if self._moved.get(c.session) is c:
            del self._moved[c.session]
        if self._by_session.get(c.session) is c:
            del self._by_session[c.session]
        self._closing.append((c.id, reason))

    def close_all(self, reason: str) -> None:
        """Close every connection: their outstanding requests have an unknown outcome."""
        for c in list(self.connections.values()):
            self.close(c, reason)

    def _refuse(self, c: Connection, what: str) -> None:
        self.refused_frames += 1
        self.close(c, f"the client sent {what}")

    # -- what the replica takes away --------------------------------------------------------------------

    def drain(self, ready: Ready) -> None:
        """Hand over output bytes per connection, connections to close after that, and those to pause or resume."""
        crowded = self._turn_bytes > 2 * TURN_BYTES_MAX
        self._turn_bytes = self._handed = 0
        if self._dirty:
            for c in self._dirty:
                c.dirty = c.progress = False
                if c.held or c.answer_bytes > 2 * ANSWER_BYTES_MAX or (crowded and c.answer_bytes):
                    c.answer_bytes = 0
                    self._hand_over(c, ready)
                    continue
                if not c.full:
                    c.answer_bytes = 0  # otherwise these answers count until it has room again
                if c.out:
                    ready.client_output.append((c.id, c.out[0] if len(c.out) == 1 else b"".join(c.out)))
                    c.out.clear()
            self._dirty.clear()
        if self._closing:
            closing, self._closing = self._closing, []
            ready.client_closes = tuple(one for one in closing if not self._is_held(one))
        if self._pauses:
            ready.client_pauses = tuple(self._pauses)
            self._pauses.clear()

    def _is_held(self, closing: tuple[int, str]) -> bool:
        """Whether a connection cannot be closed yet, since its last answers are not handed over."""
        c = self.connections.get(closing[0])
        if c is None or not c.held:
            return False
        self._closing.append(closing)
        return True

    def _hand_over(self, c: Connection, ready: Ready) -> None:
        """Hand over a portion of many answers that a write has made at once; the rest when the client has taken it."""
        c.held = bool(c.out)
        if c.full:
            if len(c.out) > HELD_PARTS_MAX:
                c.out.clear()
                c.held = False
                self.close(c, "the client does not read its replies")
            return
        self.later[c.id] = c
        if self._handed > TURN_BYTES_MAX:
            return
        size = count = 0
        for part in c.out:
            size += len(part)
            count += 1
            if size > ANSWER_BYTES_MAX:
                break
        if count:
            ready.client_output.append((c.id, b"".join(c.out[:count])))
            del c.out[:count]
            self._handed += size
            c.held = bool(c.out)
