"""The state machine of a client's session: requests in, bytes out, plus the lease that makes locks safe.

A session outlives its connections. This module has no I/O, clock or randomness, so that the asyncio driver, tests and
the simulator can all *host* it. The host connects when `dial()` returns an address, passes incoming bytes to
`received()`, sends the bytes of `data_to_send()`, calls `tick()` at `next_deadline()`, and handles the `events()`.

    CONNECTING --handshake--> CONNECTED --lost--> SUSPENDED --handshake--> CONNECTED
                                  |                   |
                                  +----- rejected ----+--> EXPIRED --> CONNECTING (a new session)
    any --close--> CLOSED

SUSPENDED is Chubby's jeopardy: the session may still exist in the cell, but this client is not connected. The client's
*lease* runs from the time at which it sent the last acknowledged ping. The cell measures the session timeout from the
arrival of that ping, which is later. So the session's locks and ephemerals are safe until the lease ends, whatever the
network does (see `_keepalive`).

A login that the cell accepted once and now rejects closes the client. If the login is `replaceable`, only the session expires, and
the client stays CONNECTING until the cell accepts a login again (see `connection/_revocation`).

Start with `Session.submit` and `received`. `_drop` decides what a lost connection means for the requests in flight, and
`_on_ping_response` renews the lease.

Ref: Burrows 2006 s2.8 (KeepAlives, jeopardy, grace period); Hunt 2010 s2.2 (FIFO client order).

Differs: Chubby's master grants each lease; here the lease is the negotiated timeout less a margin for clock drift.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from synod.base import (
    MILLISECOND,
    SECOND,
    Address,
    BadArguments,
    ConnectionLoss,
    Micros,
    NotApplied,
    OperationTimeout,
    QuotaExceeded,
    RemoteProtocolError,
    Rng,
    SessionExpired,
    SynodError,
    UserError,
)
from synod.base._internal import WANTS_TIME
from synod.client._errors import Unavailable
from synod.wire import (
    AUTH_TYPE_REASONS,
    ERR_AUTH_FAILED,
    ERR_NO_AUTH,
    ERR_NO_NODE,
    ERR_QUOTA_EXCEEDED,
    ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH,
    ERR_SESSION_EXPIRED,
    ERR_TOO_OLD,
    EVENT_NONE,
    FRAME_BYTES_MAX,
    OK,
    OP_AUTH,
    OP_CLOSE_SESSION,
    OP_EXISTS,
    OP_EXTENSION,
    OP_PING,
    OP_REMOVE_WATCHES,
    PASSWORD_BYTES,
    READ_ONLY_ALWAYS,
    STATE_CLOSED,
    STATE_DISCONNECTED,
    STATE_EXPIRED,
    TAG_MAX_AGE,
    WRITE_OPS,
    XID_AUTH,
    XID_MAX,
    XID_MIN,
    XID_NOTIFICATION,
    XID_PING,
    XID_SET_WATCHES,
    AuthRequest,
    ConnectRequest,
    Envelope,
    Multi,
    Reader,
    Request,
    WatcherEvent,
    decode_connect_response,
    decode_reply,
    encode_connect_request,
    encode_connect_response,
    encode_request,
    frame,
    framed,
    pack_int,
    pack_long,
    take_event,
)

from ._chroot import Chroot
from ._error_messages import READ_ONLY_CURE, beyond_rights, describe, refused, revoked, too_large, too_old
from ._event_zxids import EventZxids
from ._hosts import Hosts
from ._keepalive import PING_SHARE, Keepalive
from ._pending import Answer, Changed, Event, LeaseExpired, Pending, State, WatchFired, makes_ephemerals
from ._replies import OversizedReply, ReplyBuffer
from ._watches import DATA, EXIST, RESTORE_BYTES, CoalescedEvent, Watcher, WatchTable, type_of

DEFAULT_TIMEOUT_S: Final = 10.0
"""Seconds that a request waits for its response, unless the client or the call gives another timeout."""

DEFAULT_SESSION_TIMEOUT_MS: Final = 10_000
"""Session timeout in milliseconds that a client requests, unless it is given another one."""

_IDLE: Final = 0
_DIALING: Final = 1
_HANDSHAKE: Final = 2
_OPEN: Final = 3

_REFUSAL: Final = "the cell no longer accepts its credentials"
_REJECTED: Final = "the cell no longer accepts the credentials"

RECORD_BYTES_MAX: Final = FRAME_BYTES_MAX - 8
"""Maximum size of a request record: a frame less its 8-byte header."""

REPLY_BYTES_MAX: Final = 16 * 1024 * 1024
"""Maximum size of a reply. The server does not limit the length of a list of children, so the client does."""

CLOSE_TIME: Final = SECOND
"""How long `close` tries to end the session, if necessary over several connections. After that the session ends by its
timeout."""

ABANDONED_WATCHES_MAX: Final = 1_024
"""Maximum number of watches on the server that no caller here waits for; beyond it half of them are removed. That takes
few requests, and stays far below the 65,536 watches that a replica accepts from one connection."""

DEADLINE_SCAN_INTERVAL: Final = 10 * MILLISECOND
"""Minimum time between two scans for overdue requests. Each scan visits all waiting requests: ten thousand
take a millisecond."""

SHORT_LIFE: Final = SECOND
"""A connection that breaks within this time after the handshake counts as short-lived. After two in a row, the next
attempt waits for a backoff."""

REJECTED_TOKEN_PAUSE: Final = 60 * SECOND
"""Time after which a rejected token is tried again, because the replica may not have known of it yet. Each attempt opens a
session in the cell, so attempts are rare."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionOptions:
    """Options of a session.

    Args:
        session_timeout_ms: the requested timeout; the cell may grant another one.
        in_flight_requests_max: maximum number of requests sent and not answered; further ones wait in the client.
        waiting_requests_max: maximum number of requests not sent yet; further ones are rejected.
        last_zxid_seen: a replica whose state is older than this zxid may not serve the session.
        read_only: ask for a read-only session, which one replica holds and the cell does not know. It ends with its
            connection, and the next one takes its place unnoticed.
        start_timeout: how long the caller waits for the first connection; None is no limit.
        chroot: the znode that this session sees as `/`; empty for none.
        preferred: the replica to try first; see `Hosts`.
    """

    session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS
    in_flight_requests_max: int = 1_000
    waiting_requests_max: int = 100_000
    last_zxid_seen: int = 0
    read_only: bool = False
    start_timeout: Micros | None = None
    chroot: str = ""
    preferred: Address | None = None


class Session:
    """One client's session, over any number of successive connections.

    Args:
        addresses: of the cell's replicas.
        options: see `SessionOptions`.
        rng: random numbers for the order of the addresses and the backoff.
        now: time of the host's monotonic clock, which must continue while the machine is suspended.
        session_id: with `password`: resume this session instead of opening one.

    Invariant: `in_flight` holds the requests sent on this connection, in order; responses come in that order.
    Invariant: no request in `waiting` was sent before, except reads, which are safe to repeat.
    """

    def __init__(
        self,
        addresses: Sequence[Address],
        *,
        options: SessionOptions,
        rng: Rng,
        now: Micros,
        session_id: int = 0,
        password: bytes = b"",
    ) -> None:
        self.options = options
        self.hosts = Hosts(addresses, rng, options.preferred)
        self._chroot = Chroot(options.chroot) if options.chroot else None
        self.state: State = "connecting"
        self.session_id = session_id
        self.password = password
        self._expired_password = bytes(PASSWORD_BYTES)  # names the cell, so that a second cell opens no new session
        self._alive = Keepalive(options.session_timeout_ms * MILLISECOND, now)
        self.last_zxid = options.last_zxid_seen
        self._event_zxids = EventZxids()
        # While watches are being set again after a reconnect: the last zxid seen while they were known to be set, and
        # the number of unanswered SetWatches frames.
        self._watching_since: int | None = None
        self._watches_unanswered = 0
        self.address: Address | None = None
        self.in_flight: deque[Pending] = deque()
        self.waiting: deque[Pending] = deque()
        self.watches = WatchTable()
        self.hang_up = False
        self.can_write = True
        self.is_gone: Callable[[Any], bool] = _never_gone  # whether a sink's owner has stopped waiting; set by the host
        self.on_time: Callable[[int, Micros, Micros], None] | None = None  # see `AgreedTime.note`; set by the host
        self.failure = ""  # why the last attempt to connect failed
        self.relied_on = False  # whether any lock or other lease depends on the session; set by the host
        self._has_ephemerals = session_id != 0  # a resumed session may have some
        self._now = now  # the time of the host's last call
        self._phase = _IDLE
        self._dial: tuple[Address, Micros] | None = None
        self._dialled = self.hosts.addresses[0]  # the address of the current or last connection
        self.target = ""  # the same address, for messages
        self._attempt_deadline: Micros = 0
        self._replies = ReplyBuffer(REPLY_BYTES_MAX)
        self._out: list[bytes] = []
        self._events: list[Event] = []
        self._xid = 0
        self._is_new = False  # whether no request was answered in this session yet
        self._greeted_at: Micros = 0
        self._short_lives = 0  # connections in a row that broke soon after the handshake
        self._credentials: list[tuple[AuthRequest, Pending]] = []
        self._auths: deque[Pending] = deque()
        self._closing: Pending | None = None
        self.refusal = ""
        """Why the cell has ended this client, or why the client has no session until the cell accepts its login again."""
        self.awaits_token = False  # the login was rejected, and the pause before the next attempt is not over
        self._replaceable_login: Pending | None = None
        self._overdue_at: Micros | None = None
        self._is_local = False  # the session is a read-only one, of one replica
        self._current_at: Micros | None = None  # the state there holds all writes before this moment

    # -- called by the host's event loop --------------------------------------------------------------

    def events(self) -> list[Event]:
        """Return what has happened since the last call, in order."""
        events, self._events = self._events, []
        return events

    def put_back(self, events: list[Event]) -> None:
        """Return events that were taken and not handled: they come first next time."""
        self._events[:0] = events

    def data_to_send(self) -> bytes:
        """Return the bytes to send on the connection."""
        if not self._out:
            return b""
        out, self._out = self._out, []
        return out[0] if len(out) == 1 else b"".join(out)

    def dial(self, now: Micros) -> Address | None:
        """Return the address to connect to now; None when there is a connection, or the backoff is not over."""
        self._now = now
        if self._phase != _IDLE or self.state == "closed":
            return None
        if self._dial is None:
            address, pause = self.hosts.next()
            if self._short_lives > 1:
                pause = max(pause, self.hosts.pause(self._short_lives))
            self._dial = (address, now + pause)
        address, due = self._dial
        if now < due:
            return None
        self._dial = None
        self._phase = _DIALING
        self.awaits_token = False
        self.hang_up = False
        self._aim(address)
        return address

    def resolved(self, name: Address, found: Sequence[Address]) -> Address:
        """Note the addresses of the host name that `dial` returned; returns the one to connect to now."""
        address = self.hosts.resolved(name, found)
        self._aim(address)
        return address

    def _aim(self, address: Address) -> None:
        self.address = self.hosts.name_of(address)
        self.target = str(address) if address == self.address else f"{self.address} ({address.host})"
        self._dialled = address
        # A replica that hangs must not cost the session: at least half of the timeout is left for the other replicas.
        patience = self.timeout // max(2, self.hosts.count)
        if self.options.start_timeout is not None and not self.session_id and not self.failure and self.hosts.count > 1:
            patience = min(patience, self.options.start_timeout // 2)  # nor must it cost the start
        self._attempt_deadline = self._now + max(patience, SECOND // 5)

    def next_deadline(self) -> Micros | None:
        """Return when `tick` or `dial` must be called next; None if nothing is due."""
        due: list[Micros] = []
        if self._phase == _IDLE:
            if self.state != "closed":
                due.append(self._dial[1] if self._dial else 0)
        elif self._phase == _OPEN:
            due.append(self._alive.deadline)
        else:
            due.append(self._attempt_deadline)
        if self._alive.holds:
            due.append(self._alive.lease_deadline)
        if self._overdue_at is not None:
            due.append(self._overdue_at)
        return min(due, default=None)

    @property
    def timeout(self) -> Micros:
        """The session timeout."""
        return self._alive.timeout

    @property
    def lease_deadline(self) -> Micros:
        """Until when no other client can get the locks of this session."""
        return self._alive.lease_deadline

    @property
    def keepalive(self) -> Keepalive:
        """The owner of `lease_deadline`. It stays the same object in later sessions."""
        return self._alive

    # -- called for the user --------------------------------------------------------------------------

    def submit(
        self,
        request: Request,
        *,
        path: str,
        take: Callable[[Reader], Any] | None,
        sink: object,
        deadline: Micros | None = None,
        watcher: Watcher | None = None,
        kind: int = DATA,
        repeatable: bool = False,
        max_age: Micros | None = None,
        in_chroot: bool = True,
    ) -> Pending:
        """Send a request as soon as possible, after all earlier ones.

        Args:
            request: the request's record.
            path: for error messages, and for the watch.
            take: reads the reply's body; None when it has none.
            sink: returned with the `Answer`.
            deadline: without a response by then, the request fails.
            watcher: registered when the reply shows that the server has set the watch.
            kind: DATA or CHILD: what the watcher watches.
            repeatable: whether the request is a read, which is sent again after a lost connection.
            max_age: the maximum staleness of a read; None if that does not matter.
            in_chroot: whether the paths are below the chroot, if there is one. A watch must be.

        Raises:
            UserError: the session is closed, or only reads; nothing was sent.
            BadArguments: the request is too large; nothing was sent.
            QuotaExceeded: too many requests wait already; nothing was sent.
            TypeError: an argument has the wrong type, such as text instead of bytes; nothing was sent.
        """
        op = request.op
        if self._closing is not None or self.state == "closed":
            self._refuse(op, path)
        if self.options.read_only and op in WRITE_OPS:
            raise UserError(f"{describe(op, path)}: this client is read-only. Nothing was sent. {READ_ONLY_CURE}")
        if len(self.waiting) >= self.options.waiting_requests_max:
            raise QuotaExceeded(
                f"{describe(op, path)}: {len(self.waiting)} requests are already queued. Nothing was sent. Send fewer "
                "requests concurrently."
            )
        try:
            if self._chroot is not None and in_chroot:
                request, take = self._chroot.request(request), self._chroot.take(request, take)
            record = request.encode()
        except (TypeError, AttributeError) as wrong:
            raise TypeError(
                f"{describe(op, path)}: an argument has the wrong type ({wrong}). Nothing was sent. Data must be "
                "bytes, so encode strings first."
            ) from wrong
        if max_age is not None:
            bound = (TAG_MAX_AGE, pack_long(max(0, max_age) // MILLISECOND))
            record = Envelope(op, record, (bound,)).encode()
        # The request that sets the watch again on the next connection must fit into a frame as well.
        if len(record) + (RESTORE_BYTES if watcher is not None else 0) > RECORD_BYTES_MAX:
            raise BadArguments(too_large(op, path, len(record)))
        pending = Pending(op, path, record, take, sink, deadline, watcher, kind, repeatable=repeatable)
        pending.max_age = max_age
        self._has_ephemerals = self._has_ephemerals or makes_ephemerals(request)
        self.waiting.append(pending)
        self._send_waiting()
        self._watch_deadline(deadline)
        return pending

    def _refuse(self, op: int, path: str) -> NoReturn:
        why = f" ({self.refusal})" if self.refusal else ""
        raise UserError(f"{describe(op, path)}: this client was closed{why}. Nothing was sent. Create a new client.")

    def cancel(self, pending: Pending) -> None:
        """Forget a request whose caller has gone away: it is not sent if it still waits, and its response is dropped."""
        pending.done = True
        pending.sink = None
        pending.watcher = None

    def is_under_way(self, sink: object) -> bool:
        """Whether the request with this sink was sent and is not answered yet."""
        return any(pending.sink is sink for pending in self.in_flight)

    def add_auth(
        self,
        scheme: str,
        credentials: bytes,
        *,
        sink: object,
        deadline: Micros | None = None,
        replaceable: bool = False,
    ) -> Pending:
        """Authenticate on this connection and on every later one.

        `replaceable` says that the host will call `renew_auth` if the cell stops accepting these credentials.

        Raises:
            UserError: the session is closed; nothing was sent.
            BadArguments: the credentials are too large; nothing was sent, and nothing will be.
        """
        if self.is_over:
            self._refuse(OP_AUTH, scheme)
        request = AuthRequest(scheme, credentials)
        record = request.encode()
        if len(record) > RECORD_BYTES_MAX:
            raise BadArguments(
                f"{describe(OP_AUTH, scheme)}: the credentials are too large ({len(record)} bytes). Nothing was sent."
            )
        pending = Pending(OP_AUTH, scheme, record, None, sink, deadline, None, DATA, repeatable=True)
        self._credentials.append((request, pending))
        if replaceable:
            self._replaceable_login = pending
        if self._phase == _OPEN:
            self._send_auth(pending)
        self._watch_deadline(deadline)
        return pending

    def renew_auth(self, scheme: str, before: bytes, now: bytes) -> None:
        """Send these credentials from the next connection on, instead of the earlier ones."""
        renewed = AuthRequest(scheme, now)
        for index, (_, pending) in enumerate(self._credentials):
            if pending.record == AuthRequest(scheme, before).encode():
                pending.record = renewed.encode()
                self._credentials[index] = (renewed, pending)
        if self.awaits_token and now != before:
            self.awaits_token, self._dial = False, None  # ends the pause

    def _watch_deadline(self, deadline: Micros | None) -> None:
        if deadline is not None and (self._overdue_at is None or deadline < self._overdue_at):
            self._overdue_at = deadline

    def unwatch(self, path: str, watcher: Watcher) -> bool:
        """Never call this watcher again. Returns True when there is something to send.

        The watch stays on the server, as most watches fire soon; when many are left over, they are removed there.
        """
        self.watches.remove(path, watcher)
        if self.watches.abandoned <= ABANDONED_WATCHES_MAX:
            return False
        self._remove_abandoned(ABANDONED_WATCHES_MAX // 2)
        return True

    def _remove_abandoned(self, count: int) -> None:
        """Remove abandoned watches from the server, without waiting for the responses."""
        if self._phase != _OPEN:
            return  # on the next connection they are not set again
        restore = {(type_of(p.kind), p.path) for p in self.in_flight if p.sets_watch}
        for request in self.watches.take_abandoned(count, restore):
            record = self._in_cell(request).encode()
            removal = Pending(OP_REMOVE_WATCHES, request.path, record, None, None, None, None, DATA, repeatable=True)
            removal.done = True
            self._send(removal)

    def _in_cell(self, request: Request) -> Request:
        return request if self._chroot is None else self._chroot.request(request)

    def set_writable(self, writable: bool) -> None:
        """Note whether the connection accepts more bytes at the moment."""
        self.can_write = writable
        self._send_waiting()

    def close(self, sink: object, now: Micros) -> None:
        """End the session at the cell, after all requests that were sent; requests not sent yet fail.

        When there is no connection, or it breaks before the cell has answered, every address is tried once more, within
        `CLOSE_TIME`.
        """
        if self.is_over:
            self._events.append(Answer(sink, None, None))
            return
        for pending in self._take_waiting():
            self._fail(pending, NotApplied(f"{pending.name}: the client was closed. Nothing was sent."))
        closing = Pending(OP_CLOSE_SESSION, "", b"", None, sink, now + CLOSE_TIME, None, DATA, repeatable=False)
        self._closing = closing
        over = not self.session_id or now >= self.lease_deadline  # never opened, or about to expire at the cell
        self._expire_lease()  # the cell may grant a lock to the next client before its response arrives here
        if self._phase == _OPEN:
            self._send(closing)
        elif over:
            self._finish(
                "the client was closed while disconnected, so its session will expire after the session timeout"
            )
            return
        self._watch_deadline(now + CLOSE_TIME)

    def age(self, now: Micros) -> Micros | None:
        """Return how old the state is at most that a read-only session reads; None if that is unknown."""
        return None if self._current_at is None else now - self._current_at

    @property
    def is_over(self) -> bool:
        """Whether the host has closed or left the session, or it cannot continue: nothing more is sent."""
        return self.state == "closed" or self._closing is not None

    def left_to_parent(self) -> None:
        """Close this copy in a child process, without events: the session belongs to the parent."""
        self.state = "closed"
        self._alive.lease_deadline = 0

    def end_lease(self) -> None:
        """End the lease without events, because the host has stopped and the cell is about to expire the session."""
        self._alive.lease_deadline = 0

    def tell_leaving(self) -> None:
        """End the watches, because the host will leave the session soon and their callers must know now."""
        self._end_watches(STATE_CLOSED)

    def abandon(self) -> None:
        """Close this client without ending the session at the cell: another client may resume it."""
        if self.state == "closed":
            return
        self._phase = _IDLE
        self.state = "closed"
        self.hang_up = True
        self._alive.holds = False
        self._overdue_at = None
        for pending in self.in_flight:
            self._fail(
                pending,
                ConnectionLoss(
                    f"{pending.name}: the client was detached. The operation may or may not have been applied."
                ),
            )
        self.in_flight.clear()
        self._fail_waiting("the client was detached")
        self._end_watches(STATE_CLOSED)
        self._events.append(Changed("closed", "the session was left for another client to resume"))

    # -- called for the network -----------------------------------------------------------------------

    def dialled(self, now: Micros) -> None:
        """Begin the handshake on the connection that `dial` asked for."""
        if self._phase != _DIALING:
            return
        self._now = now
        self._phase = _HANDSHAKE
        self._greeted_at = now
        self._replies = ReplyBuffer(REPLY_BYTES_MAX)
        asked = ConnectRequest(
            self.last_zxid,
            self.options.session_timeout_ms,
            0 if self._is_local else self.session_id,
            self.password or self._expired_password,
            READ_ONLY_ALWAYS if self.options.read_only else 0,
        )
        self._out = [framed(encode_connect_request(asked) + (b"" if self.on_time is None else WANTS_TIME))]

    def lost(self, reason: str) -> None:
        """Note that the connection broke, or could not be made."""
        if self._phase != _IDLE:
            self._drop(reason)

    def received(self, data: bytes, now: Micros) -> None:
        """Process bytes of the connection, in any pieces."""
        if self._phase not in (_HANDSHAKE, _OPEN):
            return
        self._alive.heard_at = self._now = now
        try:
            for body in self._replies.feed(data):
                if self._phase == _OPEN:
                    if type(body) is bytes:
                        self._on_frame(body, now)
                    elif isinstance(body, OversizedReply):
                        self._too_long(body, now)
                elif self._phase == _HANDSHAKE:
                    self._replies.greeted()
                    self._on_handshake(body if isinstance(body, bytes) else body.header, now)
        except RemoteProtocolError as broken:
            self._drop(f"{self.target} violated the protocol: {broken}")
        if self._phase == _OPEN:
            self._send_waiting()
        # Last, because the bytes may contain the response to a ping that renews the lease of a process that was paused.
        self._check_lease(now)

    def tick(self, now: Micros) -> None:
        """Run the timers: check the lease and the deadlines, send a ping."""
        self._now = now
        self._check_lease(now)
        if self._phase == _OPEN:
            if now >= self._alive.deadline:
                if self._alive.pings:
                    self._drop(f"{self.target} stopped responding")
                else:
                    self._send_ping(now)
        elif self._phase != _IDLE and now >= self._attempt_deadline:
            self._drop(f"{self.target} did not respond in time")
        if self._overdue_at is not None and now >= self._overdue_at:
            self._fail_overdue(now)

    # -- sending --------------------------------------------------------------------------------------

    def _send_waiting(self) -> None:
        room = self.options.in_flight_requests_max - len(self.in_flight)
        while self.waiting and room > 0 and self._phase == _OPEN and self.can_write and not self.refusal:
            pending = self.waiting.popleft()
            if not pending.done and not self.is_gone(pending.sink):
                self._send(pending)
                room -= 1

    def _send(self, pending: Pending) -> None:
        self._xid = self._xid + 1 if self._xid < XID_MAX else XID_MIN
        pending.xid = self._xid
        pending.sent_at = self._now
        self.in_flight.append(pending)
        self._out.append(frame(pending.xid, pending.op if pending.max_age is None else OP_EXTENSION, pending.record))

    def _send_ping(self, now: Micros) -> None:
        before = sum(len(pending.record) for pending in self.in_flight)
        self._alive.sent(now, before, interval_max=SECOND if self._is_local else None)
        self._out.append(frame(XID_PING, OP_PING))
        if not self._alive.vouched and (self.relied_on or self._has_ephemerals):
            self._prove()

    def _prove(self) -> None:
        """Send a write that changes nothing: its response shows that the ensemble keeps the session."""
        empty = Multi(())
        proof = Pending(empty.op, "", empty.encode(), None, None, None, None, DATA, repeatable=True)
        proof.done = proof.proves = True
        self._send(proof)

    @property
    def is_apache_zookeeper(self) -> bool:
        """Whether `answers_for_itself` was called."""
        return not self._alive.vouched

    def answers_for_itself(self) -> None:
        """Note that the server is Apache ZooKeeper's, so that its responses to pings do not renew the lease."""
        self._alive.vouched = False
        if self._phase == _OPEN:
            self._alive.prolong(self._greeted_at)
            self._check_lease(self._now)

    def _send_auth(self, pending: Pending) -> None:
        self._auths.append(pending)
        self._out.append(frame(XID_AUTH, OP_AUTH, pack_int(AUTH_TYPE_REASONS) + pending.record[4:]))

    # -- receiving ------------------------------------------------------------------------------------

    def _on_handshake(self, body: bytes, now: Micros) -> None:
        response = decode_connect_response(body)
        if response.timeout_ms <= 0 or response.session_id == 0:
            if self._closing is not None:
                self._finish("the session was closed")
            elif self.session_id:
                self._expire("the cell reports that the session has expired")
            else:
                self._drop(f"{self.target} refused to open a session")
            return
        if self.session_id and response.session_id != self.session_id and not self._is_local:
            raise RemoteProtocolError(f"asked for session {self.session_id:#x}, got {response.session_id:#x}")
        self.hosts.succeeded(self._dialled)
        ending = Reader(body[len(encode_connect_response(*response)) :])
        if self.on_time is not None and ending.left >= 8:
            self.on_time(ending.take_long(), self._greeted_at, now)
        self._is_new = self._is_new or not self.session_id
        self.session_id, self.password = response.session_id, response.password
        self._is_local = response.read_only == READ_ONLY_ALWAYS
        self._alive.timeout = response.timeout_ms * MILLISECOND
        self._phase = _OPEN
        if self._closing is not None:
            self._send(self._closing)
            return
        self.failure = ""
        # The response to the first ping says how old the state is.
        self._alive.connected(
            self._greeted_at, now if self._is_local else self._greeted_at + self.timeout // PING_SHARE
        )
        self._check_lease(now)
        for _, pending in self._credentials:
            self._send_auth(pending)
        if self._watching_since is None:
            self._watching_since = self.last_zxid
        self._watches_unanswered = 0
        for watches in self.watches.restore(self._watching_since, len(self.options.chroot)):
            self._out.append(encode_request(XID_SET_WATCHES, self._in_cell(watches)))
            self._watches_unanswered += 1
        if not self._watches_unanswered:
            self._watching_since = None
        if not self.refusal:  # otherwise the response to the login decides
            self._announce_connection()

    def _announce_connection(self) -> None:
        self._set_state("connected", f"{self.target} serves session {self.session_id:#x}")

    def _on_frame(self, body: bytes, now: Micros) -> None:
        header, reader = decode_reply(body)
        if (header.zxid > self.last_zxid or self._is_new) and header.zxid > 0 and header.xid != XID_NOTIFICATION:
            # Events do not count: the connection may break before the next event of the same transaction. The first
            # answer of a session may lower the zxid: then another cell was created at the same addresses.
            self.last_zxid = header.zxid
            self._is_new = False
        if header.xid > 0:
            self._on_response(header.xid, header.err, reader, now)
        elif header.xid == XID_NOTIFICATION:
            event = take_event(reader) if self._chroot is None else self._chroot.event(take_event(reader))
            event = self._event_zxids.stamp(event, header.zxid)
            if self._watching_since is not None:
                event = CoalescedEvent(*event)
            watchers = self.watches.fire(event)
            if watchers:
                self._events.append(WatchFired(watchers, event))
        elif header.xid == XID_PING:
            if self._is_local and self._alive.pings and reader.left:
                age_ms = reader.take_long()
                self._current_at = self._alive.pings[0] - age_ms * MILLISECOND if age_ms >= 0 else None
            elif self.on_time is not None and self._alive.pings and reader.left >= 8:
                self.on_time(reader.take_long(), self._alive.pings[0], now)
            self._on_ping_response(now)
        elif header.xid == XID_AUTH:
            self._on_auth_response(header.err)
        elif header.xid == XID_SET_WATCHES:
            self._watches_unanswered -= 1
            if self._watches_unanswered == 0:
                self._watching_since = None
            if header.err != OK:
                self._end_watches(STATE_DISCONNECTED)  # their callers read again, and get the error
        else:
            raise RemoteProtocolError(f"received a reply with the unknown xid {header.xid}")

    def _on_response(self, xid: int, err: int, reader: Reader, now: Micros) -> None:
        if not self.in_flight or self.in_flight[0].xid != xid:
            raise RemoteProtocolError(f"received the reply to request {xid} out of order")
        pending = self.in_flight.popleft()
        if pending is self._closing:
            if err in (OK, ERR_SESSION_EXPIRED):
                self._finish("the session was closed")
            else:
                self._drop(f"{self.target} did not close the session (error {err})")
            return
        if pending.sets_watch:
            if err == ERR_QUOTA_EXCEEDED and self.watches.abandoned and not pending.done:
                # Free up quota: remove the watches that no caller here waits for, then try again.
                self._remove_abandoned(self.watches.abandoned)
                self._send(pending)
                return
            if err == OK or (err == ERR_NO_NODE and pending.op == OP_EXISTS):
                self._watch_is_set(pending, pending.kind if err == OK else EXIST)
        if err == OK:
            if pending.proves and not self._alive.vouched:
                self._alive.prolong(pending.sent_at)
                self._check_lease(now)
            if pending.done:
                return
            try:
                value = None if pending.take is None else pending.take(reader)
            except RemoteProtocolError as broken:
                self._fail(
                    pending, pending.unreadable(RemoteProtocolError, f"the response cannot be parsed ({broken})")
                )
            except SynodError as refusal:  # a transaction reports its errors in the body
                self._fail(pending, refusal)
            else:
                pending.done = True
                self._events.append(Answer(pending.sink, value, None))
            return
        if err == ERR_TOO_OLD and reader.left:
            age_ms = reader.take_long()
            if not pending.done and 0 <= age_ms * MILLISECOND <= (pending.max_age or 0):
                self._send(pending)  # it has waited for a leader, which is gone, and the state is young enough by now
            else:
                self._fail(pending, too_old(pending.op, pending.path, age_ms))
            return
        if err == ERR_NO_AUTH and reader.left:
            self._fail(pending, beyond_rights(pending.op, pending.path, reader.take_string()))
            return
        size, user = len(pending.record), self._user()
        self._fail(pending, refused(pending.op, pending.path, err, watching=pending.sets_watch, size=size, user=user))
        if err == ERR_SESSION_EXPIRED:
            self._expire("the cell reports that the session has expired")
        elif err == ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH:
            while self.in_flight:  # the replica closes the connection without reading the later requests
                behind = self.in_flight.popleft()
                self._fail(behind, refused(behind.op, behind.path, err, user=user))
            self._drop(f"{self.target} requires a login")

    def _user(self) -> str:
        """Return the name with which this client logs in, or an empty one. The token follows it after a colon."""
        names = (known.auth.partition(b":")[0] for known, _ in self._credentials if known.scheme == "digest")
        return next(names, b"").decode(errors="replace")

    def _watch_is_set(self, pending: Pending, kind: int) -> None:
        if pending.watcher is None or pending.done or self.is_gone(pending.sink):
            self.watches.abandon(kind, pending.path)
        else:
            self.watches.add(kind, pending.path, pending.watcher)

    def _too_long(self, reply: OversizedReply, now: Micros) -> None:
        """Fail the request whose response is too long, and continue with the connection."""
        header, reader = decode_reply(reply.header)
        if self.in_flight and self.in_flight[0].xid == header.xid:
            pending = self.in_flight[0]
            what = f"the response has {reply.length} bytes, but this client accepts at most {REPLY_BYTES_MAX}"
            failure = pending.unreadable(QuotaExceeded, what)
            if isinstance(failure, QuotaExceeded):
                failure.passes = False
            self._fail(pending, failure)
        self._on_response(header.xid, header.err, reader, now)

    def _on_ping_response(self, now: Micros) -> None:
        """Renew the lease, counted from when the ping was sent: the cell cannot have received it earlier."""
        sent_at = self._alive.answered()
        self._short_lives = 0
        if self._alive.vouched:
            self._alive.prolong(sent_at)
            self._check_lease(now)

    def _on_auth_response(self, err: int) -> None:
        if not self._auths:
            raise RemoteProtocolError("received a response to an authentication request that was never sent")
        pending = self._auths.popleft()
        if err == OK:
            if not pending.done:
                pending.done = True
                self._events.append(Answer(pending.sink, None, None))
            elif self.refusal and pending is self._replaceable_login and self._closing is None:
                self.refusal = ""
                self._announce_connection()
            return
        if pending.done and all(known is not pending for _, known in self._credentials):
            return  # its caller has given up before, and the next connection does without them
        if err != ERR_AUTH_FAILED and pending.done:
            self._drop(f"{self.target} cannot verify the {pending.path} credentials at the moment (error {err})")
            return
        if pending.done and pending is self._replaceable_login:
            self._await_token()
            return
        self._credentials = [c for c in self._credentials if c[1] is not pending]
        if not pending.done:
            self._fail(pending, refused(OP_AUTH, pending.path, err))
            return
        # They were accepted once. Without them the cell would apply other permissions than the caller expects.
        self.refusal = _REFUSAL
        self._drop(_REJECTED)
        self._finish(f"the cell no longer accepts the {pending.path} credentials, so the client needs new ones")

    def _await_token(self) -> None:
        """End the session after a rejected login, and put off the next attempt until `renew_auth` brings another token."""
        if self.refusal and self._closing is None:  # the host never learned of this attempt's session
            self._forget_session()
            self._drop(_REJECTED)
        else:
            self.refusal = _REFUSAL
            for pending in (*self.in_flight, *self.waiting):
                if pending.deadline is not None and (pending.repeatable or not pending.xid):
                    self._fail(pending, Unavailable(revoked(pending.name)))
            self._expire(_REJECTED)
        self.awaits_token = True
        self._dial = (self.hosts.next()[0], self._now + REJECTED_TOKEN_PAUSE)

    # -- disconnection and expiry ---------------------------------------------------------------------

    def _drop(self, reason: str) -> None:
        """Give up the connection. Reads in flight are sent again; writes in flight fail with an unknown outcome.

        A write that waited behind a lost one is not sent on the next connection, because it may depend on the lost one:
        the `ready` znode of Hunt 2010 s2.3 says that all writes before it were applied.
        """
        if self._phase == _OPEN:
            self._short_lives = self._short_lives + 1 if self._now - self._greeted_at < SHORT_LIFE else 0
        self._phase = _IDLE
        self.hang_up = True
        self.failure = reason
        self._out.clear()
        self._alive.pings.clear()
        self._auths.clear()
        under_way, self.in_flight = self.in_flight, deque()
        again = [p for p in under_way if p.repeatable and not p.done]
        self.can_write = True
        if any(not p.repeatable for p in under_way):
            behind = [p for p in self.waiting if not p.repeatable]
            self.waiting = deque(p for p in self.waiting if p.repeatable)
        else:
            behind = []
        self.waiting.extendleft(reversed(again))
        for pending in under_way:
            if not pending.repeatable and pending is not self._closing:
                self._fail(
                    pending,
                    ConnectionLoss(
                        f"{pending.name}: the connection was lost before the response arrived ({reason}). The "
                        "operation may or may not have been applied. Read the current state before you retry."
                    ),
                )
        for pending in behind:
            self._fail(
                pending,
                Unavailable(
                    f"{pending.name}: this request was not sent, because the connection was lost before the response "
                    f"to an earlier write arrived ({reason}). Check whether the earlier write was applied, then retry "
                    "this request."
                ),
            )
        if self._closing is not None:
            if self.hosts.round_is_over:
                self._finish(
                    f"no replica confirmed that the session was closed ({reason}), so it will expire after the "
                    "session timeout"
                )
        elif self.state == "connected":
            self._set_state("suspended", reason)

    def _expire(self, reason: str) -> None:
        """End the session and all that depends on it, then open a new one."""
        if self._closing is not None:
            self._finish("the session was closed")
            return
        ended = self.session_id
        self._forget_session()
        waiting = self._take_waiting()
        self._drop(reason)
        kept: list[Pending] = []
        for pending in (*self._take_waiting(), *waiting):
            if pending.repeatable and pending.watcher is None:
                kept.append(pending)
            else:
                self._fail(
                    pending,
                    SessionExpired(
                        f"{pending.name}: session {ended:#x} has expired, and its ephemeral znodes are gone. The "
                        "request was not sent. Retry in the new session."
                    ),
                )
        self.waiting.extend(kept)
        self._set_state("expired", reason)
        self._end_watches(STATE_EXPIRED)
        self._set_state("connecting", "opening a new session")

    def _forget_session(self) -> None:
        self._expire_lease()
        self._expired_password = self.password if len(self.password) == PASSWORD_BYTES else bytes(PASSWORD_BYTES)
        self.session_id, self.password = 0, b""
        self._alive.timeout = self.options.session_timeout_ms * MILLISECOND
        self._has_ephemerals = False

    def _finish(self, reason: str) -> None:
        """Close the session permanently, without opening a new one."""
        if self.state == "closed":
            return
        self._phase = _IDLE
        self.hang_up = True
        self._expire_lease()
        self._overdue_at = None
        self._set_state("closed", reason)
        for pending in self.in_flight:
            if pending is not self._closing:
                self._fail(
                    pending,
                    ConnectionLoss(f"{pending.name}: {reason}. The operation may or may not have been applied."),
                )
        self.in_flight.clear()
        self._fail_waiting(reason)
        self._end_watches(STATE_CLOSED)
        if self._closing is not None:
            self._events.append(Answer(self._closing.sink, None, None))

    def _fail_waiting(self, reason: str) -> None:
        for pending in (*self._take_waiting(), *(pending for _, pending in self._credentials)):
            self._fail(pending, Unavailable(f"{pending.name}: {reason}. Nothing was changed. Create a new client."))

    def _end_watches(self, state: int) -> None:
        for path, watcher in self.watches.clear():
            self._events.append(WatchFired([watcher], WatcherEvent(EVENT_NONE, state, path)))

    def _expire_lease(self) -> None:
        if self._alive.holds:
            self._alive.holds = False
            self._events.append(LeaseExpired(self.session_id))

    def _check_lease(self, now: Micros) -> None:
        if now >= self._alive.lease_deadline:
            self._expire_lease()

    def _fail_overdue(self, now: Micros) -> None:
        soonest: Micros | None = None
        if self._closing is not None and self._closing.deadline is not None and now >= self._closing.deadline:
            self._finish(
                "the cell did not confirm in time that the session was closed, so it will expire after the session "
                "timeout"
            )
            return
        auths = [pending for _, pending in self._credentials]
        given_up: list[Pending] = []
        for pending in (*self.in_flight, *self.waiting, *auths):
            if pending.done or pending.deadline is None:
                continue
            if now < pending.deadline:
                soonest = pending.deadline if soonest is None else min(soonest, pending.deadline)
            elif pending.xid and not pending.repeatable:
                self._fail(
                    pending,
                    OperationTimeout(
                        f"{pending.name}: timed out waiting for the response. The operation may have been applied, or "
                        "may still be applied. Read the current state before you retry."
                    ),
                )
            else:
                given_up.append(pending)
                self._fail(pending, Unavailable(self._why_unanswered(pending)))
        self._credentials = [c for c in self._credentials if c[1] not in given_up]
        # Without a connection nothing else removes them, and each holds the value that it would have sent.
        self.waiting = deque(p for p in self.waiting if not p.done and not self.is_gone(p.sink))
        self._overdue_at = None if soonest is None else max(soonest, now + DEADLINE_SCAN_INTERVAL)

    def _why_unanswered(self, pending: Pending) -> str:
        if self.refusal:
            return revoked(pending.name)
        why = f" (last attempt: {self.failure})" if self.failure else ""
        return (
            f"{pending.name}: no replica responded in time{why}. Nothing was changed. Check that the cell is running, "
            "then retry."
        )

    def _fail(self, pending: Pending, error: SynodError) -> None:
        if not pending.done:
            pending.done = True
            pending.watcher = None
            self._events.append(Answer(pending.sink, None, error))

    def _take_waiting(self) -> list[Pending]:
        waiting = [p for p in self.waiting if not p.done]
        self.waiting.clear()
        return waiting

    def _set_state(self, state: State, reason: str) -> None:
        if state != self.state:
            self.state = state
            self._events.append(Changed(state, reason))


def _never_gone(_sink: object) -> bool:
    return False
