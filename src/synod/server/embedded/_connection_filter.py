"""Simulates network failures between clients and a local cell, for `LocalCell.cut`.

The replica is not involved: a disconnected client simply cannot reach it. `ConnectionFilter.cut` closes the
connections, and `_NewConnection.data_received` recognizes a client that tries to reconnect.
"""

import asyncio
from typing import Any, Final

lazy from synod.server import Server

_SESSION: Final = slice(20, 28)
"""Where a connect request has the id of the session: behind lengths, protocol version, last zxid and timeout."""

_ALL: Final = 0
"""Stands for every client; no session has this id."""


class ConnectionFilter:
    """Accepts connections, except from sessions that are cut off. All methods run on the cell's event loop."""

    def __init__(self) -> None:
        self._closed_until: dict[int, float] = {}
        self._clients: list[Any] = []

    def protocol(self, client: Any) -> _NewConnection:  # noqa: ANN401 -- a protocol of the server, perhaps compiled
        """Return the protocol with which a new connection begins."""
        self._clients = [known for known in self._clients if known.transport and not known.transport.is_closing()]
        self._clients.append(client)
        return _NewConnection(self, client)

    async def cut(self, server: Server, session_id: int | None, seconds: float) -> None:
        """Close the connections of one session or of all, and refuse new ones for a while."""
        key = session_id or _ALL
        self._closed_until[key] = asyncio.get_running_loop().time() + seconds
        connections = server.host.replica.frontend.connections
        for client in self._clients:
            known = connections.get(client.conn)
            if key == _ALL or (known is not None and known.session == key):
                client.transport.abort()

    async def open(self) -> None:
        """End all cuts. Open connections stay as they are."""
        self._closed_until.clear()

    def is_closed(self, key: int) -> bool:
        """Whether this session is cut off, or for `_ALL` every one."""
        return asyncio.get_running_loop().time() < self._closed_until.get(key, 0.0)


class _NewConnection:
    """The protocol of a connection until its first bytes identify the session. Then the server's protocol takes over."""

    def __init__(self, connection_filter: ConnectionFilter, client: Any) -> None:  # noqa: ANN401 -- as above
        self._filter = connection_filter
        self._client = client
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the client immediately, as without a filter."""
        self._transport = transport
        self._client.connection_made(transport)
        if self._filter.is_closed(_ALL):
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        """Hand the connection over, or close it. Clients send the whole connect request in one write."""
        session_id = int.from_bytes(data[_SESSION], "big", signed=True)
        if self._filter.is_closed(_ALL) or (session_id and self._filter.is_closed(session_id)):
            self._transport.abort()
            return
        self._transport.set_protocol(self._client)
        self._client.data_received(data)

    def pause_writing(self) -> None:
        """Nothing is written yet."""

    def resume_writing(self) -> None:
        """Nothing is written yet."""

    def eof_received(self) -> bool:
        """Close when the client closes without sending anything."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass on that the connection has closed."""
        self._client.connection_lost(exc)
