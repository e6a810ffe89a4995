"""The client connections of a replica, and the output that waits to be sent to them.

Responses and watch events are appended to `Connection.out`, and the connection is marked dirty. At the end of a turn,
`drain` hands the output of all dirty connections to the host. Very large output leaves in portions over several turns,
so that one client cannot keep the host from serving its peers.

Read `drain`, then `_drain_portion`.
"""

import struct
from typing import Final

from synod.base import Micros
from synod.wire import FRAME_BYTES_MAX, encode_connect_response

from ._connection import CLOSED, OPEN, Connection
from ._ready import Ready

HEAD: Final = struct.Struct(">iii")
"""The first three numbers of a request: length, xid, operation."""
LENGTH: Final = struct.Struct(">i")
REPLY: Final = struct.Struct(">iiqi")
REPLY_BYTES: Final = 16  # xid, zxid, err: a reply that is only a header
NO_PASSWORD: Final = bytes(16)

TURN_BYTES_MAX: Final = 16 * FRAME_BYTES_MAX
"""Maximum size of the read responses of all connections in one turn. The host serves its peers between turns."""

ANSWER_BYTES_MAX: Final = 4 * FRAME_BYTES_MAX
"""Maximum size of the read responses of one connection in one turn. Further reads wait for the next turn, or until
the send buffer has space."""

HELD_PARTS_MAX: Final = 100_000
"""Maximum number of parts of answers, and watch events, that wait until one client has taken the earlier ones."""


class ConnectionTable:
    """Indexes the connections, and tracks which of them have output, must be closed, or must be paused.

    The other parts of the frontend update the indexes and `turn_bytes` directly, because they are on the path of each
    request.
    """

    __slots__ = (
        "_closing",
        "_handed",
        "_pauses",
        "ahead",
        "by_session",
        "connections",
        "deferred",
        "dirty",
        "events",
        "moved",
        "refused_frames",
        "turn_bytes",
    )

    def __init__(self) -> None:
        self.connections: dict[int, Connection] = {}
        self.by_session: dict[int, Connection] = {}
        self.ahead: dict[int, Connection] = {}  # these wait for this replica to catch up
        self.moved: dict[int, Connection] = {}  # by session
        self.dirty: list[Connection] = []  # objects, not ids: a lookup costs as much as a response
        self._closing: list[tuple[int, str]] = []
        self._pauses: list[tuple[int, bool]] = []
        self.deferred: dict[int, Connection] = {}
        """Connections with work left because a limit of this turn was reached: see `Frontend.resume_deferred`."""
        self.turn_bytes = 0  # size of all answers to reads in this turn
        self._handed = 0  # size of the answers that were handed over in portions in this turn
        self.refused_frames = 0
        self.events = 0

    def mark(self, c: Connection) -> None:
        """Mark a connection as dirty, so that `drain` checks it for output."""
        if not c.dirty:
            c.dirty = True
            self.dirty.append(c)

    def reply(self, c: Connection, xid: int, err: int, zxid: int) -> None:
        """Append a header-only response. With zxid 0, a client that later restores its watches misses no event."""
        c.out.append(REPLY.pack(REPLY_BYTES, xid, zxid, err))
        self.mark(c)

    def watcher(self, conn: int) -> list[bytes] | None:
        """The output of a connection that a watch event is for."""
        c = self.connections.get(conn)
        if c is None or c.state != OPEN:
            return None
        self.events += 1
        self.mark(c)
        return c.out

    def pause(self, c: Connection) -> None:
        """Read no more from the socket of a connection."""
        if not c.paused and c.state != CLOSED:
            c.paused = True
            self._pauses.append((c.id, True))

    def unpause(self, c: Connection, now: Micros) -> None:
        """Resume reading from the socket of a paused connection."""
        c.paused = False
        c.heard_at = now  # silence counts only while the socket is read
        self._pauses.append((c.id, False))

    def defer(self, c: Connection) -> None:
        """Continue with a connection in the next turn."""
        self.deferred[c.id] = c

    def take_deferred(self) -> dict[int, Connection]:
        """Return the connections that were deferred, in order, and start a new list."""
        deferred, self.deferred = self.deferred, {}
        return deferred

    # -- closing ----------------------------------------------------------------------------------------

    def close(self, c: Connection, reason: str) -> None:
        """Close a connection once the answers that it has are flushed."""
        if c.state == CLOSED:
            return
        c.state = CLOSED
        c.buffer = b""
        self.ahead.pop(c.id, None)
        if self.moved.get(c.session) is c:
            del self.moved[c.session]
        if self.by_session.get(c.session) is c:
            del self.by_session[c.session]
        self._closing.append((c.id, reason))

    def close_all(self, reason: str) -> None:
        """Close every connection: their outstanding requests have an unknown outcome."""
        for c in list(self.connections.values()):
            self.close(c, reason)

    def reject_session(self, c: Connection) -> None:
        c.out.append(framed(encode_connect_response(0, 0, NO_PASSWORD, read_only_field(c))))
        self.mark(c)
        self.close(c, "the session has expired, or its password is wrong")

    def remove(self, c: Connection) -> None:
        """Drop a connection whose socket is gone from all indexes."""
        del self.connections[c.id]
        c.state = CLOSED
        self.ahead.pop(c.id, None)
        self.deferred.pop(c.id, None)
        if self.moved.get(c.session) is c:
            del self.moved[c.session]
        if c.dirty:
            self.dirty.remove(c)
        if self.by_session.get(c.session) is c:
            del self.by_session[c.session]

    def refuse(self, c: Connection, what: str) -> None:
        self.refused_frames += 1
        self.close(c, f"the client sent {what}")

    # -- what the replica takes away --------------------------------------------------------------------

    def drain(self, ready: Ready) -> None:
        """Move each connection's output into `ready`, along with the connections to close, pause, or resume."""
        crowded = self.turn_bytes > 2 * TURN_BYTES_MAX
        self.turn_bytes = self._handed = 0
        if self.dirty:
            for c in self.dirty:
                c.dirty = c.progress = False
                if c.held or c.answer_bytes > 2 * ANSWER_BYTES_MAX or (crowded and c.answer_bytes):
                    c.answer_bytes = 0
                    self._drain_portion(c, ready)
                    continue
                if not c.full:
                    c.answer_bytes = 0  # otherwise these answers count until it has space again
                if c.out:
                    ready.client_output.append((c.id, c.out[0] if len(c.out) == 1 else b"".join(c.out)))
                    c.out.clear()
            self.dirty.clear()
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

    def _drain_portion(self, c: Connection, ready: Ready) -> None:
        """Send one portion of a large output. The next portion follows when the client has read this one."""
        c.held = bool(c.out)
        if c.full:
            if len(c.out) > HELD_PARTS_MAX:
                c.out.clear()
                c.held = False
                self.close(c, "the client does not read its replies")
            return
        self.deferred[c.id] = c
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


def read_only_field(c: Connection) -> int | None:
    """The last byte of an answer to a connect request: a session of the cell. Old clients send and expect none."""
    return None if c.read_only_asked is None else 0


def framed(body: bytes) -> bytes:
    """Put the length before a record."""
    return LENGTH.pack(len(body)) + body
