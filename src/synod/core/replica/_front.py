"""The clients' side of a replica: requests become groups for the log, and applied requests become replies.

Sans-IO: bytes of a connection come in through `data`, and bytes for it leave through `drain`. While the state machine
applies, it calls the `Sink` methods, which append replies, watch events and the reads between them to each connection's
output in the one order in which they happened. This file cuts the bytes into requests, and takes the results of writes.
Its base classes do the rest: `_client_sessions`, `_read_only`, `_client_reads`, `_client_output`.

Read `data`, then `output` (where a read is served just before the next write), then `ClientReads.confirm`.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from synod.base import Micros, ReplicaId
from synod.core.tree import Tree, encode_slice_of, int32_at, three_int32_at
from synod.wire import (
    ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH,
    FRAME_BYTES_MAX,
    OP_AUTH,
    OP_CLOSE_SESSION,
    OP_EXTENSION,
    OP_PING,
    OP_RECONFIG,
    WRITE_OPS,
    GetData,
    encode_request,
)

from ._age import StateAge
from ._client_output import ANSWER_BYTES_MAX, HEAD, LENGTH
from ._client_sessions import ELSEWHERE, READ_ONLY, ClientSessions
from ._connection import CLOSED, MOVED, NEW, OPEN, PENDING, REFUSED, Connection, Reads
from ._options import GROUP_BYTES_MAX, ReplicaOptions
from ._read_only import BUFFER_BYTES_MAX

if TYPE_CHECKING:
    from mypy_extensions import i64

_WRITES: Final = WRITE_OPS
_LOGGED: Final = WRITE_OPS - {OP_RECONFIG}
"""The writes that go to the log where clients may change the members."""
_BEFORE_LOGIN: Final = frozenset((OP_AUTH, OP_PING, OP_CLOSE_SESSION))
_NOTHING: Final[frozenset[int]] = frozenset()

_CLOSES: Final = struct.pack(">i", OP_CLOSE_SESSION)
_CLOSES_BYTES: Final = struct.pack(">i", 8)
_EVERYTHING: Final = 1 << 62

CONFIG: Final = "/zookeeper/config"


FORGOTTEN_PATHS_MAX: Final = 20_000
"""Number of watched paths after which the watches of closed connections are removed in the next turn: about 20 ms. A
hundred clients that each follow thousands of znodes may end at once, with their machine."""


class Front(ClientSessions):
    """All client connections of one replica, and the `Sink` of its state machine.

    Args:
        origin: this replica's id.
        boot: its boot count, which makes its stream of groups its own.
        tree: the state machine; reads are served from it.
        draw_secret: returns this many unpredictable bytes; for session passwords.
        age: of the state.
        now: the time.
    """

    def __init__(
        self,
        *,
        origin: ReplicaId,
        boot: int,
        tree: Tree,
        options: ReplicaOptions,
        draw_secret: Callable[[int], bytes],
        age: StateAge | None = None,
        now: Micros = 0,
    ) -> None:
        age = age or StateAge(None, now, 0)
        super().__init__(tree, options, origin=origin, boot=boot, draw_secret=draw_secret, age=age, now=now)
        self.origin = origin
        self.boot = boot
        self.overloaded = False
        self._writes = _LOGGED if options.reconfig else _WRITES
        self.reconfigs: list[tuple[Connection, bytes]] = []
        """Requests to change the members that `Reconfigs` has not looked at."""
        # Size of the writes that may be taken before `bound_writes` counts again.
        self.room: i64 = options.outbox_bytes_max
        self._share: i64 = 1 << 62  # the same for one connection, while several have waited for room
        self.received = 0
        self.gone: deque[int] = deque()
        """Closed connections whose watches are still there. They get no events."""
        self.forgotten = 0
        """Number of paths whose watches were removed in this turn, with their connections."""
        self.batch: bytes | None = b""
        """The batch that is being applied, until the log has a group of this process: see `group_applied`."""
        self.boot_is_taken = False
        """Whether the log has requests of an earlier life of this replica."""

    # -- requests ---------------------------------------------------------------------------------------

    def data(self, conn: int, data: bytes, now: Micros) -> None:
        """Bytes of a client, in the pieces in which the network delivered them."""
        self.now = now
        c = self.connections.get(conn)
        if c is None or c.state == CLOSED:
            return
        if c.state == MOVED:
            self.close(c, ELSEWHERE)
            return
        if c.is_local:
            c.heard_at = now
        elif c.state == OPEN and (c.buffer or self.overloaded or c.held):
            self.touches.heard[c.session] = now  # its writes wait, or a large one is on its way: its client lives
        c.buffer = c.buffer + data if c.buffer else data
        self._parse(c, now)
        if len(c.buffer) > BUFFER_BYTES_MAX:
            self._pause(c)

    def _parse(self, c: Connection, now: Micros) -> None:
        """Cut the buffer into frames: runs of writes become slices, everything else is queued or answered."""
        if c.state == NEW and not self._connect(c, now):
            return
        if c.state != OPEN or c.held:
            return
        if c.is_local:
            self._parse_read_only(c)
            return
        if not c.may_ask:
            self._parse_login(c, now)
            return
        # Then writes wait, and reads and pings in front of them do not. A cell that is read-only refuses writes
        # instead. They also wait behind a request to change the members, which they would overtake.
        overloaded = (self.overloaded and not self.read_only) or c.changes_members
        data = c.buffer
        size: i64 = len(data)
        at: i64 = 0
        run: i64 = 0
        requests = 0
        writes = _NOTHING if self.read_only else self._writes
        room = room_before = self._options.outstanding_requests_max - c.outstanding
        share = self._share
        while size - at >= 12 and at < share and room > 0 and c.read_bytes <= BUFFER_BYTES_MAX:
            length, xid, op = three_int32_at(data, at)
            if length < 8 or length > FRAME_BYTES_MAX:
                self._refuse(c, f"a frame of {length} bytes")
                return
            end = at + 4 + length
            if end > size or (overloaded and (op in _WRITES or op == OP_AUTH)):
                break
            if op == OP_AUTH and (c.queue or requests) and self._answers_at_once(data[at:end]):
                break  # the earlier requests are answered first
            if not requests and c.weight > ANSWER_BYTES_MAX and (op in writes or op == OP_AUTH):
                if c.queue:
                    break  # the reads before it are answered first, in portions, and not all at once when it is applied
                c.weight = 0
            room -= 1
            if op in writes:
                if requests and end - run > GROUP_BYTES_MAX:
                    self._slice(c, data[run:at], requests)
                    run, requests = at, 0
                requests += 1
            else:
                if requests:
                    self._slice(c, data[run:at], requests)
                    requests = 0
                self._other(c, xid, op, data[at:end])
                if c.state != OPEN:
                    return
                overloaded = overloaded or c.changes_members
                run = end
            at = end
        if requests:
            self._slice(c, data[run:at], requests)
        if at:
            c.buffer, c.looked = data[at:], 0
        if overloaded and c.buffer:
            self._take_pings(c, now)
        if at:
            c.received += room_before - room
            self.received += room_before - room
            self.touches.heard[c.session] = now
        elif size >= 4 and not 8 <= LENGTH.unpack_from(data)[0] <= FRAME_BYTES_MAX:
            self._refuse(c, f"a frame of {LENGTH.unpack_from(data)[0]} bytes")
            return
        if c.outstanding >= self._options.outstanding_requests_max or c.read_bytes > BUFFER_BYTES_MAX:
            self._pause(c)
        elif room <= 0:
            self.later[c.id] = c  # requests that were answered at once have left room: parse on in the next turn

    def _take_pings(self, c: Connection, now: Micros) -> None:
        """Take the pings from behind the writes that wait.

        A ping tells the cell that the client lives, and its answer tells the client that the cell does.
        """
        data = c.buffer
        at: i64 = c.looked
        kept: i64 = 0  # up to here it is in `parts`
        taken: i64 = 0
        parts: list[bytes] = []
        while len(data) - at >= 12:
            length = int32_at(data, at)
            end = at + 4 + length
            if not 8 <= length <= FRAME_BYTES_MAX or end > len(data):
                break
            if int32_at(data, at + 8) == OP_PING:
                self._ping(c)
                taken += end - at
                parts.append(data[kept:at])
                kept = end
            at = end
        c.looked = at - taken
        if taken:
            self.touches.heard[c.session] = now
            parts.append(data[kept:])
            c.buffer = b"".join(parts)

    def _parse_login(self, c: Connection, now: Micros) -> None:
        """Take what a client may send before its login: credentials, pings, and the end of its session."""
        while len(c.buffer) >= HEAD.size and c.state == OPEN and not c.may_ask:
            data = c.buffer
            at: i64 = 0
            while len(data) - at >= 12 and int32_at(data, at) == 8 and int32_at(data, at + 8) == OP_PING:
                self._ping(c)
                at += 12
            if at:
                c.buffer = data[at:]
                self.touches.heard[c.session] = now
                continue
            length, xid, op = HEAD.unpack_from(c.buffer)
            if not 8 <= length <= FRAME_BYTES_MAX:
                self._refuse(c, f"a frame of {length} bytes")
                return
            if op not in _BEFORE_LOGIN:
                if c.slices:
                    return  # its credentials are answered first
                self._reply(c, xid, ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH, 0)
                self.close(c, "the cell requires a login, and the client has none")
                return
            if len(c.buffer) < 4 + length or (self.overloaded and op != OP_PING):
                return
            if c.outstanding >= self._options.outstanding_requests_max:
                self._pause(c)
                return
            if op == OP_AUTH and c.queue and self._answers_at_once(c.buffer[: 4 + length]):
                return  # as in `_parse`
            frame, c.buffer = c.buffer[: 4 + length], c.buffer[4 + length :]
            c.received += 1
            self.received += 1
            self.touches.heard[c.session] = now
            if op == OP_CLOSE_SESSION and not self.read_only:
                self._slice(c, frame, 1)
            else:
                self._other(c, xid, op, frame)
        if c.state == OPEN and c.may_ask:
            self._parse(c, now)

    def _slice(self, c: Connection, frames: bytes, requests: int) -> None:
        self.items.append(encode_slice_of(c.slice_owner, requests, frames))
        c.add_slice(requests)
        self.room -= len(frames)
        if self.room <= 0:
            self.overloaded = True

    def _other(self, c: Connection, xid: int, op: int, frame: bytes) -> None:
        if self.read_only and op == OP_AUTH:
            # An answer that the credentials are bad would make clients end their session.
            self.close(c, READ_ONLY)
        elif self.read_only and op in _WRITES:
            c.add_read(frame, REFUSED)
            self._serve(c)
        elif op == OP_PING:
            self._ping(c)
        elif op == OP_AUTH:
            self._auth(c, xid, frame)
        elif op == OP_RECONFIG:
            c.add_read(frame, PENDING)
            c.changes_members = True
            self.reconfigs.append((c, frame))
        elif op == OP_EXTENSION:
            self._bounded(c, frame)
        else:
            self._read(c, op, frame)

    def is_next(self, c: Connection, frame: bytes) -> bool:
        """Whether this request to change the members is the next one of its connection that is answered."""
        head = c.queue[0] if c.queue else None
        return c.state == OPEN and isinstance(head, Reads) and head.frames[0] is frame

    def waits(self, c: Connection, frame: bytes) -> bool:
        """Whether this request to change the members has no answer yet."""
        return c.state == OPEN and any(isinstance(part, Reads) and frame in part.frames for part in c.queue)

    def answer_reconfig(self, c: Connection, err: int) -> None:
        """Answer a request to change the members that is the next one of its connection, and serve what follows.

        Without an error the answer is what a read of the members returns.
        """
        head = c.queue[0]
        assert isinstance(head, Reads)
        frame = head.frames.pop(0)
        if not head.frames:
            c.queue.popleft()
        c.read_bytes -= len(frame)
        xid = int32_at(frame, 4)
        if err:
            self._reply(c, xid, err, self.tree.zxid)
        else:
            c.out.append(self.tree.read(encode_request(xid, GetData(CONFIG)), c.session, c.id, self))
            self._mark(c)
        self._answered(c, 1)
        self._serve(c)
        self._await_round(c)
        c.changes_members = False
        if c.buffer or c.paused:
            self.later[c.id] = c

    def seal(self, now: Micros) -> None:
        """Make groups of the requests of this turn."""
        items, self.items = self.items, []
        self.outbox.seal(items, now)

    def closed_connection(self, conn: int) -> None:
        """The connection is gone: its watches go with it; its session goes on.

        An attachment that it waited for is withdrawn: the session may be attached elsewhere by now, and must not be
        taken back when this replica finds a leader.
        """
        c = self.connections.pop(conn, None)
        if c is None:
            return
        if c.is_local:
            self._forget_read_only(c)
        elif c.state == OPEN and c.buffer.endswith(_CLOSES) and _ends_with_close(c.buffer):
            self._slice(c, c.buffer[-HEAD.size :], 1)  # the client ends its session, and its writes had to wait
        c.state = CLOSED
        self._ahead.pop(conn, None)
        self.later.pop(conn, None)
        if self._moved.get(c.session) is c:
            del self._moved[c.session]
        if c.dirty:
            self._dirty.remove(c)
        if self._by_session.get(c.session) is c:
            del self._by_session[c.session]
        self.gone.append(conn)
        self._forget_gone()
        if not c.attachment:
            return
        if c.sealed_before == self.outbox.last:
            self.items.remove(c.attachment)
        else:
            self.outbox.withdraw(c.attachment, c.sealed_before)

    def _forget_gone(self) -> None:
        """Remove the watches of closed connections, as many as this turn has room for."""
        while self.gone and self.forgotten < FORGOTTEN_PATHS_MAX:
            self.forgotten += self.tree.forget(self.gone.popleft())

    def forget_more(self) -> None:
        """Go on with the watches of closed connections, in a new turn."""
        self.forgotten = 0
        self._forget_gone()

    # -- limits: which connections are read, and when they go on ----------------------------------------

    def _resume(self, c: Connection, now: Micros) -> None:
        """Parse what waits in the buffer, and read on from the socket when enough of it is gone."""
        if c.state == OPEN and c.progress and not c.is_local:
            c.progress = False
            self.touches.heard[c.session] = now  # its pings may stand behind requests that are answered only now
        if c.state != OPEN or c.outstanding > self._options.outstanding_requests_max // 2:
            return
        if c.buffer and c.id not in self.later:
            self._parse(c, now)
        if (
            c.paused
            and len(c.buffer) <= BUFFER_BYTES_MAX
            and c.read_bytes <= BUFFER_BYTES_MAX
            and c.outstanding < self._options.outstanding_requests_max
        ):
            c.paused = False
            c.heard_at = now  # silence counts only while the socket is read
            self._pauses.append((c.id, False))

    def go_on(self, now: Micros) -> None:
        """Serve and parse the connections that had work left when a limit of the last turn was reached.

        Those that get nothing, because others use up this turn, come first in the next one.
        """
        later, self.later = self.later, {}
        served: list[int] = []
        for c in later.values():
            if c.held:
                self._mark(c)
            elif c.state == OPEN and not c.full:
                before = self._turn_bytes
                self._serve(c)
                self._await_round(c)
                if c.buffer or c.paused:
                    self._resume(c, now)
                if self._turn_bytes > before:
                    served.append(c.id)
        for id_ in served:
            again = self.later.pop(id_, None)
            if again is not None:
                self.later[id_] = again

    def after_apply(self, now: Micros) -> None:
        """Serve the reads that waited for what was applied, and parse on where a limit had been reached."""
        if self._ahead:
            self.admit_ahead(now)
        if not self._dirty:
            return
        for c in list(self._dirty):
            if c.queue and c.state == OPEN:
                self._serve(c)
                self._await_round(c)
            if c.buffer or c.paused:
                self._resume(c, now)

    def resume_parsing(self, now: Micros) -> None:
        """Parse the buffers that were left while too many writes were under way: a part of each, in turns."""
        waiting = [c for c in self.connections.values() if c.buffer or c.paused]
        self._share = GROUP_BYTES_MAX
        while waiting and (self.read_only or not self.overloaded):
            unfinished = []
            for c in waiting:
                if self.overloaded and not self.read_only:
                    break
                if c.id not in self.connections:
                    continue
                self.connections[c.id] = self.connections.pop(c.id)  # it comes last the next time
                before = len(c.buffer)
                self._resume(c, now)
                if 0 < len(c.buffer) < before:
                    unfinished.append(c)
            waiting = unfinished
        self._share = 1 << 62

    def bound_writes(self, now: Micros) -> None:
        """Take no more writes while too many are on their way, and go on when half of them are applied."""
        room = self._options.outbox_bytes_max - self.outbox.bytes
        if not self.overloaded:
            self.room = room
            self.overloaded = room < 0
        elif self.outbox.bytes <= self._options.outbox_bytes_max // 2:
            self.room = room
            self.overloaded = False
            self.resume_parsing(now)

    # -- results of writes: called by the state machine while it applies --------------------------------

    def output(self, session: int, attach_epoch: int) -> list[bytes] | None:
        """The output of the local connection whose slice is about to be applied.

        Reads that it sent before this slice are served first: the slice was first sent after they arrived,
        so that its being chosen confirms them.
        """
        c = self._by_session.get(session)
        if c is None or c.attach_epoch != attach_epoch:
            return None
        queue = c.queue
        while queue:
            head = queue.popleft()
            if not isinstance(head, Reads):
                c.slices -= 1
                self._answered(c, head)
                break
            self._answer(c, head, _EVERYTHING)
        self._mark(c)
        return c.out

    def interrupted(self, session: int, attach_epoch: int) -> None:
        """A part of a slice is applied: reads behind it in the queue wait for the rest."""
        c = self._by_session.get(session)
        if c is not None and c.attach_epoch == attach_epoch:
            c.queue.appendleft(0)
            c.slices += 1
            c.progress = True  # its pings may be unread, and `output` counts only the first part as an answer

    def group_applied(self, origin: ReplicaId, boot: int, seq: int) -> None:
        """A group of some origin took effect; the first one of this process must be what it has sent.

        A member whose disk was emptied and formatted again counts its starts from 1 again, so that the log may have
        groups of its earlier life under the same number. To take them for its own would give clients the sessions of
        others.
        """
        if origin != self.origin or boot != self.boot or self.boot_is_taken:
            return
        if self.batch is not None:
            batch, self.batch = self.batch, None
            if not self.outbox.holds(seq, batch):
                self.boot_is_taken = True
                return
        self.outbox.applied(seq, self.applying_at)

    def group_begun(self, before: tuple[int, int] | None) -> None:
        """A slot is applied in part: judge a group that has begun as `group_applied` will, before any answer to it leaves.

        Args:
            before: the boot and number of this origin's last group before this part.
        """
        if self.batch is not None:
            boot, seq = self.tree.origins.get(self.origin, (0, 0))
            if boot == self.boot and (boot, seq) != before and not self.outbox.holds(seq, self.batch):
                self.boot_is_taken = True

    def group_skipped(self, origin: ReplicaId, boot: int, seq: int) -> None:
        """A group was a repeat, or came after a gap: then it must be sent again."""
        if origin == self.origin and boot == self.boot:
            known = self.tree.origins.get(origin, (0, 0))
            if seq > (known[1] if known[0] == boot else 0):
                self.outbox.send_again()


def _ends_with_close(data: bytes) -> bool:
    """Whether the last of these frames is complete and closes the session. The bytes of a value may look the same."""
    at: i64 = 0
    last: i64 = len(data) - HEAD.size
    while at < last:
        at += 4 + max(8, int32_at(data, at))
    return at == last and data[at:].startswith(_CLOSES_BYTES)
