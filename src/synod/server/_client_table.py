"""The table of a replica's client connections, which enforces the connection limits and the handshake timeout."""

from collections.abc import Mapping

from synod.core.replica import Connection

from ._clients import ClientConnection
from ._tls import TlsConnection


class ClientTable:
    """The open connections, keyed by the number that identifies each one to the core.

    Args:
        connections_max: maximum number of connections.
    """

    def __init__(self, connections_max: int) -> None:
        self.open: dict[int, ClientConnection] = {}
        self._connections_max = connections_max
        self._per_address: dict[str, int] = {}
        self._last_number = 0

    def admit(self, client: ClientConnection, *, per_address_max: int, now_s: float) -> bool:
        """Add a connection and give it its number; return False if there are too many."""
        count = self._per_address.get(client.address, 0)
        if len(self.open) >= self._connections_max or count >= per_address_max:
            return False
        self._last_number += 1
        client.conn = self._last_number
        client.opened_at = now_s
        self.open[client.conn] = client
        self._per_address[client.address] = count + 1
        return True

    def remove(self, client: ClientConnection) -> bool:
        """Remove a connection; return False if it was not there."""
        if self.open.pop(client.conn, None) is None:
            return False
        left = self._per_address[client.address] - 1
        if left:
            self._per_address[client.address] = left
        else:
            del self._per_address[client.address]
        return True

    def close_silent(self, known: Mapping[int, Connection], *, opened_before_s: float) -> None:
        """Close old connections of which the core has no complete connect request."""
        for client in list(self.open.values()):
            c = known.get(client.conn)
            if client.opened_at < opened_before_s and c is not None and not c.greeted and client.transport is not None:
                client.transport.close()

    def close_all(self) -> None:
        """Close every connection immediately."""
        for client in list(self.open.values()):
            if client.transport is not None:
                client.transport.close()

    def plain(self) -> list[ClientConnection]:
        """Return the connections without TLS."""
        return [client for client in self.open.values() if not isinstance(client.transport, TlsConnection)]
