"""TCP connections between simulated processes, such as the instances of a service.

Bytes arrive in order. While a process is isolated, its bytes wait, as TCP retransmits them after a network partition. When it
dies, its connections are reset. A reset never recalls bytes, so delayed bytes can arrive minutes after their sender has given
up. Buffers have no limit, so there is no back-pressure.

Read `Socket._send`.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Final

from synod.base import SECOND, Micros

lazy from ._loop import SimulatedLoop
lazy from ._world import World

PORT_FIRST: Final = 20_000

type Address = tuple[str, int]


def travel_time(world: World, a: SimulatedLoop, b: SimulatedLoop) -> Micros:
    """Return how long a packet takes that one of two processes sends to the other now."""
    return max(0, a.isolated_until - world.now, b.isolated_until - world.now) + world.network.delay() // 2


class Listener:
    """A listening port, in the role of `asyncio.Server` and of its socket."""

    def __init__(
        self, world: World, loop: SimulatedLoop, host: str, protocol_factory: Callable[[], asyncio.Protocol]
    ) -> None:
        self.loop = loop
        self.protocol_factory = protocol_factory
        self.sockets = (self,)
        self._address = (host, PORT_FIRST + len(world.listeners))
        self._is_closed = False
        world.listeners[self._address] = self

    def getsockname(self) -> Address:
        """Return the host and the simulated port."""
        return self._address

    def is_serving(self) -> bool:
        """Return whether connections are accepted."""
        return not self._is_closed and not self.loop.is_closed()

    def close(self) -> None:
        """Refuse new connections."""
        self._is_closed = True

    async def wait_closed(self) -> None:
        """Return immediately."""


class Socket(asyncio.Transport):
    """One end of a connection."""

    def __init__(self, world: World, loop: SimulatedLoop, address: Address) -> None:
        super().__init__({"sockname": address, "peername": address})
        self._world = world
        self.loop = loop
        self._peer = self
        self._protocol: asyncio.Protocol | None = None
        self._in_flight: deque[Callable[[], None]] = deque()
        self._delayed_until: Micros = 0
        self._is_closing = False
        loop.transport_opened(self)

    @classmethod
    def connect(cls, world: World, loop: SimulatedLoop, listener: Listener, protocol: asyncio.Protocol) -> Socket:
        """Connect a protocol to a listener, and return the caller's end."""
        near, far = cls(world, loop, listener.getsockname()), cls(world, listener.loop, listener.getsockname())
        near._peer, far._peer = far, near
        near._send(lambda: far._begin(listener.protocol_factory()))
        near._begin(protocol)
        return near

    def _begin(self, protocol: asyncio.Protocol) -> None:
        if not self._is_closing:  # after an earlier reset, the protocol would never get `connection_lost`
            self._protocol = protocol
            protocol.connection_made(self)

    def _send(self, arrival: Callable[[], None]) -> None:
        """Run a function in the peer's process when a packet would arrive. Each timer takes the oldest, which keeps the order."""
        self._in_flight.append(arrival)
        now = self._world.now
        self._delayed_until = max(self._delayed_until, now + self._peer.loop.packet_delay)
        seconds = (self._delayed_until - now + travel_time(self._world, self.loop, self._peer.loop)) / SECOND
        self._peer.loop.call_later(seconds, lambda: self._in_flight.popleft()(), context=Context())

    def receive(self, data: bytes) -> None:
        """Take bytes of the peer."""
        if self._protocol is not None and not self._is_closing:
            self._protocol.data_received(data)

    def end(self, error: Exception | None) -> None:
        """Close this end, and tell its protocol."""
        if not self._is_closing:
            self._is_closing = True
            self.loop.transport_gone(self)
            if self._protocol is not None:
                self.loop.call_soon(self._protocol.connection_lost, error)

    def _hang_up(self, error: Exception | None) -> None:
        if not self._is_closing:
            self._send(partial(self._peer.end, error))
            self.end(None)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """See `asyncio`."""
        if not self._is_closing:
            self._send(partial(self._peer.receive, bytes(data)))

    def close(self) -> None:
        """See `asyncio`."""
        self._hang_up(None)

    def abort(self) -> None:
        """See `asyncio`."""
        self._hang_up(ConnectionResetError("the simulated connection was reset"))

    drop = abort

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """See `asyncio`."""
        assert isinstance(protocol, asyncio.Protocol)
        self._protocol = protocol

    def is_closing(self) -> bool:
        """See `asyncio`."""
        return self._is_closing

    def get_write_buffer_size(self) -> int:
        """Return 0: the network takes everything."""
        return 0

    def pause_reading(self) -> None:
        """Do nothing."""

    def resume_reading(self) -> None:
        """Do nothing."""
