"""Client reads, which are served from the local tree without going through the log.

A linearizable read must see every write that completed before it arrived. Reads that arrive together join one *round*,
and the forwarder requests one read index for the round. Once that slot is applied here, the round is confirmed and its
reads are served. A sequential read needs no round while its session's lease is valid (`Connection.serves_until`).

Read `read`, `confirm`, then `answer`.
"""

import struct
from collections import deque
from typing import TYPE_CHECKING, Final

from synod.base import MILLISECOND, Micros
from synod.core.tree import READ_BYTES, Tree
from synod.wire import (
    ERR_NO_AUTH,
    ERR_NOT_READ_ONLY,
    ERR_OPERATION_TIMEOUT,
    ERR_TOO_OLD,
    OP_EXISTS,
    OP_GET_DATA,
    OP_SYNC,
)

from ._age import StateAge
from ._connection import FORBIDDEN, OPEN, PENDING, TOO_OLD, Connection, Reads
from ._connection_table import ANSWER_BYTES_MAX, HEAD, REPLY, REPLY_BYTES, TURN_BYTES_MAX, ConnectionTable

if TYPE_CHECKING:
    from mypy_extensions import i64

CONFIRMED: Final = 0
"""The round of reads that wait for no leader."""

_WITH_AGE: Final = struct.Struct(">iiqiq")
_WITH_AGE_BYTES: Final = REPLY_BYTES + 8

_LIGHT: Final = frozenset((OP_GET_DATA, OP_EXISTS, OP_SYNC))
"""Reads whose answers are small, or are bytes that the state has anyway."""

LIGHT_READS_MAX: Final = 256
"""Maximum number of such reads whose answers are not weighed: all of them fit into `ANSWER_BYTES_MAX`."""


class ClientReads:
    """Queues reads by round, and answers them from the tree in request order."""

    __slots__ = ("_round_waits", "_table", "age", "confirmed", "now", "reading", "reads_gathered", "tree")

    def __init__(self, table: ConnectionTable, tree: Tree, age: StateAge) -> None:
        self._table = table
        self.age = age
        self.tree = tree
        tree.shares = True
        # Rounds of reads: new reads join the round `reading`; those up to `_confirmed` may be served.
        self.reading = 1
        self.reads_gathered = False
        self.confirmed = 0
        self._round_waits: deque[tuple[int, Connection]] = deque()
        self.now: Micros = 0
        """The time of the latest input. It is assigned directly, because every request needs it."""

    def serve_from(self, tree: Tree, now: Micros) -> None:
        """Answer reads from this state from now on."""
        self.now = now
        self.tree = tree
        tree.shares = True

    def read(self, c: Connection, op: int, frame: bytes) -> None:
        """Answer a read immediately if it has nothing to wait for. Otherwise queue it."""
        if self.now < c.serves_until and not c.queue and op != OP_SYNC and self._can_answer(c):
            tree = self.tree
            answer = tree.read(frame, c.session, c.id, self._table)
            self._count(c, len(answer) + READ_BYTES + tree.effort)
            tree.effort = 0
            c.out.append(answer)
            if tree.rest:
                c.out.extend(tree.rest)
                tree.rest = ()
            self._table.mark(c)
        else:
            self._queue_read(c, frame, op)

    def _queue_read(self, c: Connection, frame: bytes, op: int) -> None:
        if op not in _LIGHT or c.outstanding > LIGHT_READS_MAX:
            c.weight = self.tree.weigh(frame) + (c.weight if c.queue else 0)
        if op != OP_SYNC and self.now < c.serves_until:
            c.add_read(frame, CONFIRMED)
            if not c.slices:
                self._table.deferred[c.id] = c
            return
        self.read_after_asking(c, frame)

    def read_after_asking(self, c: Connection, frame: bytes) -> None:
        """Queue a read until every slot chosen before now is known to be applied here."""
        self.reads_gathered = True
        c.add_read(frame, self.reading)
        self.await_round(c)

    def request_round(self) -> int:
        """Have a round confirmed even if no read waits for it. Returns the number of that round."""
        self.reads_gathered = True
        return self.reading

    def await_round(self, c: Connection) -> None:
        """Register a connection to be served when the round at the head of its queue is confirmed."""
        head = c.queue[0] if c.queue else None
        if isinstance(head, Reads) and self.confirmed < head.round < PENDING and not c.awaits_round:
            c.awaits_round = True
            self._round_waits.append((head.round, c))

    def confirm(self, round_: int) -> None:
        """Serve the reads up to this round. Every slot that was chosen when they arrived has been applied."""
        if round_ <= self.confirmed:
            return
        self.confirmed = round_
        waits = self._round_waits
        while waits and waits[0][0] <= round_:
            _, c = waits.popleft()
            c.awaits_round = False
            if c.state == OPEN:
                self.serve(c)
                self.await_round(c)

    def serve(self, c: Connection) -> None:
        """Answer the confirmed reads at the head of the queue, within the output limits."""
        queue = c.queue
        confirmed = self.confirmed
        while queue:
            head = queue[0]
            if not isinstance(head, Reads) or head.round > confirmed:
                return
            if not self._can_answer(c):
                self._table.deferred[c.id] = c
                return
            if self.answer(c, head, ANSWER_BYTES_MAX):
                queue.popleft()

    def _can_answer(self, c: Connection) -> bool:
        """Whether the connection may get more read responses now.

        The client must be reading its socket, this turn must be within its limits, and no earlier watch events may be
        pending.
        """
        return (
            not c.full
            and not c.held
            and c.answer_bytes < ANSWER_BYTES_MAX
            and self._table.turn_bytes < TURN_BYTES_MAX
            and (self.tree.watches.audience is None or not self.has_pending_events(c))
        )

    def has_pending_events(self, c: Connection) -> bool:
        """Whether this client may still get events of a change that is applied already."""
        audience = self.tree.watches.audience
        return audience is not None and c.id in audience

    def _count(self, c: Connection, size: int) -> None:
        c.answer_bytes += size
        self._table.turn_bytes += size

    def answer(self, c: Connection, reads: Reads, bytes_max: int) -> bool:
        """Answer reads in order until this turn's responses reach `bytes_max`. Returns True if all were answered."""
        out, tree, session, conn = c.out, self.tree, c.session, c.id
        if reads.round < CONFIRMED or reads.round == PENDING:  # the latter if an identity is logged behind it
            err = ERR_NOT_READ_ONLY
            if reads.round == PENDING:
                err, c.changes_members = ERR_OPERATION_TIMEOUT, False  # the change may still be made
            for frame in reads.frames:
                c.read_bytes -= len(frame)
                _, xid, op = HEAD.unpack_from(frame)
                if reads.round == TOO_OLD and op != OP_SYNC:
                    self.reply_with_age(c, xid, ERR_TOO_OLD, self.tree.zxid)
                elif reads.round == FORBIDDEN:
                    reason = frame[HEAD.size :]
                    out.append(REPLY.pack(REPLY_BYTES + len(reason), xid, tree.zxid, ERR_NO_AUTH) + reason)
                    self._count(c, len(reason) + READ_BYTES)
                    self._table.mark(c)
                else:
                    self._table.reply(c, xid, err, self.tree.zxid)
            self.answered(c, len(reads.frames))
            return True
        frames = reads.frames
        size: i64 = c.answer_bytes
        bound: i64 = bytes_max
        answered = 0
        asked: i64 = 0
        for frame in frames:
            answer = tree.read(frame, session, conn, self._table)
            out.append(answer)
            answered += 1
            asked += len(frame)
            size += len(answer) + READ_BYTES
            if tree.effort:
                size += tree.effort
                tree.effort = 0
                if tree.rest:
                    out.extend(tree.rest)
                    tree.rest = ()
            if size >= bound:
                break
        self._count(c, size - c.answer_bytes)
        c.read_bytes -= asked
        self.answered(c, answered)
        self._table.mark(c)
        if answered == len(frames):
            return True
        del frames[:answered]
        return False

    def reply_with_age(self, c: Connection, xid: int, err: int, zxid: int) -> None:
        """Answer by a header and the age of the state in milliseconds; -1 if it is unknown."""
        age = self.age.at(self.now, self.tree.slot)
        c.out.append(_WITH_AGE.pack(_WITH_AGE_BYTES, xid, zxid, err, -1 if age is None else -(-age // MILLISECOND)))
        self._table.mark(c)

    def answered(self, c: Connection, requests: int) -> None:
        """Count requests of a connection as answered."""
        if requests:  # an identity that this replica has stated is no request, and no sign of life
            c.outstanding -= requests
            c.progress = True
