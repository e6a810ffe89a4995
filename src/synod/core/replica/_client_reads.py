"""Reads and pings of clients, which are answered without the log.

A read waits for its *round*: the leader confirms that everything chosen when the read arrived is applied here. A ping is
answered when the leader has heard of it. Read `_queue_read`, `confirm`, then `_answer`.
"""

from __future__ import annotations

import struct
from collections import deque
from typing import TYPE_CHECKING, Final

from synod.base import MILLISECOND, Micros
from synod.core.tree import READ_BYTES, Tree
from synod.wire import (
    ERR_NOT_READ_ONLY,
    ERR_OPERATION_TIMEOUT,
    ERR_TOO_OLD,
    OP_EXISTS,
    OP_GET_DATA,
    OP_SYNC,
    XID_PING,
)

from ._age import StateAge
from ._client_output import ANSWER_BYTES_MAX, HEAD, REPLY, REPLY_BYTES, TURN_BYTES_MAX, ClientOutput
from ._connection import CLOSED, OPEN, PENDING, TOO_OLD, Connection, Reads
from ._options import ReplicaOptions
from ._touches import Touches

if TYPE_CHECKING:
    from mypy_extensions import i64

CONFIRMED: Final = 0
"""The round of reads that wait for no leader."""

_WITH_AGE: Final = struct.Struct(">iiqiq")
_WITH_AGE_BYTES: Final = REPLY_BYTES + 8

_LIGHT: Final = frozenset((OP_GET_DATA, OP_EXISTS, OP_SYNC))
"""Reads whose answers are small, or are bytes that the state has anyway."""

TRUST_SHARE: Final = 3
"""A client that the leader has not acknowledged for two of so many shares of its session timeout gets no answer from the
state here, and one that has waited for one share is disconnected. So it knows before its locks can pass to others."""

ROUNDS_PER_TIMEOUT: Final = 10
"""Minimum number of rounds of touches that fit into the shortest session timeout. A ping may wait for one interval."""

LOOKS_PER_TIMEOUT: Final = 20
"""Minimum number of looks for connections to close in the shortest session timeout, while no leader answers. A third of
the timeout until the next ping, one interval, a wait of half the timeout and one look are less than the timeout."""

OVERDUE_LOOKS_PER_TIMEOUT: Final = 8
"""Minimum number of looks for overdue connections in the shortest session timeout. A look may come as late again. Half
the timeout, two such times and one interval are less than the timeout, so an unread client is reported in time."""

LIGHT_READS_MAX: Final = 256
"""Maximum number of such reads whose answers are not weighed: all of them fit into `ANSWER_BYTES_MAX`."""


class ClientReads(ClientOutput):
    """Answers reads from the state, and pings.

    Args:
        tree: the state.
        boot: the boot count of this replica.
        age: of the state.
    """

    __slots__ = (
        "_confirmed",
        "_look_at",
        "_look_every",
        "_overdue_every",
        "_round_waits",
        "_sequential",
        "_soon",
        "_wait_min",
        "age",
        "now",
        "read_only",
        "reading",
        "reads_gathered",
        "touches",
        "tree",
    )

    def __init__(self, tree: Tree, options: ReplicaOptions, boot: int, age: StateAge) -> None:
        super().__init__()
        self.age = age
        self.tree = tree
        tree.shares = True
        self._sequential = options.reads == "sequential"
        timeout_min = options.session_timeout_ms_min * MILLISECOND
        interval = min(options.touch_interval, timeout_min // ROUNDS_PER_TIMEOUT)
        self.touches = Touches(interval, options.paxos.election_timeout, boot)
        # Rounds of reads: new reads join the round `reading`; those up to `_confirmed` may be served.
        self.reading = 1
        self.reads_gathered = False
        self._confirmed = 0
        self._round_waits: deque[tuple[int, Connection]] = deque()
        self.read_only = False
        self.now: Micros = 0
        """The time of the last input, set by whoever hands it in."""
        self._soon = options.paxos.election_timeout
        self._wait_min = min(self._soon, timeout_min // 2)
        self._look_every = timeout_min // LOOKS_PER_TIMEOUT
        self._overdue_every = timeout_min // OVERDUE_LOOKS_PER_TIMEOUT
        self._look_at: Micros = 0  # when to look for overdue connections again

    def serve_from(self, tree: Tree) -> None:
        """Answer reads from this state from now on."""
        self.tree = tree
        tree.shares = True

    def _read(self, c: Connection, op: int, frame: bytes) -> None:
        """Answer a read at once if it need not wait for anything, else queue it."""
        if self.now < c.serves_until and not c.queue and op != OP_SYNC and self._has_room(c):
            tree = self.tree
            answer = tree.read(frame, c.session, c.id, self)
            self._count(c, len(answer) + READ_BYTES + tree.effort)
            tree.effort = 0
            c.out.append(answer)
            if tree.rest:
                c.out.extend(tree.rest)
                tree.rest = ()
            self._mark(c)
        else:
            self._queue_read(c, frame, op)

    def _queue_read(self, c: Connection, frame: bytes, op: int) -> None:
        if op not in _LIGHT or c.outstanding > LIGHT_READS_MAX:
            c.weight = self.tree.weigh(frame) + (c.weight if c.queue else 0)
        if op != OP_SYNC and self.now < c.serves_until:
            c.add_read(frame, CONFIRMED)
            if not c.slices:
                self.later[c.id] = c
            return
        self._read_after_asking(c, frame)

    def _read_after_asking(self, c: Connection, frame: bytes) -> None:
        """Queue a read until a leader has confirmed that everything chosen by now is applied here."""
        self.reads_gathered = True
        c.add_read(frame, self.reading)
        self._await_round(c)

    def _await_round(self, c: Connection) -> None:
        """Note that the reads at the head of the queue wait for their round, once per connection."""
        head = c.queue[0] if c.queue else None
        if isinstance(head, Reads) and self._confirmed < head.round < PENDING and not c.awaits_round:
            c.awaits_round = True
            self._round_waits.append((head.round, c))

    def confirm(self, round_: int) -> None:
        """Serve the reads up to this round: everything that was chosen when they arrived is applied here."""
        if round_ <= self._confirmed:
            return
        self._confirmed = round_
        waits = self._round_waits
        while waits and waits[0][0] <= round_:
            _, c = waits.popleft()
            c.awaits_round = False
            if c.state == OPEN:
                self._serve(c)
                self._await_round(c)

    def _serve(self, c: Connection) -> None:
        """Answer the confirmed reads at the head of the queue, as far as the connection has room for answers."""
        queue = c.queue
        confirmed = self._confirmed
        while queue:
            head = queue[0]
            if not isinstance(head, Reads) or head.round > confirmed:
                return
            if not self._has_room(c):
                self.later[c.id] = c
                return
            if self._answer(c, head, ANSWER_BYTES_MAX):
                queue.popleft()

    def _has_room(self, c: Connection) -> bool:
        """Whether more reads may be answered.

        The client takes its answers, this turn has not made too many, and no events wait that must come first.
        """
        return (
            not c.full
            and not c.held
            and c.answer_bytes < ANSWER_BYTES_MAX
            and self._turn_bytes < TURN_BYTES_MAX
            and (self.tree.watches.audience is None or not self._is_being_told(c))
        )

    def _is_being_told(self, c: Connection) -> bool:
        """Whether this client may still get events of a change that is applied already."""
        audience = self.tree.watches.audience
        return audience is not None and c.id in audience

    def _count(self, c: Connection, size: int) -> None:
        c.answer_bytes += size
        self._turn_bytes += size

    def flow(self, conn: int, full: bool, now: Micros) -> None:
        """The socket of a connection has no room for answers, or has room again, or the client has taken some."""
        c = self.connections.get(conn)
        if c is None or (c.state == CLOSED and not c.held):
            return
        if c.full and c.state == OPEN and not c.is_local:
            self.touches.heard[c.session] = now  # the client reads; its pings may wait behind its requests
        c.full = full
        if not full:
            c.answer_bytes = 0
            self.later[conn] = c

    def _answer(self, c: Connection, reads: Reads, bytes_max: int) -> bool:
        """Answer reads in order until the answers of this turn reach a limit. True if none is left."""
        out, tree, session, conn = c.out, self.tree, c.session, c.id
        if reads.round < CONFIRMED or reads.round == PENDING:  # the latter if an identity is logged behind it
            err = ERR_NOT_READ_ONLY
            if reads.round == PENDING:
                err, c.changes_members = ERR_OPERATION_TIMEOUT, False  # the change may still be made
            for frame in reads.frames:
                c.read_bytes -= len(frame)
                _, xid, op = HEAD.unpack_from(frame)
                if reads.round == TOO_OLD and op != OP_SYNC:
                    self._reply_with_age(c, xid, ERR_TOO_OLD, self.tree.zxid)
                else:
                    self._reply(c, xid, err, self.tree.zxid)
            self._answered(c, len(reads.frames))
            return True
        frames = reads.frames
        size: i64 = c.answer_bytes
        bound: i64 = bytes_max
        answered = 0
        asked: i64 = 0
        for frame in frames:
            answer = tree.read(frame, session, conn, self)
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
        self._answered(c, answered)
        self._mark(c)
        if answered == len(frames):
            return True
        del frames[:answered]
        return False

    def _reply_with_age(self, c: Connection, xid: int, err: int, zxid: int) -> None:
        """Answer by a header and the age of the state in milliseconds; -1 if it is unknown."""
        age = self.age.at(self.now, self.tree.slot)
        c.out.append(_WITH_AGE.pack(_WITH_AGE_BYTES, xid, zxid, err, -1 if age is None else -(-age // MILLISECOND)))
        self._mark(c)

    def _answered(self, c: Connection, requests: int) -> None:
        if requests:  # an identity that this replica has stated is no request, and no sign of life
            c.outstanding -= requests
            c.progress = True

    # -- pings ------------------------------------------------------------------------------------------

    def _ping(self, c: Connection) -> None:
        self.touches.pings.setdefault(c.session, []).append(c)

    def pong(self, session: int) -> None:
        """The leader has acknowledged the touch of a session: the pings that went with it may be answered."""
        if (client := self._by_session.get(session)) is not None:
            self._trust(client, self.touches.reported_at(session))
        waiting = self.touches.take_pings(session)
        for c in dict.fromkeys(waiting):
            if c.state == OPEN:
                # Earlier requests may be answered later. A client that has seen this zxid would take their results, and
                # events before it, for known: so it gets 0.
                waits = c.queue or c.buffer or self._is_being_told(c)
                # One answer for each ping, made in one step however many there are.
                c.out.append(REPLY.pack(REPLY_BYTES, XID_PING, 0 if waits else self.tree.zxid, 0) * waiting.count(c))
                self._mark(c)

    def close_unheard(self, oldest: Micros) -> None:
        """Close connections whose pings are older than this: they can no longer show the leader that the client lives.

        A client that lives attaches its session again. It could not while the cell is read-only.
        """
        if not self.read_only:
            for c in self.touches.take_unheard(oldest):
                self.close(c, "this replica had no leader for too long to vouch for the client's last ping")

    # -- clients for which no leader vouches ------------------------------------------------------------

    def _trust(self, c: Connection, heard_at: Micros) -> None:
        """Note that a leader knows that the client lived at this time. Its session lasts for a timeout from then."""
        c.vouched_at = max(c.vouched_at, heard_at)
        if self._sequential:
            timeout = c.timeout_ms * MILLISECOND
            c.serves_until = c.vouched_at + timeout - timeout // TRUST_SHARE

    def close_timed_out(self, now: Micros) -> None:
        """Close connections that no leader has acknowledged for their whole session timeout.

        This is for a replica that is behind: the end of such a session may be in a slot that it has not applied.
        """
        for c in list(self._by_session.values()):
            if now - c.vouched_at >= c.timeout_ms * MILLISECOND:
                self.close(c, "the session may have ended in a part of the log that this replica has not applied")

    def _probe_for_overdue(self, now: Micros, *, is_behind: bool) -> None:
        """Keep asking for a leader's answer while a connection is overdue: its pings may be unread, dropped or refused."""
        if now >= self._look_at:
            first = min((c.overdue_at for c in self._by_session.values()), default=now + self._soon)
            self.touches.probes = first <= now and not self.read_only
            self._look_at = first if first > now else now + min(self._soon, self._overdue_every)
            if self.touches.probes:
                self._hear_paused(now, is_behind=is_behind)

    def _hear_paused(self, now: Micros, *, is_behind: bool) -> None:
        """Report the sessions of overdue connections that wait for this replica: their pings may be in the socket.

        A client that takes no answers does not wait for this replica, and counts as silent. A replica that is behind
        may never catch up, and would keep the locks of a dead client for as long. So it closes these connections
        instead: a client that lives takes its session to another replica.
        """
        for c in list(self._by_session.values()):
            if c.paused and not c.full and c.overdue_at <= now:
                if is_behind:
                    self.close(c, "this replica is behind, and cannot read the client's pings")
                else:
                    self.touches.heard[c.session] = now

    def next_close_at(self, looked_at: Micros) -> Micros | None:
        """When `close_untrusted` is due after its call at `looked_at`. None while no session here can end."""
        if self.read_only or not self._by_session:
            return None
        due = max(self._look_at, looked_at + self._overdue_every)
        since = self.touches.waits_since
        if since is None:
            return due
        return min(due, max(since + self._wait_min, looked_at + self._look_every))

    def close_untrusted(self, now: Micros, *, is_behind: bool) -> None:
        """Close connections that have waited for a third of their session timeout, unless a leader answers.

        The cell may end such a session soon. Its client must not feel connected when another one gets its locks. A
        connection waits at the latest from when its next ping was due, a third of the timeout after `vouched_at`. So
        it does not matter what became of that ping.

        If the timeout is short, an election has time to finish. While the cell is read-only no session ends, and the
        client could not come back. After a pause of this process, the leader has half an election timeout to answer.

        Args:
            now: the time.
            is_behind: whether this replica lacks chosen slots.
        """
        self._probe_for_overdue(now, is_behind=is_behind)
        since = self.touches.waits_since
        if since is None or self.read_only or now - since < self._wait_min:
            return
        if now - self.touches.resumed_at < self._soon // 2:
            return
        for c in list(self._by_session.values()):
            timeout = c.timeout_ms * MILLISECOND
            share = timeout // TRUST_SHARE
            if now - min(since, c.vouched_at + share) >= max(share, min(timeout // 2, self._soon)):
                self.close(c, "no leader has acknowledged this client for a third of its session timeout")
