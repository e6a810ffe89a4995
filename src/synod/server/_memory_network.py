"""Connects the replicas of one event loop in memory, instead of over TCP.

The replicas exchange the same bytes through the same `PeerConnection`. But a round of consensus runs in one callback of
the event loop, without a system call. Each system call releases the GIL, and an application thread that computes then
keeps the GIL for 5 ms.

There is no flow control, because a replica never pauses reading from a peer, and cannot stall while its peers run. A
replica that lags requests each part of a log or snapshot, which limits the bytes in flight.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from synod.base import ReplicaId

_CALLS_PER_TURN_MAX: Final = 64  # several rounds of consensus; then the event loop serves its sockets and timers


class Receiver(Protocol):
    """The part of `asyncio.Protocol` that a connection in memory uses."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None: ...
    def data_received(self, data: bytes) -> None: ...
    def connection_lost(self, exc: Exception | None) -> None: ...


class MemoryNetwork:
    """The listening replicas, and the deliveries that are due. Call its methods only on `loop`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._listeners: dict[ReplicaId, Callable[[], Receiver]] = {}
        self._calls: deque[tuple[Callable[..., object], tuple[object, ...]]] = deque()
        self._is_scheduled = False

    def listen(self, replica: ReplicaId, accept: Callable[[], Receiver]) -> None:
        """Accept connections to a replica. `accept` returns the protocol for each connection."""
        assert replica not in self._listeners
        self._listeners[replica] = accept

    def stop_listening(self, replica: ReplicaId) -> None:
        """Refuse new connections to a replica. Its open connections remain."""
        self._listeners.pop(replica, None)

    def connect(self, replica: ReplicaId, caller: Receiver) -> None:
        """Connect a protocol to a replica.

        Raises:
            ConnectionRefusedError: the replica does not listen.
        """
        accept = self._listeners.get(replica)
        if accept is None:
            raise ConnectionRefusedError(f"replica {replica} is stopped")
        callee = accept()
        outgoing, incoming = _Transport(self, caller), _Transport(self, callee)
        outgoing.remote, incoming.remote = incoming, outgoing
        callee.connection_made(incoming)
        caller.connection_made(outgoing)

    def call_soon(self, function: Callable[..., object], *arguments: object) -> None:
        """Like the event loop's `call_soon`, but a call that another call schedules can run in the same turn."""
        self._calls.append((function, arguments))
        self._schedule()

    def _schedule(self) -> None:
        if self._calls and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run_calls)

    def _run_calls(self) -> None:
        try:
            for _ in range(_CALLS_PER_TURN_MAX):
                if not self._calls:
                    break
                function, arguments = self._calls.popleft()
                function(*arguments)
        finally:  # the event loop reports an exception, and the other calls still run
            self._is_scheduled = False
            self._schedule()


class _Transport(asyncio.Transport):
    """One end of a connection."""

    remote: _Transport

    def __init__(self, network: MemoryNetwork, receiver: Receiver) -> None:
        super().__init__()
        self._network = network
        self._receiver = receiver
        self._unsent: list[bytes] = []
        self._is_closing = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Queue bytes. Writes that wait together arrive together, so that the peer handles them as one batch."""
        if self._is_closing:
            return
        if not self._unsent:
            self._network.call_soon(self._send)
        self._unsent.append(bytes(data))

    def _send(self) -> None:
        data = b"".join(self._unsent)
        self._unsent.clear()
        self.remote.receive(data)

    def receive(self, data: bytes) -> None:
        """Pass the remote end's bytes to the protocol."""
        if self._is_closing:
            return
        try:
            self._receiver.data_received(data)
        except Exception:
            self.abort()  # as asyncio does: the stream must not continue after a gap
            raise

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: there is no flow control."""

    def is_closing(self) -> bool:
        """Whether this end is closed."""
        return self._is_closing

    def close(self) -> None:
        """Stop receiving. The remote end receives what was written, and then closes."""
        if not self._is_closing:
            self._is_closing = True
            self._network.call_soon(self._receiver.connection_lost, None)
            self._network.call_soon(self.remote.close)

    def abort(self) -> None:
        """Like `close`. A socket also delivers the bytes that the kernel has taken."""
        self.close()
