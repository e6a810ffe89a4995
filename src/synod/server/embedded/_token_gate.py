"""Admits a connection to a node inside a program only if it begins with the node's token.

Only the clients of this process know the token: see `synod.client.connection._port_tokens`.
"""

import asyncio
import hmac
import secrets
from collections.abc import Callable
from typing import Any, Final

TOKEN_BYTES: Final = 32

WAITING_MAX: Final = 64
"""Maximum number of connections that have not sent the token yet. Strangers must not use up the program's descriptors.

The oldest connection is closed first. There is no timeout, because the program may stand at a breakpoint.
"""


class TokenGate:
    """The `gate` of one node's `Server`, from its start to its stop. Its methods run on the nodes' event loop.

    Args:
        on_rejected: is called for each connection that begins with other bytes.
    """

    def __init__(self, on_rejected: Callable[[], object]) -> None:
        self.token = secrets.token_bytes(TOKEN_BYTES)
        self._on_rejected = on_rejected
        self._waiting: dict[asyncio.Transport, None] = {}  # used as an ordered set
        self._is_closed = False

    def protocol(self, admitted: Callable[[], Any]) -> asyncio.Protocol:
        """Return the protocol with which a new connection begins."""
        return _NewConnection(self, admitted)

    def close(self) -> None:
        """Close the connections that have not sent the token, and all later ones."""
        self._is_closed = True
        for transport in list(self._waiting):
            transport.abort()

    def add(self, transport: asyncio.Transport) -> None:
        """Let a new connection wait."""
        if self._is_closed:
            transport.abort()
            return
        self._waiting[transport] = None
        if len(self._waiting) > WAITING_MAX:
            oldest = next(iter(self._waiting))
            self.forget(oldest)
            oldest.abort()

    def forget(self, transport: asyncio.Transport) -> None:
        """Note that a connection no longer waits."""
        self._waiting.pop(transport, None)

    def admits(self, first_bytes: bytes) -> bool:
        """Check the token of a connection."""
        if hmac.compare_digest(first_bytes, self.token):
            return True
        self._on_rejected()
        return False


class _NewConnection(asyncio.Protocol):
    """Reads the token, and then hands the connection to the server's protocol."""

    def __init__(self, gate: TokenGate, admitted: Callable[[], Any]) -> None:
        self._gate, self._admitted = gate, admitted
        self._transport: Any = None

    def connection_made(self, transport: Any) -> None:  # noqa: ANN401 -- of any event loop
        """Wait for the token."""
        self._transport = transport
        self._gate.add(transport)

    def data_received(self, data: bytes) -> None:
        """Decide about the connection. The token is sent in one write, so a shorter beginning is a wrong one."""
        self._gate.forget(self._transport)
        if not self._gate.admits(data[:TOKEN_BYTES]):
            self._transport.abort()
            return
        protocol = self._admitted()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        if (rest := data[TOKEN_BYTES:]) and not self._transport.is_closing():
            protocol.data_received(rest)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- the protocol's signature
        """Forget a connection that has sent nothing."""
        self._gate.forget(self._transport)
