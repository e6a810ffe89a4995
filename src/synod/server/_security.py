"""TLS on the client and peer ports: this replica's certificate, and verification of the other side's certificate.

The first byte of a connection distinguishes TLS from plaintext; see `TlsDetector`. Replicas use mutual TLS. A URI in
each certificate identifies the cell and the replica, and must match exactly. The dialing side checks it before sending
its hello, and the accepting side checks it before reading that hello.
"""

import asyncio
import functools
import math
import ssl
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Protocol

from synod.base import REPLICA_ID_MAX, RemoteProtocolError
from synod.certs import (
    CertError,
    Files,
    Identity,
    SiteId,
    explain,
    fingerprint_in,
    load,
    names_of,
    replica_uri,
    site_in,
    subject_of,
)
from synod.runtime.files import read_file

from ._clients import GREETING_S, ClientConnection
from ._config import Config, PlainKind
from ._peers import HELLO_S, REFUSED, USE_TLS, PeerConnection
from ._tls import HANDSHAKE, Handshakes, TlsConnection

_LENGTH: Final = struct.Struct(">I")


class TlsEvents(Protocol):
    """What handshakes need from the host, which documents the methods."""

    def now(self) -> float: ...
    def client_proved(self, client: ClientConnection, subject: str) -> None: ...
    def client_refused(self, reason: str, address: str) -> None: ...
    def peer_refused(self, connection: PeerConnection, reason: str) -> None: ...


class Security:
    """The certificate in use, and the kinds of connections that may use plaintext. The config must have `tls`.

    Raises:
        CertError: the certificate files are unusable; the message says why.
    """

    def __init__(self, config: Config) -> None:
        assert config.tls is not None
        self.files: Files = config.tls
        self.plain: frozenset[PlainKind] = frozenset(config.accept_plain)
        self.handshakes = Handshakes()
        self._replicas = {replica_uri(config.cell_id, id_): id_ for id_ in range(1, REPLICA_ID_MAX + 1)}
        self._own = replica_uri(config.cell_id, config.id)
        self._as_site = SiteId(config.cell_id, config.id, config.incarnation)
        self.site_issuers: dict[int, tuple[SiteId, str]] = {}
        """By id, the sites that have connected, and the fingerprint of the secret behind each one's latest certificate."""
        self.unusable = ""
        """Why the present files could not be used at a restart; empty if they are those of `identity`."""
        self.contents = contents(self.files)  # read before `load`, so that a change during it is noticed
        self.identity = self.load(self.files)

    def load(self, files: Files) -> Identity:
        """Load a set of files, and check that the certificate is this replica's.

        Raises:
            CertError: the files cannot be used; the text says why.
        """
        identity = load(files)
        if identity.names.isdisjoint((self._own, self._as_site.uri)):
            raise CertError(
                f"{files.cert} is {self._whose(identity.names)}, but this replica is {self._own}. Install each "
                "machine's own file"
            )
        for context in (identity.server, identity.peers, identity.client):
            context.options |= ssl.OP_NO_RENEGOTIATION
        return identity

    @property
    def is_site(self) -> bool:
        """Whether this replica has the certificate of an edge site."""
        return self._as_site.uri in self.identity.names

    def login_of(self, client: ssl.SSLObject) -> str:
        """The subject of a client's certificate; empty without one. A site's certificate counts only at that site."""
        if site_in(names_of(client)) not in (None, self._as_site if self.is_site else None):
            return ""
        return subject_of(client)

    def replicas(self, names: frozenset[str]) -> frozenset[int]:
        """The replicas of this cell that a certificate names."""
        return frozenset(self._replicas[name] for name in names if name in self._replicas)

    def _whose(self, names: frozenset[str]) -> str:
        ids = sorted(self.replicas(names))
        if ids:
            return f"the certificate of replica {', '.join(map(str, ids))}"
        return f"a certificate of {', '.join(sorted(names)) or 'no replica'}"

    # -- connections -----------------------------------------------------------------------------------------

    def accept_client(self, host: TlsEvents, client: ClientConnection) -> TlsConnection:
        """Make the TLS layer for a client's connection."""

        def opened(tls: TlsConnection) -> None:
            client.opened_at = host.now()
            subject = self.login_of(tls.object)
            if subject:
                host.client_proved(client, subject)

        def failed(reason: Exception) -> None:
            host.client_refused(explain(reason, peer=f"the client at {client.address}"), client.address)

        client.opened_at = math.inf  # the timeout of its connect request starts after the handshake
        return TlsConnection(
            client,
            self.identity.server,
            functools.partial(self.handshakes.submit, urgent=False),
            is_server=True,
            timeout_s=GREETING_S,
            opened=opened,
            failed=failed,
        )

    def accept_peer(self, host: TlsEvents, connection: PeerConnection, address: str) -> TlsConnection:
        """Make the TLS layer for an accepted peer. Its certificate must be of this cell; its hello then names the replica."""

        def opened(tls: TlsConnection) -> None:
            names = names_of(tls.object)
            connection.certified = self.replicas(names)
            if (site := site_in(names)) is not None and site.cell_id == self._as_site.cell_id:
                connection.site, connection.certified = site, frozenset((site.id,))
                connection.issuer = fingerprint_in(tls.object.getpeercert(binary_form=True) or b"") or ""
            if not connection.certified:
                raise RemoteProtocolError(
                    f"the peer at {address} presented {self._whose(names)}, which does not belong to this cell"
                )
            connection.connection_made(tls)  # type: ignore[arg-type]  # it acts as a transport

        def failed(reason: Exception) -> None:
            host.peer_refused(connection, _sentence(reason, f"the peer at {address}"))

        return self._peer_tls(connection, self.identity.peers, is_server=True, opened=opened, failed=failed)

    def call_peer(self, host: TlsEvents, connection: PeerConnection, peer: int, address: str) -> TlsConnection:
        """Make the TLS layer for a peer that this replica dials. Any other replica is refused before data is exchanged."""

        def opened(tls: TlsConnection) -> None:
            names = names_of(tls.object)
            connection.certified = self.replicas(names)
            if peer not in connection.certified:
                raise RemoteProtocolError(
                    f"expected replica {peer} at {address}, but it presented {self._whose(names)}. If the cell "
                    "uses --join, give all machines the same list. Otherwise, install each machine's own file"
                )
            connection.connection_made(tls)  # type: ignore[arg-type]  # it acts as a transport

        def failed(reason: Exception) -> None:
            host.peer_refused(connection, _sentence(reason, f"replica {peer}"))

        return self._peer_tls(connection, self.identity.client, is_server=False, opened=opened, failed=failed)

    def _peer_tls(
        self,
        connection: PeerConnection,
        context: ssl.SSLContext,
        *,
        is_server: bool,
        opened: Callable[[TlsConnection], None],
        failed: Callable[[Exception], None],
    ) -> TlsConnection:
        return TlsConnection(
            connection,
            context,
            functools.partial(self.handshakes.submit, urgent=True),
            is_server=is_server,
            timeout_s=HELLO_S,
            opened=opened,
            failed=failed,
        )


def _sentence(reason: Exception, peer: str) -> str:
    """The reason of a failed connection as a sentence: from this replica, OpenSSL or the socket."""
    return explain(reason, peer=peer) if isinstance(reason, ssl.SSLError | ConnectionError) else str(reason)


class TlsDetector:
    """The protocol of an incoming connection until its first byte shows whether it uses TLS or plaintext.

    It then hands the transport to a `TlsConnection`, or directly to the connection.

    Args:
        connection: the protocol that takes over.
    """

    def __init__(self, host: TlsEvents, security: Security, connection: ClientConnection | PeerConnection) -> None:
        self._host = host
        self._security = security
        self._connection: Any = connection
        self._is_client = isinstance(connection, ClientConnection)
        self._transport: Any = None
        self._timeout: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Wait for the first byte. A client is registered immediately, so that it counts against the limits."""
        self._transport = transport
        if self._is_client:
            self._connection.connection_made(transport)
        else:
            self._connection.transport = transport  # so that a replica that stops can close it
            self._timeout = asyncio.get_running_loop().call_later(HELLO_S, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        """Choose TLS or plain text by the first byte, and hand the connection over."""
        self._cancel_timeout()
        if data[0] == HANDSHAKE:
            if self._is_client:
                tls = self._security.accept_client(self._host, self._connection)
            else:
                tls = self._security.accept_peer(self._host, self._connection, self._address())
            self._transport.set_protocol(tls)
            tls.connection_made(self._transport)
            tls.data_received(data)
            return
        if ("clients" if self._is_client else "peers") not in self._security.plain:
            self._refuse(data)
            return
        self._transport.set_protocol(self._connection)
        if self._is_client:
            self._host.client_proved(self._connection, "")  # `accept_plain` lets it in without a certificate
        else:
            self._connection.connection_made(self._transport)
        self._connection.data_received(data)

    def _refuse(self, data: bytes) -> None:
        address = self._address()
        if self._is_client:
            reason = f"the client at {address} uses plaintext, but this port accepts only TLS"
            self._host.client_refused(reason, address)
            if data[:1].isalpha():  # a four-letter word: its answer is text for people
                self._transport.write(f"{reason}\n".encode())
        else:
            self._host.peer_refused(self._connection, f"the replica at {address} does not use TLS. {USE_TLS}")
            told = REFUSED + b"it accepts only TLS: add `tls` to this replica's config"
            self._transport.write(_LENGTH.pack(len(told)) + told)
        self._transport.close()

    def _address(self) -> str:
        peer = self._transport.get_extra_info("peername")
        return str(peer[0]).removeprefix("::ffff:") if isinstance(peer, tuple) else "an unknown address"

    def _cancel_timeout(self) -> None:
        if self._timeout is not None:
            self._timeout.cancel()
            self._timeout = None

    def pause_writing(self) -> None:
        """Nothing is written yet."""

    def resume_writing(self) -> None:
        """Nothing is written yet."""

    def eof_received(self) -> bool:
        """Close when the other side closes without sending anything."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass on that the connection has closed."""
        self._cancel_timeout()
        connection, self._connection = self._connection, None  # break the reference cycle
        connection.connection_lost(exc)


def contents(files: Files) -> tuple[bytes, ...]:
    """The mode and contents of each file, with links followed; empty for a file that cannot be read.

    With another mode the files are tested again, as the next start would refuse a key that every user can read.
    """

    def content(path: Path) -> bytes:
        try:
            return b"%o\n%b" % (path.stat().st_mode, read_file(path))
        except OSError:
            return b""

    return tuple(map(content, (files.ca, files.cert, files.key)))
