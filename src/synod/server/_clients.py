"""Client connections. Each is one asyncio protocol object; a request needs no task, future or lock.

A client that reads slowly gets backpressure: the core delays its reads. A client that stops reading is disconnected, so
that the memory for responses stays bounded.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol, cast

from synod.runtime.platform import unacknowledged_bytes

from ._config import Config
from ._metrics import Measures
from ._tls import HANDSHAKE

WORD_BYTES: Final = 4

GREETING_S: Final = 10.0
"""A client connection that has not sent a complete connect request after this time is closed."""

LEAVE_S: Final = 1.0
CHECK_S: Final = 1.0
"""Maximum time between two checks whether a client with a full buffer has taken any bytes."""
CHECKS_PER_TIMEOUT: Final = 4
"""Minimum number of such checks in the shortest session timeout. The client's pings may be unread, so only the checks keep its
session. A pause of a third of the timeout, one check and one round of touches are less than the timeout."""
STALLED_S: Final = 10.0
"""A client with a full buffer that takes no byte for this time is closed. TCP would wait for minutes."""
BUFFERS_MAX: Final = 4
PORTION_BYTES: Final = 8 << 20
"""A client is closed when more than `BUFFERS_MAX` times `write_buffer_bytes` plus `PORTION_BYTES`, for the answers of one turn,
wait for it. Reads are delayed long before that; watch events cannot be."""

WAITS_MAX: Final = 1 << 20
"""A client's reads are delayed while this many bytes, or `write_buffer_bytes` if that is less, wait for it."""
UNREAD_MAX: Final = 512 << 20
"""Maximum number of bytes that wait for all clients whose reads are delayed. Without it, some hundred clients that send requests
and do not read the replies could use up the memory."""


class ClientEvents(Protocol):
    """What a `ClientConnection` needs from the host, which documents the methods."""

    config: Config
    measures: Measures
    unread: int

    def client_connected(self, client: ClientConnection) -> None: ...
    def client_data(self, conn: int, data: bytes) -> None: ...
    def client_flow(self, conn: int, *, full: bool) -> None: ...
    def client_refused(self, reason: str, address: str) -> None: ...
    def client_lost(self, client: ClientConnection) -> None: ...
    def warn_limited(self, kind: str, text: str) -> None: ...


class ClientConnection:
    """The asyncio protocol of one client: passes its bytes to the replica, and writes the responses back.

    Args:
        words: returns the response to a four-letter word, given the first four bytes and the rest, or None if they are not a
            word. A connection without it only speaks the ZooKeeper protocol.
    """

    __slots__ = (
        "_counted",
        "_full",
        "_greeted",
        "_head",
        "_host",
        "_leaving",
        "_sent",
        "_stalled",
        "_words",
        "address",
        "conn",
        "may_ask",
        "opened_at",
        "port",
        "transport",
    )

    def __init__(
        self, host: ClientEvents, words: Callable[[ClientConnection, bytes, bytes], bytes | None] | None = None
    ) -> None:
        self._host = host
        self._words = words
        self._head = b""
        self._greeted = False
        self._full = False
        self._counted = 0  # this client's share of `Host.unread`, in bytes
        self._sent = 0  # bytes
        self._stalled: asyncio.TimerHandle | None = None
        self._leaving: asyncio.TimerHandle | None = None
        self.conn = 0
        self.address = ""
        self.port = 0
        self.opened_at = 0.0
        self.may_ask = False  # whether it has shown a certificate, or needs none
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, unless there are too many."""
        self.transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        if isinstance(peer, tuple):
            self.address, self.port = str(peer[0]).removeprefix("::ffff:"), int(peer[1])
        high = min(self._host.config.limits.write_buffer_bytes, WAITS_MAX)
        self.transport.set_write_buffer_limits(high=high)
        self._host.client_connected(self)

    def data_received(self, data: bytes) -> None:
        """Pass the bytes to the host. This is the hot path; only a connection's first bytes can be a four-letter word."""
        if self._greeted:
            self._host.client_data(self.conn, data)
            return
        data = self._head + data
        if len(data) < WORD_BYTES:
            self._head = data
            return
        self._head = b""
        response = None if self._words is None else self._words(self, data[:WORD_BYTES], data[WORD_BYTES:])
        if response is not None:
            if self.transport is not None:
                self.transport.write(response)
                self.transport.close()
            return
        if data[0] == HANDSHAKE and self.transport is not None:
            # The client's TLS library reports an answer in plain text as an error, which tells the user what is wrong.
            reason = f"the client at {self.address} uses TLS, and this replica has no `tls` in its config"
            self._host.client_refused(reason, self.address)
            self.transport.write(f"{reason}\n".encode())
            self.transport.close()
            return
        self._greeted = True
        self._host.client_data(self.conn, data)

    def send(self, data: bytes) -> None:
        """Write to the client, and close it if too much waits for it. For the `RuntimeError` see `PeerConnection.flush`."""
        if self.transport is not None:
            self._sent += len(data)
            try:
                self.transport.write(data)
            except RuntimeError:
                return
            if self._full:
                most = BUFFERS_MAX * self._host.config.limits.write_buffer_bytes + PORTION_BYTES
                waiting = self.transport.get_write_buffer_size()
                self._count(waiting)
                if waiting > most or self._host.unread > UNREAD_MAX:
                    self._close_slow()

    def _count(self, waiting: int) -> None:
        self._host.unread += waiting - self._counted
        self._counted = waiting

    def close(self) -> None:
        """Shut down the sending side, and close when the client has closed too, or after `LEAVE_S`.

        If a socket is closed while data from the client is unread, TCP sends a reset, and the client loses the last replies.
        """
        if self.transport is None or self._leaving is not None:
            return
        try:
            self.transport.write_eof()
        except RuntimeError, OSError:  # it is closing already
            self._leave()
            return
        self._leaving = asyncio.get_running_loop().call_later(LEAVE_S, self._leave)

    def _leave(self) -> None:
        """Close when the client has received everything, or when it stops reading."""
        if self.transport is not None:
            self.transport.close()
            if self._stalled is None and self.transport.get_write_buffer_size():
                self._schedule_check(0.0, self._taken())

    def _taken(self) -> int:
        """The number of bytes that the client's machine has acknowledged, as far as the kernel tells."""
        if self.transport is None:
            return self._sent
        encrypted: int | None = self.transport.get_extra_info("sent_bytes")  # includes TLS overhead; None without TLS
        sent = self._sent if encrypted is None else encrypted
        waiting = self.transport.get_write_buffer_size()
        sock = self.transport.get_extra_info("socket")
        if sock is not None:
            waiting += unacknowledged_bytes(sock.fileno())
        return sent - waiting

    def pause_writing(self) -> None:
        """Delay the client's reads until it has received part of what waits for it."""
        self._full = True
        self._host.client_flow(self.conn, full=True)
        self._schedule_check(0.0, self._taken())  # only bytes acknowledged from now on show that the client reads

    def _schedule_check(self, stalled_s: float, taken: int) -> None:
        wait_s = min(CHECK_S, self._host.config.timeout_ms_min / 1_000 / CHECKS_PER_TIMEOUT)
        self._stalled = asyncio.get_running_loop().call_later(wait_s, self._check, stalled_s + wait_s, taken)

    def _check(self, stalled_s: float, before: int) -> None:
        """Check whether the client has received anything since the last check; close it after `STALLED_S` without."""
        taken = self._taken()
        if taken > before:
            self._host.client_flow(self.conn, full=True)  # a client that reads is alive: keep its session
            self._schedule_check(0.0, taken)
        elif stalled_s >= STALLED_S:
            self._close_slow()
        else:
            self._schedule_check(stalled_s, taken)

    def _close_slow(self) -> None:
        """Close a client that does not read its replies, so that the memory for them stays bounded."""
        self._forget_stall()
        self._host.measures.refusals["slow reader"] += 1
        self._host.warn_limited(
            "slow reader", f"closed the connection of client {self.address}, which does not read its responses"
        )
        if self.transport is not None:
            self.transport.abort()

    def _forget_stall(self) -> None:
        self._full = False
        self._count(0)
        if self._stalled is not None:
            self._stalled.cancel()
            self._stalled = None

    def resume_writing(self) -> None:
        """Answer the client's reads again: it has received most of what waited for it."""
        self._forget_stall()
        if self.transport is not None and self.transport.is_closing():
            self._schedule_check(0.0, self._taken())  # it may still stop reading before it has everything
        self._host.client_flow(self.conn, full=False)

    def eof_received(self) -> bool:
        """Close when the client closes its side."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- the protocol's signature
        """Cancel the timers and tell the host that the connection has closed."""
        self._forget_stall()
        if self._leaving is not None:
            self._leaving.cancel()
        self._host.client_lost(self)
