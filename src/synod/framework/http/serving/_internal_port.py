"""The internal port: a second listener for requests from within the cluster, next to the application's own server.

It uses uvicorn's HTTP protocol without uvicorn's `Server`, because the event loop, signals and logging belong to the
user's server. A request must carry the port's secret, which is published in the cell with the port's address; any other
request gets 403. Since each port has its own secret, a late request also notices when it reaches a different process
that has reused the port number. `_secret_renewal` replaces the secret when someone's access to the cell ends.

A connection whose first byte is 0 is a link from another instance (`peers.LinkServer`), and presents the secret once.
The port of a `DistributedSystem`'s worker hands a connection to a protocol of its own in the same way.

On loopback the port is unencrypted. On any other address it uses TLS, with a certificate that is created at startup and
published with the address. Callers accept only that certificate, so no certificate authority is needed. On Linux, its
key stays in memory, so the port also works on a read-only file system.

Before it closes an idle connection, the port sends a *farewell* (`peers.FAREWELL`). A request that is in transit at
that moment is then known to be unprocessed.

Start with `InternalPort.open`, then `_SecretGuard`.
"""

import asyncio
import contextlib
import errno
import ipaddress
import secrets
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from uvicorn import Config

from synod.base import Address, UserError
from synod.framework.http.asgi import App, Receive, Scope, Send
from synod.framework.http.peers import (
    CALLER_HEADER,
    FAREWELL,
    FUNCTIONS_PREFIX,
    HELLO,
    ORIGINAL_PATH,
    SECRET_HEADER,
    WRONG_SECRET,
    LinkServer,
    Peer,
    PortSecret,
    keep_alive,
    restore_caller,
)
from synod.runtime.http_protocol import HEAD_BYTES_MAX, LimitedProtocol
from synod.runtime.listeners import finish_accepting
from synod.runtime.platform import is_port_taken, reuse_address
from synod.runtime.uvicorn_internals import ServerState
lazy from synod.certs import Pair, Pem, add_certificate, self_signed

from ._finalizer import with_true_end
from ._instance_options import ports_text

KEPT_S: Final = 60
"""Time after which an unused connection is closed: more than callers keep theirs (`peers._client.KEPT_S`)."""
REQUEST_S: Final = 10.0  # maximum time for the headers of a connection's first request, and between two parts of them
FAREWELL_S: Final = 1.0
"""Maximum time for a caller to close its side after a farewell. Until then, what it sends is read and thrown away."""
SECRET_LENGTH_MIN: Final = 16  # characters

_BACKLOG: Final = 2048  # as in uvicorn

_FOREIGN_ADDRESS: Final = (
    "SYNOD_HOST or host= must be an address of this machine or container, because callers connect to the address at which "
    "the port listens. NAT and a container's published ports do not work: put the callers on the container's network, or "
    "give the container the host's network."
)

type NewProtocol = Callable[[], asyncio.Protocol]


def needs_tls(host: str, encrypt: bool | None) -> bool:
    """Whether a port at this numeric address speaks TLS."""
    return not ipaddress.ip_address(host).is_loopback if encrypt is None else encrypt


class InternalPort:
    """Serves an ASGI application to other instances, in the running event loop.

    The application finds the scheme, the client, the server and the root path of the original request in its scope, and
    may trust headers named `synod-*`. It receives no lifespan events from this port.

    Args:
        app: the application.
        secret: requests without it get 403; at least 16 characters. By default, the port makes its own.
        host: the address at which other instances reach this one. It must be a single address of this machine.
        port: 0 for any free one, or a range, of which the first free port is taken.
        state: the `state` of the lifespan's scope, which each request gets a copy of.
        encrypt: whether to speak TLS; by default, on every address but loopback ones.
        protocols: further protocols, by the first byte of their connections. They check the secret themselves, and
            `close` leaves their connections open.

    Raises:
        UserError: the secret is too short.
    """

    def __init__(
        self,
        app: App,
        *,
        secret: str | None = None,
        host: str = "127.0.0.1",
        port: int | range = 0,
        state: dict[str, Any] | None = None,
        encrypt: bool | None = None,
        protocols: Mapping[int, NewProtocol] | None = None,
    ) -> None:
        secret = secrets.token_urlsafe() if secret is None else secret
        if len(secret) < SECRET_LENGTH_MIN:
            raise UserError(f"the internal port's secret must have at least {SECRET_LENGTH_MIN} characters")
        self._secret = PortSecret(secret)
        self._host = host
        self._ports = port if isinstance(port, range) else range(port, port + 1)
        self._encrypt = encrypt
        self._protocols = {HELLO: self._link, **(protocols or {})}
        self._state = {} if state is None else state
        self._app, self._finalized = app, with_true_end(app)
        self._config = Config(
            _SecretGuard(self._finalized, self._secret),
            log_config=None,
            lifespan="off",
            ws="none",
            proxy_headers=False,
            timeout_keep_alive=KEPT_S,
        )
        self._serving = _PortState()
        self._server: asyncio.Server | None = None
        self._peer: Peer | None = None

    @property
    def peer(self) -> Peer:
        """What callers need to know; available once the port is open."""
        assert self._peer is not None, "the internal port is not open"
        return self._peer

    @property
    def listeners(self) -> list[asyncio.Server]:
        """The listener, once the port is open."""
        return [] if self._server is None else [self._server]

    async def open(self) -> None:
        """Begin to listen. With TLS this makes a certificate first, in a thread.

        Raises:
            UserError: the port cannot listen at this address.
            CertError: the certificate cannot be made.
        """
        where = f"{self._host} port {ports_text(self._ports)}" if self._ports[0] else self._host
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(self._host, 0, type=socket.SOCK_STREAM)
            host = str(found[0][4][0])
            if ipaddress.ip_address(host).is_unspecified:
                raise UserError(
                    f"{where} is not an address that other instances can connect to. Set SYNOD_HOST or host= to a "
                    "specific address of this machine."
                )
            pair = await asyncio.to_thread(_new_certificate) if needs_tls(host, self._encrypt) else None
            if not self._config.loaded:
                self._config.load()
            context = _presenting(pair) if pair else None
            listener = _listen(found[0][0], found[0][4], self._ports)
            if listener is None:
                raise UserError(
                    f"the internal port cannot listen on {where}: every port is in use. Widen the range "
                    "(--internal-ports, SYNOD_INTERNAL_PORTS or internal_ports=). Each instance on this machine "
                    "needs one port, and a rolling restart needs more, because old instances keep their ports while "
                    "they drain."
                )
            self._server = await loop.create_server(self._connected, sock=listener, ssl=context, backlog=_BACKLOG)
        except OSError as failure:
            is_foreign = isinstance(failure, socket.gaierror) or failure.errno == errno.EADDRNOTAVAIL
            cure = f". {_FOREIGN_ADDRESS}" if is_foreign else ""
            raise UserError(f"the internal port cannot listen on {where}: {failure}{cure}") from failure
        port = self._server.sockets[0].getsockname()[1]
        self._peer = Peer(str(Address(host, port)), pair.cert if pair else None, self._secret.newest)

    def renew_secret(self) -> str:
        """Return a new secret. The port accepts the earlier ones too, until `revoke_earlier_secrets`."""
        self._secret.renew()
        self._peer = replace(self.peer, secret=self._secret.newest)
        return self._secret.newest

    def revoke_earlier_secrets(self) -> None:
        """Accept only the newest secret. Requests in flight finish, and the senders of older links open new ones."""
        self._secret.revoke_earlier()
        for link in list(self._serving.links):
            if link.has_revoked_secret:
                link.shutdown()

    async def close(self, drain_s: float) -> None:
        """Stop listening, and end all connections: idle ones immediately, the others after their response.

        Args:
            drain_s: maximum time for the requests in flight. Then their connections are closed and they are cancelled.
        """
        if self._server is None:
            return
        serving = self._serving
        serving.is_closing = True
        for connection in serving.opened():
            connection.shutdown()
        with contextlib.closing(self._server):
            await finish_accepting([self._server])
        if serving.tasks:
            await asyncio.wait(serving.tasks, timeout=drain_s)
        for connection in serving.opened():
            if connection.is_busy:
                connection.transport.abort()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FAREWELL_S):
                await serving.wait_for_ends()
        for connection in serving.opened():
            connection.transport.abort()
        await serving.wait_for_ends()
        for task in serving.tasks:
            task.cancel()
        if serving.tasks:
            await asyncio.wait(serving.tasks, timeout=FAREWELL_S)

    def _connected(self) -> _ServerConnection:
        return _ServerConnection(self._config, self._serving, self._state, self._protocols)

    def _link(self) -> LinkServer:
        serving = self._serving
        link = LinkServer(self._serve_linked, self._secret, self._state, serving.tasks, serving.forget)
        serving.links[link] = None
        return link

    def _serve_linked(self, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
        """Only a request that passes through outer middleware needs its response corrected."""
        return (self._finalized if ORIGINAL_PATH in scope else self._app)(scope, receive, send)


def _listen(family: int, address: tuple[Any, ...], ports: range) -> socket.socket | None:
    """Return a socket that listens at the first free port; None if all ports are in use.

    Raises:
        OSError: the address does not belong to this machine, or the port needs privileges.
    """
    for port in ports:
        # asyncio sets TCP_NODELAY only on sockets that name their protocol. Without it each response would take 40 ms.
        listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        try:
            reuse_address(listener)
            listener.bind((address[0], port, *address[2:]))
            listener.listen(_BACKLOG)  # of two processes that bind at the same moment, one fails only here
        except OSError as failure:
            listener.close()
            if not is_port_taken(failure) or port == 0:
                raise
        else:
            return listener
    return None


class _SecretGuard:
    """Rejects requests without the secret, and restores the original caller's details in the scope of the others."""

    def __init__(self, app: App, secret: PortSecret) -> None:
        self._app = app
        self._secret = secret

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        secret = caller = b""
        headers = []  # a new list, since uvicorn adds a request's trailers to its own
        for pair in scope["headers"]:
            if pair[0] == SECRET_HEADER:
                secret = pair[1]
            elif pair[0] == CALLER_HEADER:
                caller = pair[1]
            else:
                headers.append(pair)
        if not self._secret.accepts(secret):
            await _refuse(send)
            return
        scope["headers"] = headers
        if caller:
            restore_caller(scope, caller)
        with contextlib.suppress(asyncio.CancelledError):  # uvicorn would log it as an error of the application
            await self._app(scope, receive, send)


async def _refuse(send: Send) -> None:
    why = b"this port is for other instances of the service: the request was not applied; use the public port\n"
    headers = [
        (b"content-type", b"text/plain; charset=utf-8"),
        (b"content-length", b"%d" % len(why)),
        (b"connection", b"close"),
        WRONG_SECRET,
    ]
    await send({"type": "http.response.start", "status": 403, "headers": headers})
    await send({"type": "http.response.body", "body": why})


class _PortState(ServerState):
    """The connections and the requests of one port."""

    def __init__(self) -> None:
        super().__init__()
        self.is_closing = False
        self.links: dict[LinkServer, None] = {}
        self._ended: asyncio.Future[None] | None = None

    def opened(self) -> list[_ServerConnection | LinkServer]:
        """Return the connections that are open."""
        return [*(one for one in self.connections if isinstance(one, _ServerConnection)), *self.links]

    def forget(self, link: LinkServer) -> None:
        """A link has ended."""
        del self.links[link]
        self.tell_end()

    async def wait_for_ends(self) -> None:
        """Wait until no connection is open."""
        while self.connections or self.links:
            self._ended = asyncio.get_running_loop().create_future()
            await self._ended

    def tell_end(self) -> None:
        """A connection has ended."""
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)


class _ServerConnection(LimitedProtocol):
    """uvicorn's HTTP protocol, with limits for requests that are not authenticated yet, and with the farewell."""

    head_bytes_max = 2 * HEAD_BYTES_MAX  # forwarding adds headers to a request that the public port has accepted

    def __init__(
        self, config: Config, serving: _PortState, state: dict[str, Any], protocols: Mapping[int, NewProtocol]
    ) -> None:
        super().__init__(config, serving, state)
        self._other_protocols = protocols
        """By their first bytes. Empty once the first byte has arrived."""
        self.access_log = False  # `Config(access_log=False)` would silence the user's own server
        self._serving = serving
        self._is_last = False
        """Whether no request may follow the present one."""
        self._is_call = False
        """Whether the latest request is a call or a loan. The sender of any other request may pause its download."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        super().connection_made(transport)
        keep_alive(transport)
        self._wait(REQUEST_S)
        if self._serving.is_closing:
            self.shutdown()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._unset_keepalive_if_required()
        self._serving.tell_end()

    def data_received(self, data: bytes | memoryview) -> None:
        protocols, self._other_protocols = self._other_protocols, {}
        if protocols and data[0] in protocols:
            self._hand_over(protocols[data[0]], bytes(data))
            return
        super().data_received(data)
        if self.awaits_head and not self.is_deaf and not self.transport.is_closing():
            self._wait(REQUEST_S)

    def _hand_over(self, new_protocol: NewProtocol, data: bytes) -> None:
        if self.is_deaf:  # the port is closing
            self.transport.abort()
            return
        self._unset_keepalive_if_required()
        self.stop_head_timer()
        self.connections.discard(self)
        keep_alive(self.transport, reads_promptly=data[0] == HELLO)  # a worker's caller may pause its reads
        protocol = new_protocol()
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        protocol.data_received(data)

    def on_headers_complete(self) -> None:
        super().on_headers_complete()
        if self.url.startswith(FUNCTIONS_PREFIX.encode()) != self._is_call:
            self._is_call = not self._is_call
            keep_alive(self.transport, reads_promptly=self._is_call)

    def on_response_complete(self) -> None:
        super().on_response_complete()
        if self._is_last:
            self._say_farewell()

    def timeout_keep_alive_handler(self) -> None:
        self._say_farewell()

    def close_for_late_head(self) -> None:
        self._say_farewell()

    def shutdown(self) -> None:
        """Close the connection now, or after the response to the current request."""
        self._is_last = True
        if not self.is_busy:
            self._say_farewell()

    def _say_farewell(self) -> None:
        if not self.is_deaf and not self.transport.is_closing():
            self.is_deaf = True
            self.transport.write(FAREWELL)
            self.flow.resume_reading()  # to hear of the caller's end
            self._unset_keepalive_if_required()
            self.timeout_keep_alive_task = self.loop.call_later(FAREWELL_S, self.transport.abort)

    def _wait(self, seconds: float) -> None:
        self._unset_keepalive_if_required()
        self.timeout_keep_alive_task = self.loop.call_later(seconds, self.timeout_keep_alive_handler)


def _new_certificate() -> Pair:
    return self_signed("synod instance")


def _presenting(pair: Pair) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    add_certificate(context, Pem(pair.cert, "the certificate"), Pem(pair.key, "the key"))
    return context
