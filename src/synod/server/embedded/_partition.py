"""A network partition between the replicas of one process.

A `Cut` stands between a host and its replica, as the trace's `Tap` does. The replicas know nothing of it: they keep sending,
and find out from the silence.
"""

import contextlib
import socket
from collections.abc import Collection, Iterable
from typing import Any

from synod.server import Server


class Cut:
    """Drops the messages that reach one replica from the other side. An isolated replica also gets no clients."""

    def __init__(self, server: Server, inputs: Any, isolated: Collection[int]) -> None:  # noqa: ANN401 -- a replica or its tap
        self._host, self._inputs, self._isolated = server.host, inputs, isolated
        self._is_isolated = server.host.replica.id in isolated

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 -- any other input of a replica
        return getattr(self._inputs, name)

    def step(self, peer: int, data: bytes, now: int) -> None:
        """See `Replica.step`."""
        if not self._is_beyond(peer):
            self._inputs.step(peer, data, now)

    def client_data(self, conn: int, data: bytes, now: int) -> None:
        """See `Replica.client_data`. A client would wait forever in silence, because its session never times out."""
        if self._is_isolated:
            _abort(self._host.clients.open.values())
        else:
            self._inputs.client_data(conn, data, now)

    def end_connections(self) -> None:
        """End the connections that cross the partition. No protocol expects a gap within one connection."""
        _abort(one for one in self._host.plain_peers() if one.peer is not None and self._is_beyond(one.peer))
        if self._is_isolated:
            _abort(self._host.clients.open.values())

    def _is_beyond(self, peer: int) -> bool:
        return (peer in self._isolated) != self._is_isolated


def _abort(connections: Iterable[Any]) -> None:
    for transport in [one.transport for one in connections if one.transport is not None]:
        shut_down([transport.get_extra_info("socket")])
        transport.abort()  # which also discards what has arrived and is not read yet


def shut_down(sockets: Iterable[Any]) -> None:
    """End the traffic on sockets. Closing them is not enough if a forked child has inherited them."""
    for line in filter(None, sockets):
        # It may be closed already. A duplicate, because the transports of some event loops have no `shutdown`.
        with contextlib.suppress(OSError), socket.fromfd(line.fileno(), socket.AF_INET, socket.SOCK_STREAM) as same:
            same.shutdown(socket.SHUT_RDWR)
