"""Sessions of clients: how a connection gets one, which identities it proves, and how it loses the session.

Read `_connect`, `opened`, then `session_moved`. The methods whose names begin with `session_` are called by the state
machine while it applies, for the sessions of all replicas.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Final

from synod.base import SECOND, Micros, RemoteProtocolError, ReplicaId, invariant
from synod.core.tree import (
    SUPER,
    X509,
    X509_LEVEL,
    Tree,
    encode_attach,
    encode_auth,
    encode_create_session,
    slice_owner,
)
from synod.wire import (
    ERR_AUTH_FAILED,
    FRAME_BYTES_MAX,
    decode_auth_request,
    decode_connect_request,
    encode_connect_response,
)

from ._age import StateAge
from ._client_output import LENGTH
from ._connection import AHEAD, ATTACHING, MOVED, NEW, OPEN, Connection
from ._leadership import Leadership
from ._login import proved
from ._options import ReplicaOptions
from ._outbox import Outbox
from ._read_only import SESSION_FIRST, ReadOnlySessions, framed, read_only_field

ELSEWHERE: Final = "the session was attached elsewhere"

REMOVED: Final = "this replica was removed from the cell; others serve its clients"

READ_ONLY: Final = "a majority of the cell's replicas has no room to write, so that it can only read"

MOVED_STAYS: Final = SECOND
"""Time for which a connection stays whose session was attached elsewhere. It is longer than it takes to attach to a
session and to end it, and as long as ZooKeeper's Java client waits at most before it connects again."""


class ClientSessions(ReadOnlySessions):
    """Attaches connections to sessions, and logs the identities that they prove.

    Args:
        origin: this replica's id.
        boot: its boot count.
        draw_secret: returns this many unpredictable bytes; for session passwords.
        age: of the state.
        now: the time.
    """

    def __init__(
        self,
        tree: Tree,
        options: ReplicaOptions,
        *,
        origin: ReplicaId,
        boot: int,
        draw_secret: Callable[[int], bytes],
        age: StateAge,
        now: Micros,
    ) -> None:
        super().__init__(tree, options, boot, age)
        self.draw_secret = draw_secret
        self._left = ""
        self.items: list[bytes] = []
        self.outbox = Outbox(origin, boot, draw_secret)
        """The requests of this replica's clients that are not applied yet."""
        self.applying_at = now
        self.leadership: Leadership | None = None
        """Told what happens to sessions, while this replica serves as the leader."""

    def opened_connection(self, conn: int, address: str, now: Micros) -> None:
        """A client has connected; its connect request comes first."""
        invariant(conn not in self.connections, "a connection's number is used once")
        c = self.connections[conn] = Connection(conn, address, now)
        c.may_ask = not self._options.login_required

    def proved(self, conn: int, subject: bytes, operator: bool) -> None:
        """See `Replica.client_proved`."""
        c = self.connections.get(conn)
        if c is not None and c.state == NEW:
            c.subject, c.operator, c.may_ask = subject, operator, True

    def _connect(self, c: Connection, now: Micros) -> bool:
        """Take the connect request when it is whole. True when frames behind it may be parsed already."""
        data = c.buffer
        if len(data) < 4:
            return False
        (length,) = LENGTH.unpack_from(data)
        if not 0 < length <= FRAME_BYTES_MAX:
            self._refuse(c, f"a connect request of {length} bytes")
            return False
        if len(data) < 4 + length:
            return False
        c.connect_frame, c.buffer = data[4 : 4 + length], data[4 + length :]
        try:
            request = decode_connect_request(c.connect_frame)
        except RemoteProtocolError as broken:
            self._refuse(c, str(broken))
            return False
        c.read_only_asked = request.read_only
        low, high = self._options.session_timeout_ms_min, self._options.session_timeout_ms_max
        c.timeout_ms = min(max(request.timeout_ms, low), high)
        if request.session_id >= SESSION_FIRST and request.session_id not in self.tree.sessions:
            self._session_is_over(c)  # a read-only one, of this replica or another
            return False
        if request.last_zxid_seen > self.tree.zxid:
            c.state = AHEAD
            c.opened_at = now
            c.round = self.reading
            self.reads_gathered = True
            self._ahead[c.id] = c
            return False
        self._attach(c)
        return False

    def _attach(self, c: Connection) -> None:
        if not self._left and self._wants_read_only(c):
            self._open_read_only(c)
            return
        if self.read_only or self._left:
            self.close(c, self._left or READ_ONLY)
            return
        request = decode_connect_request(c.connect_frame)
        c.connect_frame = b""
        c.state = ATTACHING
        if request.session_id == 0:
            c.password = self.draw_secret(16)
            self.items.append(encode_create_session(c.id, c.timeout_ms, hash_password(c.password)))
        else:
            c.password = request.password
            c.attachment = encode_attach(c.id, request.session_id, hash_password(c.password), c.timeout_ms)
            c.sealed_before = self.outbox.last
            self.items.append(c.attachment)

    def admit_ahead(self, now: Micros) -> None:
        """Attach clients whose last state this replica has reached; disconnect those that have waited for too long."""
        for c in list(self._ahead.values()):
            request = decode_connect_request(c.connect_frame)
            if request.last_zxid_seen <= self.tree.zxid:
                del self._ahead[c.id]
                self._attach(c)
            elif self._confirmed >= c.round:
                # Everything that was chosen when it came is applied here: it has seen another cell at these addresses.
                del self._ahead[c.id]
                if request.session_id == 0:
                    self._attach(c)
                else:
                    self._session_is_over(c)
            elif now - c.opened_at >= self._options.client_ahead_wait:
                del self._ahead[c.id]
                self.close(c, "the client has seen a later state than this replica")

    def let_go_of_the_moved(self, now: Micros) -> None:
        """Close connections whose sessions have been attached elsewhere for a while."""
        for c in list(self._moved.values()):
            if not c.opened_at:
                c.opened_at = now
            elif now - c.opened_at >= MOVED_STAYS:
                self.close(c, ELSEWHERE)

    @property
    def moved(self) -> bool:
        """Whether there are connections whose session is attached elsewhere."""
        return bool(self._moved)

    @property
    def ahead(self) -> bool:
        """Whether a client waits for this replica to catch up."""
        return bool(self._ahead)

    def opened(self, conn: int, session: int, attach_epoch: int, timeout_ms: int) -> None:
        """A session was created or attached here; session 0 means: it is over, or the password is wrong."""
        c = self.connections.get(conn)
        if c is None:
            return
        c.attachment = b""
        if c.state != ATTACHING:
            return
        if session == 0:
            self._session_is_over(c)
            return
        c.state = OPEN
        c.session, c.attach_epoch, c.timeout_ms = session, attach_epoch, timeout_ms
        c.slice_owner = slice_owner(session, attach_epoch)
        self._by_session[session] = c
        self._trust(c, c.opened_at)
        self._look_at = min(self._look_at, c.overdue_at)
        c.out.append(framed(encode_connect_response(timeout_ms, session, c.password, read_only_field(c))))
        c.password = b""
        self._mark(c)
        self._state_identities(c)

    def close_for_removal(self) -> None:
        """Close all connections and refuse new ones: a replica that was removed can answer no request."""
        self._left = REMOVED
        self.close_all(REMOVED)

    def smallest_timeout_ms(self) -> int:
        """The shortest session timeout served here, in milliseconds; the configured minimum when there is none."""
        return min((c.timeout_ms for c in self._by_session.values()), default=self._options.session_timeout_ms_min)

    # -- identities -------------------------------------------------------------------------------------

    def _auth(self, c: Connection, xid: int, frame: bytes) -> None:
        """Resolve credentials to an identity; only the identity goes into the log."""
        try:
            request = decode_auth_request(frame[12:])
        except RemoteProtocolError as broken:
            self._refuse(c, str(broken))
            return
        if request.scheme == "ip":
            self._reply(c, xid, 0, 0)  # its address counts since it connected, whatever it sends
            return
        identity, is_user = proved(self.tree, request.scheme, request.auth)
        if identity is None:
            self._reply(c, xid, ERR_AUTH_FAILED, 0)
            self.close(c, f"authentication by the scheme {request.scheme!r} failed")
            return
        c.may_ask = c.may_ask or is_user
        if identity in self.super_users:
            self._state(c, SUPER, b"")
        self.items.append(encode_auth(c.session, c.attach_epoch, xid, request.scheme.encode(), identity))
        c.add_slice(1)

    def _answers_at_once(self, frame: bytes) -> bool:
        """Whether these credentials are answered without the log; then they first wait for earlier requests."""
        try:
            request = decode_auth_request(frame[12:])
        except RemoteProtocolError:
            return True
        return request.scheme == "ip" or proved(self.tree, request.scheme, request.auth)[0] is None

    def _state_identities(self, c: Connection) -> None:
        """Log the identities that the connection shows, before the client's first request."""
        address = c.address.removeprefix("::ffff:").encode()  # of IPv4, on a socket that takes both
        self._state(c, b"ip", address)
        if c.operator:
            self._state(c, SUPER, b"")
        self._state_certificate(c)

    def _state_certificate(self, c: Connection) -> None:
        if c.subject and self.tree.feature_level >= X509_LEVEL:
            self._state(c, X509, c.subject)

    def _state(self, c: Connection, scheme: bytes, identity: bytes) -> None:
        self.items.append(encode_auth(c.session, c.attach_epoch, 0, scheme, identity))
        c.add_slice(0)  # no request, but reads wait behind it

    def level_raised(self) -> None:
        """The cell applies by newer rules from now on: log the identities that only these rules know."""
        for c in self.connections.values():
            if c.state == OPEN and not c.is_local:
                self._state_certificate(c)

    # -- told by the state machine while it applies -----------------------------------------------------

    def session_opened(self, session: int, timeout_ms: int) -> None:
        """Some replica opened a session."""
        if self.leadership is not None:
            self.leadership.session_opened(session, timeout_ms, self.applying_at)

    def sessions_touched(self, sessions: list[int]) -> None:
        """Logged frames showed that the sessions' clients live."""
        if self.touches.refused:
            for session in sessions:
                if session in self.touches.refused:
                    self.touches.ask_again(session)
        if self.leadership is not None:
            self.leadership.sessions_touched(sessions, self.applying_at)

    def session_awake(self, session: int) -> None:
        """The session is marked silent no longer: the leader acknowledges its touches again."""
        if session in self.touches.refused:
            self.touches.ask_again(session)

    def session_moved(self, session: int, attach_epoch: int) -> None:
        """The session is attached to another connection: close an older one here.

        If the older connection has no request under way, it first stays for a moment, and its client is not heard. A
        client that is disconnected attaches again at once, and would take the session back from one that is about to
        end it. As with ZooKeeper, it learns of the end instead.
        """
        c = self._by_session.get(session)
        if c is not None and c.attach_epoch != attach_epoch:
            if c.outstanding or session in self._moved:
                self.close(c, ELSEWHERE)
            else:
                del self._by_session[session]
                c.state = MOVED
                c.opened_at = 0
                self._moved[session] = c
        if session in self.touches.refused:
            self.touches.ask_again(session)
        if self.leadership is not None:
            self.leadership.session_moved(session, self.tree.sessions[session].timeout_ms, self.applying_at)

    def session_ended(self, session: int) -> None:
        """The session was closed or has expired."""
        for c in (self._by_session.get(session), self._moved.get(session)):
            if c is not None:
                self.close(c, "the session is over")
        self.touches.ended(session)
        if self.leadership is not None:
            self.leadership.session_ended(session)


def hash_password(password: bytes) -> bytes:
    """The hash of a session's password, which the log and the state hold in its place."""
    return hashlib.blake2b(password, digest_size=16, person=b"synod session").digest()
