"""Read-only sessions, which exist only in one replica's memory and read that replica's state.

The cell does not know about these sessions. They add nothing to the log, and keep working while this replica has no
leader. Their clients can read, watch, and learn how stale the state is. A write fails with NOTREADONLY, and so does a
`sync` while there is no leader. A client gets a read-only session in two cases:

- It accepts nothing else (`ALWAYS`), as synod's client does with `read_only=True`.
- It allows one (`IF_NEEDED`), as ZooKeeper's clients can, and this replica has had no leader for an outage
  (`OUTAGE_TIMEOUTS`). If the client presents a regular session, it is told that the session has ended, because it must
  not rely on a lock that the cell may give away. Once the replica has caught up, it closes these connections, and the
  clients reconnect.

A read-only session ends with its connection. Its id comes from a range that the tree never uses, so any replica can
tell a returning client, without a write, that the session has ended.

Read `open`, then `_handle`, then `tick`.

An observer that crashes just as its link fails may be missing the last few writes when it restarts. A client never sees
older data than it has already seen, so clients that saw those writes are rejected until the link returns. New clients
can read immediately.
"""

from typing import TYPE_CHECKING, Final

from synod.base import MILLISECOND, SECOND, Micros, RemoteProtocolError
from synod.core.tree import IDENTITIES_MAX, NO_ZXID, SUPER, X509, X509_LEVEL, three_int32_at
from synod.wire import (
    ERR_AUTH_FAILED,
    ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH,
    FRAME_BYTES_MAX,
    OP_AUTH,
    OP_CLOSE_SESSION,
    OP_EXTENSION,
    OP_PING,
    OP_RECONFIG,
    OP_SASL,
    OP_SYNC,
    READ_ONLY_ALWAYS,
    TAG_CRITICAL,
    TAG_MAX_AGE,
    WRITE_OPS,
    XID_AUTH,
    XID_PING,
    Envelope,
    Reader,
    decode_auth_request,
    decode_connect_request,
    encode_connect_response,
)

from ._client_reads import CONFIRMED, ClientReads
from ._connection import ATTACHING, OPEN, REFUSED, TOO_OLD, Connection, Reads
from ._connection_table import LENGTH, ConnectionTable, framed
from ._gate import Gate
from ._login import proved
from ._options import ReplicaOptions

if TYPE_CHECKING:
    from mypy_extensions import i64

SESSION_FIRST: Final = 1 << 62
"""The first id of these sessions. Those of the cell are zxids, which begin below it."""

NEVER_CURRENT: Final = "this replica was never up to date with its cell"

CHECK_EVERY: Final = SECOND
"""Time between two checks for unresponsive clients."""

BUFFER_BYTES_MAX: Final = 2 * FRAME_BYTES_MAX
"""Maximum size of the unparsed bytes of one connection: an incomplete frame and one more. Beyond it the socket is not
read."""

_WRITES: Final = WRITE_OPS | {OP_RECONFIG}
_NOT_BOUNDED: Final = _WRITES | {OP_AUTH, OP_PING, OP_EXTENSION}
_NOT_QUEUED: Final = frozenset((OP_AUTH, OP_CLOSE_SESSION))
"""Requests that take effect immediately. They stay in the buffer until the requests before them are answered."""


class ReadOnlySessions:
    """Serves read-only sessions, and the reads of any session that specify a maximum staleness."""

    def __init__(self, table: ConnectionTable, reads: ClientReads, gate: Gate, options: ReplicaOptions) -> None:
        self._table = table
        self._reads = reads
        self._gate = gate
        self._options = options
        self.local: dict[int, Connection] = {}
        """The connections with read-only sessions."""
        self.isolated = False
        """Whether this replica has heard no leader for an outage, and has not caught up since."""
        self.is_alone = False
        """Whether that is so and no leader is heard yet, or this replica is far behind its leader. Else what must ask a leader
        waits, as an election may do."""
        self.cannot_serve = NEVER_CURRENT
        """Why there can be no read-only sessions; empty if there can."""
        self._checked_at: Micros = 0
        self._super_users: frozenset[bytes] = frozenset()
        """Identities of the scheme `digest` that every ACL lets pass."""

    def set_super_users(self, identities: frozenset[bytes]) -> None:
        """Replace the `digest` identities that pass every ACL."""
        self._super_users = identities

    # -- beginning and end ------------------------------------------------------------------------------

    def is_wanted_by(self, c: Connection) -> bool:
        """Whether this client gets a read-only session."""
        return c.read_only_asked == READ_ONLY_ALWAYS or (bool(c.read_only_asked) and self.isolated)

    def open(self, c: Connection, password: bytes) -> None:
        """Answer a connect request by a read-only session. It cannot be resumed, so its password is no secret."""
        if self.cannot_serve:
            self._reads.request_round()  # the answer may show that the state is up to date, and the client comes again
            self._table.close(c, self.cannot_serve)
            return
        request = decode_connect_request(c.connect_frame)
        c.connect_frame = b""
        if request.session_id:
            self._table.reject_session(c)
            return
        c.state = OPEN
        c.is_local = True
        c.session = SESSION_FIRST + c.id
        c.heard_at = self._reads.now
        c.serves_until = SESSION_FIRST
        self.local[c.id] = c
        identities = [(b"ip", c.address.removeprefix("::ffff:").encode())]
        if c.operator:
            identities.append((SUPER, b""))
        if c.subject and self._reads.tree.feature_level >= X509_LEVEL:
            identities.append((X509, c.subject))
        self._reads.tree.visitors[c.session] = identities
        c.out.append(framed(encode_connect_response(c.timeout_ms, c.session, password, c.read_only_asked)))
        self._table.mark(c)
        if c.buffer:
            self._table.defer(c)

    def remove(self, c: Connection) -> None:
        """A connection with a read-only session is gone."""
        del self.local[c.id]
        self._reads.tree.visitors.pop(c.session, None)

    def tick(self, *, can_read: bool, isolated: bool, is_behind: bool, outage: Micros, now: Micros) -> None:
        """Update whether this replica is isolated, and close the connections that can no longer be served.

        Args:
            can_read: whether this replica is in contact with a leader that has a quorum.
            isolated: whether there has been no such leader for an outage.
            is_behind: whether this replica has been catching up for an outage. That may take minutes, and a read that
                waits for it blocks the reads behind it.
            outage: the length of an outage. A replica has caught up once its state is fresher than this.
            now: the current time.
        """
        applied = self._reads.tree.slot
        if isolated and not self.isolated:
            self.isolated = True
            for c in list(self._table.connections.values()):
                if c.read_only_asked and not c.is_local and c.state in (ATTACHING, OPEN):
                    self._table.close(c, "this replica hears no leader; the client can come back and read")
        elif self.isolated and can_read:
            age = self._reads.age.at(now, applied)
            if age is not None and age < outage:
                self.isolated = False
                for c in list(self.local.values()):
                    if c.read_only_asked != READ_ONLY_ALWAYS:
                        self._table.close(c, "this replica follows its cell again, and the client can write")
        self.is_alone = is_behind or (self.isolated and not can_read)
        if not self.local:
            self._checked_at = now
            return
        if self.cannot_serve:
            for c in list(self.local.values()):
                self._table.close(c, self.cannot_serve)
        if self.is_alone:
            self._give_up_rounds()
        if now - self._checked_at >= CHECK_EVERY:
            # After a pause of this process, what the clients have sent waits in its sockets.
            if now - self._checked_at < 2 * CHECK_EVERY:
                for c in list(self.local.values()):
                    # The pings of a paused connection are unread. The host closes it if its client takes no answers.
                    if not c.paused and now - c.heard_at >= c.timeout_ms * MILLISECOND:
                        self._table.close(c, "the client was silent for its session timeout")
            self._checked_at = now

    def check_staleness(self, now: Micros, *, was_current: bool) -> None:
        """Find out whether the state may be read without asking a leader.

        Args:
            now: the time.
            was_current: whether the state was up to date at some time, though its age may be unknown.
        """
        age, applied = self._reads.age, self._reads.tree.slot
        if not (was_current or age.was_current(applied)):
            self.cannot_serve = NEVER_CURRENT
        elif age.at_least(now, applied) > self._options.stale_max:
            self.cannot_serve = "the state of this replica is older than `limits.stale_max_s` allows"
        else:
            self.cannot_serve = ""

    # -- requests ---------------------------------------------------------------------------------------

    def parse(self, c: Connection) -> None:
        """Cut the buffer of a read-only session into frames, and answer them in order."""
        data = c.buffer
        size: i64 = len(data)
        at: i64 = 0
        while size - at >= 12 and c.state == OPEN:
            if c.outstanding >= self._options.outstanding_requests_max or c.read_bytes > BUFFER_BYTES_MAX:
                self._table.pause(c)
                break
            length, xid, op = three_int32_at(data, at)
            if not 8 <= length <= FRAME_BYTES_MAX:
                self._table.refuse(c, f"a frame of {length} bytes")
                return
            end = at + 4 + length
            if op == OP_CLOSE_SESSION:
                self._give_up(c)  # the end of a session waits for no leader
            if end > size or (c.queue and op in _NOT_QUEUED):
                break
            self._handle(c, xid, op, data[at:end])
            c.received += 1
            at = end
        if c.state == OPEN:
            c.buffer = data[at:]
            if size - at >= 4 and not 8 <= LENGTH.unpack_from(data, at)[0] <= FRAME_BYTES_MAX:
                self._table.refuse(c, f"a frame of {LENGTH.unpack_from(data, at)[0]} bytes")

    def _handle(self, c: Connection, xid: int, op: int, frame: bytes) -> None:
        """Answer one request, or queue it."""
        if op == OP_SASL:
            self._gate.tried_sasl(c)
        refusal = self._gate.refusal(c, op, frame) if c.limits else ""
        if refusal:
            self._gate.refuse(c, frame, refusal)
        elif op == OP_PING:
            waits = c.queue or self._reads.has_pending_events(c)  # as in `pong`
            self._reads.reply_with_age(c, XID_PING, 0, 0 if waits else self._reads.tree.zxid)
        elif op == OP_CLOSE_SESSION:
            self._table.reply(c, xid, 0, self._reads.tree.zxid)
            self._table.close(c, "the client has ended its session")
        elif op == OP_AUTH:
            self._authenticate(c, frame)
        elif not c.may_ask:
            self._table.reply(c, xid, ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH, 0)
            self._table.close(c, "the cell requires a login, and the client has not logged in")
        elif op in _WRITES or (op == OP_SYNC and self.is_alone):
            c.add_read(frame, REFUSED)
            self._reads.serve(c)
        elif op == OP_EXTENSION:
            self.read_with_max_age(c, frame)
        else:
            self._reads.read(c, op, frame)

    def _authenticate(self, c: Connection, frame: bytes) -> None:
        """Take credentials. They hold for this connection, and are not logged."""
        try:
            request = decode_auth_request(frame[12:])
        except RemoteProtocolError as broken:
            self._table.refuse(c, str(broken))
            return
        if request.scheme != "ip":
            proof = proved(self._reads.tree, request.scheme, request.auth)
            identity = proof.identity
            if identity is None:
                self._table.reply(c, XID_AUTH, ERR_AUTH_FAILED, 0)
                self._table.close(c, f"authentication by the scheme {request.scheme!r} failed")
                return
            if proof.user:
                self._gate.logged_in(c, proof, frame)
            known = self._reads.tree.visitors[c.session]
            proven = [(b"digest", identity)]
            if proof.subject:
                proven.append((X509, proof.subject))
            if identity in self._super_users:
                proven.append((SUPER, b""))
            new = [one for one in proven if one not in known]
            if len(known) + len(new) > IDENTITIES_MAX:
                self._table.reply(c, XID_AUTH, ERR_AUTH_FAILED, 0)
                return
            if new:
                known += new
                # The client may still be told of other changes, so the event has no zxid.
                self._reads.tree.watches.proved(c.session, self._reads.tree.nodes, NO_ZXID, self._table)
        self._table.reply(c, XID_AUTH, 0, 0)

    # -- reads with a maximum age -----------------------------------------------------------------------

    def read_with_max_age(self, c: Connection, frame: bytes) -> None:
        """Answer a read that says how old the state may be.

        The age counts from now: what is applied until the answer only makes the state younger. If the state is too old
        and a leader is heard, the read waits for its answer, which brings the state up to date.
        """
        try:
            envelope = Envelope.take(Reader(frame[12:]))
        except RemoteProtocolError as broken:
            self._table.refuse(c, str(broken))
            return
        max_age: int | None = None
        is_known = envelope.inner_op not in _NOT_BOUNDED
        for tag, value in envelope.options:
            if tag == TAG_MAX_AGE and len(value) == 8:
                max_age = int.from_bytes(value, "big") * MILLISECOND
            elif tag >= TAG_CRITICAL:
                is_known = False
        if not is_known:
            # Queued, since answers come in the order of the requests.
            c.add_read(LENGTH.pack(8) + frame[4:8] + LENGTH.pack(0), CONFIRMED)
            self._reads.serve(c)
            return
        op = envelope.inner_op
        inner = LENGTH.pack(8 + len(envelope.record)) + frame[4:8] + LENGTH.pack(op) + envelope.record
        age = self._reads.age.at(self._reads.now, self._reads.tree.slot)
        if max_age is None or (age is not None and age <= max_age):
            self._reads.read(c, op, inner)
        elif self.is_alone:
            c.add_read(inner, TOO_OLD)
            self._reads.serve(c)
        else:
            self._reads.read_after_asking(c, inner)

    def _give_up_rounds(self) -> None:
        """Answer the reads that wait for a leader, which is gone or far ahead, by an error."""
        for c in self.local.values():
            if c.queue and c.state == OPEN:
                self._give_up(c)
                if c.buffer or c.paused:
                    self._table.defer(c)

    def _give_up(self, c: Connection) -> None:
        for reads in c.queue:
            if isinstance(reads, Reads) and reads.round > self._reads.confirmed:
                reads.round = TOO_OLD
        self._reads.serve(c)
