"""TLS and access control for the HTTP port. With `tls` the port serves HTTPS, and most routes require authentication.

uvicorn handles the requests, and `TlsConnection` encrypts them. Handshakes therefore run in a thread, where they do not
delay heartbeats, and a renewed certificate applies from the next connection. `refusal` has the access rules.

A connection that sends no request is closed after `GREETING_S`, so idle connections of unauthenticated clients do not
keep health checks and operators out.
"""

import asyncio
import base64
import binascii
import functools
from typing import Any, Final

from starlette.responses import JSONResponse, PlainTextResponse, Response
lazy from starlette.types import ASGIApp, Receive, Scope, Send

from synod.certs import explain, names_of
from synod.core.replica import BACKUP, METRICS, Proof, Rights, proved
from synod.core.tree import SUPER, X509
from synod.runtime.http_protocol import LimitedProtocol, StopParsing
from synod.server._clients import GREETING_S
from synod.server._status import host_status
from synod.server._tls import HANDSHAKE, TlsConnection
from synod.server.page import PAGE_PATHS, AuthorizedView
lazy from synod.server._host import Host
lazy from synod.server._security import Security

OPEN: Final = frozenset({"/healthz", "/readyz", "/stoppable"})
"""Answered without a login, because health probes have none. `StopReservation` checks the caller of `POST /stoppable`."""

FOR_ALL_USERS: Final = frozenset({"/metrics", "/status"}) | PAGE_PATHS
"""Answered to every user that is logged in. All other routes are for operators. `_permits` narrows this for limited users."""

FOR_BACKUPS: Final = "/backup/"
"""Begins the routes that a user who may only take backups shares with operators."""

CONNECTIONS_MAX: Final = 256
"""Maximum number of simultaneous connections. Opening one needs no login, and the replica must not run out of descriptors."""

PARSED_BODY_BYTES_MAX: Final = 128 << 10
"""Twice the largest body that a route accepts. Parsing megabytes of tiny chunks would delay heartbeats."""

NO_LOGIN: Final = (
    "the cell requires a login, and this request has no valid credentials. Use a certificate from `synod certs "
    "user`, or a name and token from `synod user add`"
)


class Caller:
    """The client of one connection. The connection is closed if no request arrives within `GREETING_S`.

    Args:
        among: the set of connected callers, which holds this one until it disconnects.

    Attributes:
        subject: the subject of the client's certificate; empty without one.
        names: the URIs in that certificate, which identify a replica.
        is_plain: whether the client uses plain text, which a cell may accept while it switches to TLS.
    """

    def __init__(self, among: set[Caller] | None = None) -> None:
        self._among = among
        self.subject = ""
        self.names: frozenset[str] = frozenset()
        self.is_plain = False
        self._transport: Any = None
        self._timeout: asyncio.TimerHandle | None = None

    def start_timeout(self, transport: object = None) -> None:
        """Close the connection unless a complete request comes within `GREETING_S`."""
        self._transport = transport or self._transport
        if self._among is not None and transport is not None:
            self._among.add(self)
        if self._transport is not None:
            self._timeout = asyncio.get_running_loop().call_later(GREETING_S, self._transport.abort)

    def cancel_timeout(self) -> None:
        """Stop the timer: a request has come."""
        if self._timeout is not None:
            self._timeout.cancel()
            self._timeout = None

    def disconnected(self) -> None:
        """Forget the connection, which has closed."""
        self.cancel_timeout()
        self._transport = None
        if self._among is not None:
            self._among.discard(self)


class _Http(LimitedProtocol):
    """uvicorn's connection, which adds the `Caller` to each request, and stops parsing a body that no route accepts."""

    def __init__(self, among: set[Caller], **given: Any) -> None:  # noqa: ANN401 -- uvicorn's own
        self.caller = Caller(among)
        super().__init__(**{**given, "app_state": {**given["app_state"], "caller": self.caller}})
        self._body_bytes = 0

    def on_message_begin(self) -> None:
        """Start counting the body of another request."""
        self._body_bytes = 0
        super().on_message_begin()

    def on_body(self, body: bytes) -> None:
        """Pass on enough of a body for the route to refuse it with its own message."""
        super().on_body(body)
        self._body_bytes += len(body)
        if self._body_bytes > PARSED_BODY_BYTES_MAX:
            self.discard_and_close()
            raise StopParsing

    def connection_lost(self, exc: Exception | None) -> None:
        """Remove the caller as well."""
        self.caller.disconnected()
        super().connection_lost(exc)


class Https:
    """The protocol factory that uvicorn calls for each incoming connection, with or without TLS."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.callers: set[Caller] = set()

    def __call__(self, **given: Any) -> asyncio.Protocol:  # noqa: ANN401 -- uvicorn's own
        """See `uvicorn.Config.http`."""
        return _TlsDetector(self, _Http(self.callers, **given))


class _TlsDetector(asyncio.Protocol):
    """An accepted connection until its first byte shows whether it uses TLS or plain text."""

    def __init__(self, https: Https, http: _Http) -> None:
        self._https = https
        self._http = http
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Wait for the first byte, unless there are too many connections."""
        self._transport = transport
        if len(self._https.callers) >= CONNECTIONS_MAX:
            self._https.host.warn_limited(
                "http", f"reached the limit of {CONNECTIONS_MAX} HTTP connections; rejected a new connection"
            )
            self._transport.abort()
            return
        self._http.caller.start_timeout(transport)

    def data_received(self, data: bytes) -> None:
        """Choose the protocol by the first byte, and hand the connection over to it."""
        host, security, http, transport = self._https.host, self._https.host.security, self._http, self._transport
        http.caller.cancel_timeout()
        peer = transport.get_extra_info("peername")
        address = str(peer[0]).removeprefix("::ffff:") if isinstance(peer, tuple) else "an unknown address"
        if security is not None and data[0] == HANDSHAKE:
            above: asyncio.Protocol = self._tls(security, address)
        elif security is None or "clients" in security.plain:
            http.caller.is_plain = True
            http.caller.start_timeout(transport)
            above = http
        else:
            reason = f"the client at {address} uses plaintext, but this port accepts only TLS"
            host.client_refused(reason, address)
            text = f"{reason}. Use https://\n".encode()
            head = f"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {len(text)}\r\n"
            transport.write(f"{head}Connection: close\r\n\r\n".encode() + text)
            transport.close()
            return
        transport.set_protocol(above)
        above.connection_made(transport)
        above.data_received(data)

    def _tls(self, security: Security, address: str) -> Any:  # noqa: ANN401 -- a compiled class, which has no base of asyncio's
        host, http = self._https.host, self._http

        def opened(tls: TlsConnection) -> None:
            http.caller.subject = security.login_of(tls.object)
            http.caller.names = names_of(tls.object)
            http.caller.start_timeout(tls)
            http.connection_made(tls)  # type: ignore[arg-type]  # it acts as a transport

        def failed(reason: Exception) -> None:
            host.client_refused(explain(reason, peer=f"the client at {address}"), address)

        return TlsConnection(
            http,
            security.identity.server,
            functools.partial(security.handshakes.submit, urgent=False),
            is_server=True,
            timeout_s=GREETING_S,
            opened=opened,
            failed=failed,
        )

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- the protocol's signature
        """Remove a caller that disconnected without sending anything."""
        self._http.caller.disconnected()
        self._http.parser = None  # type: ignore[assignment]  # break the reference cycle, as uvicorn does


class AuthMiddleware:
    """ASGI middleware that rejects requests without the required credentials."""

    def __init__(self, host: Host, app: ASGIApp) -> None:
        self._host = host
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """See ASGI."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        caller: Caller = scope.get("state", {}).get("caller") or Caller()
        caller.cancel_timeout()
        try:
            refused = refusal(self._host, caller, scope["path"], dict(scope["headers"]).get(b"authorization", b""))
            await (self._app if refused is None else _answer(scope["path"], *refused))(scope, receive, send)
        finally:
            caller.start_timeout()


def refusal(host: Host, caller: Caller, path: str, authorization: bytes) -> tuple[int, str] | None:
    """The HTTP status and the reason if a caller may not request a path; None if it may.

    Args:
        host: of the replica.
        caller: the client.
        path: the requested path.
        authorization: the header of that name.
    """
    config, security = host.config, host.security
    if path in OPEN or (path == "/metrics" and config.open_metrics):
        return None
    proof = _user(host, authorization)
    if proof.rights is not None and (path in FOR_ALL_USERS or proof.rights.kind == BACKUP):
        user = proof.user.decode(errors="replace")
        return None if _permits(proof.rights, path) else (403, proof.rights.explain(user).rstrip("."))
    if path not in FOR_ALL_USERS and security is not None:
        if caller.subject in config.operators:
            return None
        if caller.subject:
            return 403, (
                f"{caller.subject} is not an operator of this cell. Nothing was changed. Operators are listed under "
                "auth.operators in the replicas' configs"
            )
        if proof.user and path.startswith(FOR_BACKUPS):
            return 403, (
                "this user may not take backups. Nothing was changed. Use a token from `synod user add NAME "
                "--backup-only`, or an operator's certificate"
            )
        if proof.user:
            return 403, (
                "a name and a token are not enough for this operation. Nothing was changed. Set SYNOD_SECRET if the "
                "cell uses --join, or use a certificate that is listed under auth.operators in the replicas' configs"
            )
        return 401, (
            "only operators may do this, and the request has no client certificate. Nothing was changed. Set "
            "SYNOD_SECRET if the cell uses --join, or use a certificate that is listed under auth.operators in the replicas' configs"
        )
    is_let_in = caller.is_plain and security is not None and "clients" in security.plain
    if not config.login_required or caller.subject or is_let_in or proof.user:
        return None
    return 401, NO_LOGIN


def _permits(rights: Rights, path: str) -> bool:
    """Whether a limited user may request a path. The dashboard's `AuthorizedView` then filters by znode."""
    if rights.kind == BACKUP:
        return path == "/status" or path.startswith(FOR_BACKUPS)
    return rights.kind != METRICS or path in ("/metrics", "/status")


def _user(host: Host, authorization: bytes) -> Proof:
    """What a header with a name and a token, as HTTP Basic, proves."""
    scheme, _, encoded = authorization.partition(b" ")
    if scheme.lower() != b"basic":
        return Proof(None)
    try:
        credentials = base64.b64decode(encoded.strip(), validate=True)
    except binascii.Error:
        return Proof(None)
    return proved(host.replica.tree, "digest", credentials)


def view_of(host: Host, scope: Scope, wall_ms: int) -> AuthorizedView:
    """What the caller of a request may see of the replica's state: the same as a client with this login."""
    caller: Caller = scope.get("state", {}).get("caller") or Caller()
    proof = _user(host, dict(scope["headers"]).get(b"authorization", b""))
    identities = [] if proof.identity is None else [(b"digest", proof.identity)]
    is_operator = host.security is None or caller.subject in host.config.operators
    if caller.subject:
        identities.append((X509, caller.subject.encode()))
        if is_operator:
            identities.append((SUPER, b""))
    return AuthorizedView(
        host.replica.tree, identities, host_status(host), wall_ms, may_act=is_operator, rights=proof.rights
    )


def metrics_view_of(host: Host, scope: Scope, wall_ms: int) -> AuthorizedView:
    """What the metrics count. An ACL must not silence an alert, but a user who is limited to paths sees only those."""
    rights = _user(host, dict(scope["headers"]).get(b"authorization", b"")).rights
    limits = None if rights is None or rights.kind == METRICS else rights
    return AuthorizedView(host.replica.tree, [(SUPER, b"")], None, wall_ms, rights=limits)


def _answer(path: str, status: int, reason: str) -> Response:
    headers = {"WWW-Authenticate": 'Basic realm="synod"'} if status == 401 else {}
    if path.startswith("/operator/"):
        return JSONResponse({"error": reason}, status, headers)
    return PlainTextResponse(f"{reason}\n", status, headers)
