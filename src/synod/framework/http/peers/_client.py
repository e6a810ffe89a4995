"""A small HTTP/1.1 client with keep-alive connections, for requests to the internal port of an instance.

A forwarded write must be cheap, and its outcome must be known. So every failure tells whether the peer may have
processed the request:

    NotSent     no: the request can go to another instance
    Broken      perhaps: only an idempotent request can be retried

The client hides one race: a peer may close an idle connection just as a request is sent on it. The request is then
resent on a new connection if the peer announced that it did not process it (`_parser.FAREWELL`), or if the request only
reads.

Start with `PeerClient.request`.
"""

import asyncio
import errno
import math
import ssl
from collections.abc import AsyncIterable, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from synod.base import BadArguments, is_loopback, split_address
from synod.formats.services import Instance
from synod.runtime.platform import detect_dead_peer

from ._connection import Broken, Connection, NotSent, PeerResponse

LOCAL_RESOURCE_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL})
"""Errors of this machine, which has no file descriptor, memory or port left. They tell nothing about the instance."""


CONNECT_S: Final = 1.0
"""Default of the maximum time for a new connection, TLS included: instances are near each other."""
KEPT_S: Final = 15.0
"""Time after which an unused connection is closed, less than the internal port waits (`serving._internal_port.KEPT_S`)."""

PROBE_AFTER_S: Final = 5
"""Silence after which TCP keepalive probes a connection, normally once per second."""
_PROBES_MAX: Final = 127
"""The largest count that Linux accepts."""
UNHEARD_MS: Final = 15_000
"""Maximum time for which the probes, or data for a prompt reader, may stay unacknowledged."""

SECRET_HEADER: Final = b"synod-secret"
WRONG_SECRET: Final = (SECRET_HEADER, b"wrong")
"""The header of the 403 that the internal port gives to strangers."""
_READING: Final = frozenset({"GET", "HEAD", "OPTIONS"})


@dataclass(frozen=True, slots=True)
class Peer:
    """The address and credentials of another instance's internal port.

    Args:
        address: `host:port`, or `[host]:port` with an IPv6 address.
        certificate: the only one that is accepted, as PEM; None for plain text, which only loopback addresses may use.
        secret: what shows the peer that a request comes from inside the cluster, and is meant for it.
    """

    address: str
    certificate: str | None = field(repr=False)
    secret: str = field(repr=False)


class PeerClient:
    """A pool of connections to the internal ports of instances. It belongs to the event loop that first uses it.

    The number of connections is not limited: every request in flight has its own.
    """

    def __init__(self) -> None:
        self._pools: dict[Peer, _Pool] = {}
        self._sweep: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def request(
        self,
        peer: Peer,
        method: str,
        target: bytes,
        headers: Iterable[tuple[bytes, bytes]] = (),
        body: bytes | AsyncIterable[bytes] | None = None,
        *,
        length: int | None = None,
        is_write: bool = False,
        connect_s: float = CONNECT_S,
        answer_s: float | None = None,
        continue_s: float | None = None,
        on_sent: Callable[[PeerResponse], object] | None = None,
    ) -> PeerResponse:
        """Send a request, and return its response when status and headers have arrived.

        Cancelling this closes the connection, so that the peer notices.

        Args:
            peer: the instance.
            method: in capital letters.
            target: the path and the query, encoded as they were received.
            headers: names in lower case, without those that describe the connection or the body's length.
            body: all of it, or its parts, which are sent while the response may already be arriving.
            length: the total size of a body in parts; None sends it in chunks.
            is_write: the request writes, whatever its method. So it is not sent again if it may have arrived.
            connect_s: maximum time for a new connection.
            answer_s: how long the peer may neither start its response nor accept more of the body; None is no limit.
            continue_s: for a body in parts: ask the peer for "100 Continue", and wait for it at most this long.
            on_sent: called each time the request is sent, with the handle of the pending response.

        Raises:
            BadArguments: a header or the target cannot be sent; nothing was.
            NotSent: the peer has not processed the request.
            Broken: the peer may have processed it.
        """
        pool = self._pools.get(peer) or self._pool(peer)
        head = _head(pool, method, target, headers, _framing(body, length, is_asking=continue_s is not None))
        is_read = method in _READING and not is_write
        kept = pool.take()
        while True:
            connection = kept or await self._connect(pool, connect_s)
            response = connection.send(head, body, length=length, continue_s=continue_s, is_head=method == "HEAD")
            if on_sent is not None:
                on_sent(response)
            try:
                await response.begin(answer_s)
                if response.status == 403 and WRONG_SECRET in response.headers:
                    raise NotSent(
                        f"{peer.address} now belongs to a different instance, or has a new secret: the request was not applied"
                    )
            except BaseException as failure:
                await response.aclose()
                if kept is None or response.is_body_taken or not _can_repeat(failure, is_read=is_read):
                    raise
                kept = None  # the others may be as old
            else:
                return response

    async def aclose(self) -> None:
        """Close all connections. Requests in flight fail with `Broken`."""
        self._is_closed = True
        if self._sweep is not None:
            self._sweep.cancel()
        for pool in self._pools.values():
            for connection in list(pool.opened):
                connection.abort()
        self._pools.clear()

    def _pool(self, peer: Peer) -> _Pool:
        pool = self._pools[peer] = _Pool(peer)
        if self._sweep is None:
            self._sweep = asyncio.get_running_loop().call_later(KEPT_S / 2, self._close_unused)
        return pool

    async def _connect(self, pool: _Pool, seconds: float) -> Connection:
        pool.connecting += 1
        try:
            make = partial(Connection, pool.peer.address, pool.kept, pool.opened)
            connection = await connect(pool.peer, make, seconds, pool.target)
        finally:
            pool.connecting -= 1
        if self._is_closed:
            connection.close()
            raise NotSent("this process is closing its connections: nothing was sent")
        return connection

    def _close_unused(self) -> None:
        """Close connections that have been unused for long, and forget peers without any. Repeats itself."""
        loop = asyncio.get_running_loop()
        for peer, pool in list(self._pools.items()):
            for connection, since in list(pool.kept.items()):
                if loop.time() - since >= KEPT_S:
                    connection.close()
            if not pool.opened and not pool.connecting:
                del self._pools[peer]
        self._sweep = loop.call_later(KEPT_S / 2, self._close_unused) if self._pools else None


class _Target(NamedTuple):
    host: str
    port: int
    context: ssl.SSLContext | None


def _target_of(peer: Peer) -> _Target:
    """Return where and how to connect to a peer.

    Raises:
        NotSent: its address or its certificate cannot be used.
    """
    try:
        host, port = split_address(peer.address)
        target = _Target(host, int(port), None if peer.certificate is None else _only(peer.certificate))
        if not host or not 0 < target.port < 1 << 16:
            raise ValueError("it is not host:port")
        if target.context is None and not is_loopback(host):
            raise ValueError("it has no certificate, and the secret must not leave this machine unencrypted")
    except ValueError as failure:  # also errors of TLS
        raise NotSent(f"{peer.address} cannot be used ({failure}): nothing was sent") from failure
    return target


async def connect[P: asyncio.Protocol](
    peer: Peer, make: Callable[[], P], seconds: float, target: _Target | None = None
) -> P:
    """Open a connection to a peer's internal port, and return its protocol.

    Raises:
        NotSent: that has failed.
    """
    host, port, context = target or _target_of(peer)
    try:
        async with asyncio.timeout(seconds):
            transport, protocol = await asyncio.get_running_loop().create_connection(make, host, port, ssl=context)
    except (OSError, UnicodeError) as failure:  # also TimeoutError, errors of TLS and names that are none
        why = f"no connection within {seconds:g} s" if isinstance(failure, TimeoutError) else str(failure)
        raise NotSent(f"{peer.address} cannot be reached ({why}): the request was not applied") from failure
    keep_alive(transport)
    return protocol


def keep_alive(
    transport: asyncio.BaseTransport, *, reads_promptly: bool = False, unheard_ms: int | None = None
) -> None:
    """Have the kernel end a connection whose other end has become silent, or was closed during a network gap.

    Both ends need this. A loan, a queued write and a caller that awaits a response send nothing, so they would never notice.

    Probes pause while data is unacknowledged. Linux can limit that time, but the limit also ends a connection whose reader
    pauses, so it needs `reads_promptly`. Without the limit, the next retransmission finds an end that has closed, and a
    request whose sender stays silent lasts until its own time limit.
    """
    if not transport.is_closing() and (sock := transport.get_extra_info("socket")) is not None:
        unheard_ms = unheard_ms or UNHEARD_MS
        probing_s = max(1.0, unheard_ms / 1000 - PROBE_AFTER_S)
        interval_s = math.ceil(probing_s / _PROBES_MAX)
        detect_dead_peer(
            sock,
            idle_s=PROBE_AFTER_S,
            interval_s=interval_s,
            probes=math.ceil(probing_s / interval_s),
            timeout_ms=unheard_ms if reads_promptly else 0,
        )


class _Pool:
    """The connections to one peer.

    Raises:
        NotSent: its address or its certificate cannot be used.
    """

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.target = _target_of(peer)
        self.host_line = b"host: " + peer.address.encode()
        self.secret_line = b"%b: %b" % (SECRET_HEADER, peer.secret.encode())
        self.kept: dict[Connection, float] = {}
        self.opened: set[Connection] = set()
        self.connecting = 0

    def take(self) -> Connection | None:
        """Return the kept connection that was used last, so that the others can be closed."""
        while self.kept:
            connection, _ = self.kept.popitem()
            if not connection.is_closing:  # asyncio tells the protocol one turn later
                return connection
        return None


def _only(certificate: str) -> ssl.SSLContext:
    """A context that accepts a single certificate, whatever names are in it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    try:
        context.load_verify_locations(cadata=certificate)
    except ssl.SSLError as failure:
        raise ValueError(f"its certificate is invalid: {failure}") from failure
    return context


def _can_repeat(failure: BaseException, *, is_read: bool) -> bool:
    """Whether a request can be resent after the idle connection that it reused was closed."""
    if isinstance(failure, Broken):
        return is_read and not failure.is_begun and not isinstance(failure.__cause__, TimeoutError)
    return isinstance(failure, NotSent)


def _framing(body: bytes | AsyncIterable[bytes] | None, length: int | None, *, is_asking: bool) -> list[bytes]:
    if body is None:
        return []
    if isinstance(body, bytes):
        length = len(body)
    lines = [b"transfer-encoding: chunked" if length is None else b"content-length: %d" % length]
    return [*lines, b"expect: 100-continue"] if is_asking else lines


def _head(
    pool: _Pool, method: str, target: bytes, headers: Iterable[tuple[bytes, bytes]], framing: list[bytes]
) -> bytes:
    """Format the request line and the headers.

    Raises:
        BadArguments: one of them has a line break, so that the peer would read other headers than were given.
    """
    lines = [b"%b %b HTTP/1.1" % (method.encode(), target), pool.secret_line]
    has_host = False
    for name, value in headers:
        has_host = has_host or name == b"host"
        lines.append(name + b": " + value)
    if not has_host:
        lines.append(pool.host_line)
    lines += framing
    lines += (b"", b"")
    head = b"\r\n".join(lines)
    breaks = len(lines) - 1
    if head.count(b"\n") != breaks or head.count(b"\r") != breaks or b" " in target:
        raise BadArguments(
            "a header or the target of the request has a character that HTTP does not allow: nothing was sent"
        )
    return head


def peer_of(instance: Instance) -> Peer:
    """Return how to reach another instance."""
    return Peer(instance.address, instance.certificate or None, instance.secret)
