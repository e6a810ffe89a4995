"""Asks a replica for its status on its client port, and tells apart the ways in which that fails.

Most commands need this, so it is kept apart from the rules in `synod.admin.findings`, which would slow down their start.
"""

import asyncio
import concurrent.futures
import contextlib
import json
import socket
import ssl
import threading
import time
from dataclasses import dataclass, replace
from typing import Final, Literal

from synod.base import Address, is_ip_address
from synod.runtime.platform import error_text, in_dialing_order
lazy from synod.certs import explain

from ._status import ReplicaStatus
from ._validation import ReplicaTooOld, validated_status

type Failure = Literal["name", "refused", "timeout", "hung", "tls", "plaintext", "login", "too old", "stranger"]
"""Why there is no status. `timeout`: no connection was made. `hung`: one was made, but no response came. `plaintext`: the replica
accepts only TLS. `too old`: see `ReplicaTooOld`. `stranger`: the response is not that of a replica."""

ONLY_TLS: Final = "accepts only TLS"
"""Part of the response of a replica with certificates to a request in plaintext."""

NO_LOGIN: Final = "requires a login"
"""Part of its response to a request without valid credentials."""

LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
"""Names of this machine that lead to the same replica."""

RESPONSE_BYTES_MAX: Final = 1 << 20
"""A status has a few kilobytes. The limit is for other servers, which may send without end."""


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of asking one address for a status.

    Args:
        address: that was asked.
        status: the response; None if there is a `failure`.
        failure: why there is no status.
        reason: the failure in the words of the operating system or of TLS, or why a status was not accepted.
        clock_ms: the least and the most by which the replica's clock can be ahead of the asking machine's; None if unknown.
    """

    address: Address
    status: ReplicaStatus | None
    failure: Failure | None = None
    reason: str = ""
    clock_ms: tuple[int, int] | None = None


@dataclass(slots=True)
class Exchange:
    """One request to a client port, which remembers how far it got.

    Attributes:
        is_resolved: whether the host's name was resolved.
        is_connected: whether the TCP connection was made.
        sent_ms: the wall time at which the request was sent.
    """

    address: Address
    tls: ssl.SSLContext | None
    is_resolved: bool = False
    is_connected: bool = False
    sent_ms: int = 0

    async def ask(self, request: bytes, timeout_s: float) -> str:
        """Send a four-letter word, and return the response.

        Raises:
            OSError: there is no connection, or no response in time (TimeoutError).
        """
        async with asyncio.timeout(timeout_s):
            reader, writer = await self.connect()
            try:
                if self.tls is not None:
                    # `open_connection` could do both. But if it is cancelled then, it waits for the replica to close as well,
                    # and the connection outlives the event loop.
                    await writer.start_tls(self.tls, server_hostname=self.address.host)
                self.sent_ms = _wall_ms()
                writer.write(request)
                try:
                    response = await reader.readexactly(RESPONSE_BYTES_MAX)
                except asyncio.IncompleteReadError as ended:
                    response = ended.partial
                return response.decode(errors="replace")
            finally:
                writer.transport.abort()  # over TLS, `close` would wait for the replica, but the loop ends earlier

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the first of the host's IP addresses that accepts. asyncio would merge their errors into a plain one."""
        name, port = self.address
        *others, last = [name] if is_ip_address(name) else in_dialing_order(await _look_up(name))
        self.is_resolved = True
        for host in others:
            with contextlib.suppress(OSError):
                return await self._open(host, port)
        return await self._open(last, port)

    async def _open(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        streams = await asyncio.open_connection(host, port)
        self.is_connected = True
        return streams


async def probe(address: Address, timeout_s: float, *, tls: ssl.SSLContext | None, request: bytes = b"synd") -> Probe:
    """Ask a replica for its status. `request` is the word `synd`, with a token if the replica needs one."""
    exchange = Exchange(address, tls)
    try:
        found = read_response(address, await exchange.ask(request, timeout_s))
    except OSError as error:
        return _failed(exchange, error)
    if found.status is None:
        return found
    wall_ms = found.status["wall_ms"]
    return replace(found, clock_ms=(wall_ms - _wall_ms(), wall_ms - exchange.sent_ms))


async def why_closed(address: Address, timeout_s: float) -> str | None:
    """Return why a TCP port accepts no connection; None if it accepts one."""
    exchange = Exchange(address, None)
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await exchange.connect()
    except OSError as error:
        return _failed(exchange, error).reason
    writer.transport.abort()
    return None


def read_response(address: Address, response: str) -> Probe:
    """Parse the response to `synd`."""
    try:
        status = json.loads(response)
    except ValueError, RecursionError:
        status = None
    if isinstance(status, dict) and "role" in status:
        try:
            return Probe(address, validated_status(status))
        except ReplicaTooOld as old:
            return Probe(address, None, "too old", str(old))
        except ValueError as invalid:
            return Probe(address, None, "stranger", str(invalid))
    if response.startswith(("HTTP/", "\0")):  # a replica's HTTP and peer ports also say that they need TLS
        return Probe(address, None, "stranger")
    return Probe(
        address, None, "plaintext" if ONLY_TLS in response else "login" if NO_LOGIN in response else "stranger"
    )


def _failed(exchange: Exchange, error: OSError) -> Probe:
    address = exchange.address
    if not exchange.is_resolved:
        return Probe(address, None, "name", error.strerror or "the DNS lookup timed out")
    if isinstance(error, TimeoutError):
        return Probe(address, None, "hung" if exchange.is_connected else "timeout", "no response")
    if exchange.is_connected and exchange.tls is not None:
        return Probe(address, None, "tls", explain(error, peer="the replica"))
    is_refused = exchange.is_connected or isinstance(error, ConnectionRefusedError)
    return Probe(address, None, "refused" if is_refused else "timeout", error_text(error))


async def _look_up(name: str) -> list[str]:
    """Resolve a name in a daemon thread. With asyncio's threads, a name server that is down would delay the command's exit."""
    found: concurrent.futures.Future[list[str]] = concurrent.futures.Future()
    found.set_running_or_notify_cancel()

    def look_up() -> None:
        try:
            found.set_result([str(at[0]) for *_, at in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)])
        except (OSError, ValueError) as error:
            found.set_exception(socket.gaierror(socket.EAI_NONAME, getattr(error, "strerror", None) or str(error)))

    threading.Thread(target=look_up, name="synod-lookup", daemon=True).start()
    return await asyncio.wrap_future(found)


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
