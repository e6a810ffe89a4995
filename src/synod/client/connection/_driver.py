"""The I/O half of a session: one asyncio connection at a time, one timer, and no task per request.

The driver sends the bytes that `Session` produces, and delivers responses and events to their callers. All of that
happens in `Driver._pump`.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable
from typing import Any, Final, cast

from synod.base import MILLISECOND, SECOND, Address, Clock, Micros, is_ip_address
from synod.client.protocol._pending import Answer, Event
from synod.client.protocol._session import Session
from synod.runtime.forks import notice_fork
from synod.runtime.resolver import Resolver
lazy from synod.certs import explain

from . import _fork
from ._clock import is_simulated
from ._port_tokens import token_for
from ._tls_reader import TlsReader

_GUARDED_TICK: Final = 100 * MILLISECOND
"""Maximum time between two checks of the session's clock while a lock or other lease depends on it. The event loop's own
timers stop while the machine is suspended; the session's clock does not."""


_LATE_S: Final = 0.25
"""A timer that fires later than this shows that the process was paused."""

_MOMENT_S: Final = 0.001
"""Long enough for the event loop to read from its sockets."""

CLOSED: Final = "the server closed the connection"

_LOOK_UP_S: Final = 0.25
"""Timeout after which the last known address is used. Most of the time of an attempt must remain for connecting."""


type Context = ssl.SSLContext | Callable[[], ssl.SSLContext | None] | None

type Connect = Callable[[Callable[[], asyncio.Protocol]], Awaitable[object]]
"""Connects a protocol to a replica in another way than over the network."""

_RECEIVE_BYTES: Final = 120 << 10
"""asyncio allocates 256 KiB for each read. From 128 KiB, glibc may map that memory anew, with three system calls each time."""


class Driver:
    """Connects a `Session` to the network.

    Args:
        session: the sans-IO half.
        clock: the session's clock.
        tls: the TLS context, or a function that returns it for each new connection; None is plain TCP.
        on_event: called with each event that is not a response, in order.
        on_dial: called before each new connection.
        connect: makes the connections; None is over TCP.
    """

    def __init__(
        self,
        session: Session,
        clock: Clock,
        tls: Context,
        on_event: Callable[[Event], None],
        *,
        on_dial: Callable[[], None],
        connect: Connect | None = None,
    ) -> None:
        self.session = session
        self.clock = clock
        self.guards = 0  # number of locks and other leases that depend on the session
        self._tls = tls
        self._on_event = on_event
        self._on_dial = on_dial
        self._connect = connect
        self._loop = asyncio.get_running_loop()
        self._protocol: _Protocol | None = None
        self._dialling: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0  # kept here, because uvloop's timer does not know it when it is due immediately
        self._is_put_off = False  # the timer was late, and fires again when the event loop has read from its sockets
        self._resolver = Resolver(logging.getLogger("synod.client"), patience_s=_LOOK_UP_S)
        self._flush_due = False
        self._turn_at: Micros | None = None
        self._idle = False  # in a child process: the connection is the parent's

    def now(self) -> Micros:
        """The session's time."""
        return self.clock.monotonic()

    def start(self) -> None:
        """Start connecting."""
        self._pump()

    def turn(self) -> Micros:
        """Return the time of the first request with a deadline in this turn of the event loop.

        Deadlines count from it, so that requests that are sent together time out together.
        """
        if not self._flush_due or self._turn_at is None:
            self._turn_at = self.clock.monotonic()
        return self._turn_at

    def touched(self) -> None:
        """Schedule sending for the end of this turn of the event loop, so that its requests go out together."""
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self._pump)

    def guard(self, change: int) -> None:
        """Note that a lock or other lease depends on the session (+1), or no longer does (-1)."""
        self.guards += change
        self.session.relied_on = self.guards > 0
        if change > 0:
            self._arm()

    def shut(self) -> None:
        """Close the connection and cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._dialling is not None:
            self._dialling.cancel()
            self._dialling = None
        self._hang_up()

    def left_to_parent(self) -> None:
        """Stop this copy in a child process: the connection belongs to the parent."""
        self._idle = True
        if self._protocol is not None and self._protocol.transport is not None:
            connection = self._protocol.transport.get_extra_info("socket")
            if connection is not None and connection.fileno() >= 0:
                _fork.close_copy(connection.fileno())

    # -- the only place that sends and delivers -------------------------------------------------------

    def _pump(self) -> None:
        """Deliver the session's events, send its bytes, and set the timer for its next deadline."""
        self._flush_due = False
        self._turn_at = None
        if self._idle:
            return
        session = self.session
        while events := session.events():
            rest = iter(events)
            try:
                for event in rest:
                    if type(event) is Answer:
                        _deliver(event)
                    else:
                        self._on_event(event)
            except BaseException:  # Ctrl-C in a callback: deliver the remaining events later
                session.put_back(list(rest))
                self.touched()
                raise
        if session.hang_up:
            self._hang_up()
        protocol = self._protocol
        if protocol is not None and protocol.transport is not None:
            data = session.data_to_send()
            if data:
                protocol.transport.write(data)
        elif self._dialling is None and (address := session.dial(self.now())) is not None:
            dialling = self._loop.create_task(self._dial(address))
            if not dialling.done():  # an eager task may have failed immediately, and have started the next attempt
                dialling._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001 -- else asyncio logs an error
                self._dialling = dialling
        self._arm()

    def _arm(self) -> None:
        if self._is_put_off:
            return
        deadline = self.session.next_deadline()
        if deadline is None or (self._dialling is not None and deadline == 0):
            return
        wait = max(0, deadline - self.now())
        if self.guards:
            wait = min(wait, _GUARDED_TICK)
        at = self._loop.time() + wait / SECOND
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_at(at, self._tick)

    def _tick(self) -> None:
        notice_fork()  # a child that runs an inherited event loop must not ping for its parent
        self._timer = None
        if self._idle:
            return
        if not self._is_put_off and self._loop.time() - self._timer_at > _LATE_S:
            # The process was paused. Responses may wait in the socket, but uvloop runs its timers before it reads. This is
            # done once: where each turn of the loop takes long, every timer is late.
            self._is_put_off = True
            self._timer_at = self._loop.time() + _MOMENT_S
            self._timer = self._loop.call_at(self._timer_at, self._tick)
            return
        self._is_put_off = False
        self.session.tick(self.now())
        self._pump()

    # -- the connection -------------------------------------------------------------------------------

    async def _dial(self, address: Address) -> None:
        protocol = _Protocol(self)
        name = self.session.hosts.name_of(address)
        try:
            self._on_dial()
            self._prefetch_addresses()
            if self._connect is None and address == name and (found := await self._resolve(address)):
                address = self.session.resolved(name, found)
            tls = self._tls() if callable(self._tls) else self._tls
            if self._connect is None:
                token = token_for(address)
                transport, _ = await self._loop.create_connection(lambda: protocol, address.host, address.port)
                if token:
                    transport.write(token)
            else:
                await self._connect(lambda: protocol)
            if tls is not None:
                await self._secure(protocol, tls, name.host)
        except Exception as failed:  # noqa: BLE001 -- such as a name that cannot be encoded, or a bad certificate
            self._dialling = None
            self.session.lost(f"{address}: {not_connected(failed, has_tls=self._tls is not None)}")
        except BaseException:
            if protocol.transport is not None:
                protocol.transport.abort()
            raise
        else:
            self._dialling = None
            if self._idle:
                return
            if self.session.hang_up or protocol.closed:
                # Connecting took too long, so the session has given up this address.
                if protocol.transport is not None:
                    protocol.transport.abort()
                self.session.lost(f"{address}: the connection was closed immediately")
            else:
                self._protocol = protocol
                self.session.dialled(self.now())
        self._pump()

    async def _secure(self, protocol: _Protocol, tls: ssl.SSLContext, host: str) -> None:
        """Put TLS on a connection.

        `create_connection` could do both, but uvloop's logs a traceback when it is cancelled at the wrong moment.
        """
        if protocol.transport is None or protocol.transport.is_closing():
            raise ConnectionResetError("it closed the connection immediately")
        reader = TlsReader(protocol)
        protocol.transport = await self._loop.start_tls(protocol.transport, reader, tls, server_hostname=host)

    async def _resolve(self, name: Address) -> list[Address]:
        """Return the addresses of a host name, each of which may be another replica; nothing for an IP address.

        Raises:
            OSError: the name was never resolved.
        """
        if is_simulated() or is_ip_address(name.host):  # the simulator knows replicas by name
            return []
        found = await self._resolver.addresses(name.host, waits_if_unknown=True)
        return [Address(host, name.port) for host in found]

    def _prefetch_addresses(self) -> None:
        """Look up every name of the cell, because DNS may have failed when this client needs another replica."""
        if self._connect is None and not is_simulated():
            for name in self.session.hosts.addresses:
                self._resolver.prefetch(name.host)

    def _hang_up(self) -> None:
        self.session.hang_up = False
        protocol, self._protocol = self._protocol, None
        if self._dialling is not None:
            self._dialling.cancel()
            self._dialling = None
        if protocol is not None and protocol.transport is not None:
            if self._tls is None or protocol.transport.get_write_buffer_size():
                protocol.transport.close()
            else:  # `close` would wait up to 30 s for the TLS close_notify of the replica
                protocol.transport.abort()

    def received(self, protocol: _Protocol, data: bytes) -> None:
        """Forward bytes of the current connection; those of an earlier one are dropped."""
        if protocol is self._protocol and not self._idle:
            self.session.received(data, self.now())
            self._pump()

    def lost(self, protocol: _Protocol, reason: str) -> None:
        """Note that a connection has ended."""
        if protocol is self._protocol and not self._idle:
            self._protocol = None
            self.session.lost(f"{self.session.address}: {reason}")
            self._pump()

    def writable(self, protocol: _Protocol, *, writable: bool) -> None:
        """Note that the socket's buffer is full, or has drained."""
        if protocol is self._protocol:
            self.session.set_writable(writable)
            self._pump()


def not_connected(failure: Exception, *, has_tls: bool) -> str:
    """Explain why a connection could not be made.

    Args:
        failure: the exception of the attempt.
        has_tls: whether the connection uses TLS.
    """
    if has_tls and isinstance(failure, ssl.SSLError | ConnectionResetError | ConnectionAbortedError):
        return explain(failure, peer="the replica")
    return str(failure) or type(failure).__name__


class _Protocol(asyncio.Protocol):
    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self.transport: asyncio.Transport | None = None
        self.closed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)  # uvloop's has the same methods but another base class
        if hasattr(transport, "max_size"):
            transport.max_size = _RECEIVE_BYTES

    def data_received(self, data: bytes) -> None:
        self._driver.received(self, data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        # With TLS 1.3, a server rejects a client's certificate only after the client's handshake has succeeded.
        self._driver.lost(self, not_connected(exc, has_tls=isinstance(exc, ssl.SSLError)) if exc else CLOSED)

    def pause_writing(self) -> None:
        self._driver.writable(self, writable=False)

    def resume_writing(self) -> None:
        self._driver.writable(self, writable=True)


def _deliver(answer: Answer) -> None:
    future: asyncio.Future[Any] = answer.sink
    if future is None or future.done():
        return
    if answer.error is None:
        future.set_result(answer.value)
    else:
        future.set_exception(answer.error)
