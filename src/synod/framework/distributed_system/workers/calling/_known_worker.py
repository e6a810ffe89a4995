"""What a caller knows of one worker, and its connections to that worker."""

import asyncio
from collections import deque
from typing import Final

from synod.formats.state import WorkerEntry, worker_label
from synod.framework.balance import WEIGHT_DEFAULT
from synod.framework.distributed_system.workers.common import (
    DURATIONS_KEPT,
    PROTOCOL_VERSION,
    TICK_S,
    Channel,
    Hello,
    Kind,
    session_end_s,
)
from synod.framework.http.peers import Peer, connect, keep_alive

_IDLE_S: Final = 15.0
"""Time after which an unused connection is closed."""

_IDLE_MAX: Final = 8
_SURPLUS_IDLE_S: Final = 1.0
"""Further unused connections are closed much sooner, or the bursts of many callers would use up a worker's file descriptors."""

_LAST_RESPONSE_S: Final = 1.0
"""How long a worker that has left the registry may be silent. The deletion of its entry can overtake its last response."""

_SYSTEM_CLOSED: Final = "was disconnected when this system was closed"

NETWORK_ADVICE: Final = (
    "If that worker runs, check its address (SYNOD_HOST), and that the firewall allows its port (SYNOD_INTERNAL_PORTS)."
)


class KnownWorker:
    """One start of one worker, for one operation. So each operation has its own connections, claims and durations.

    Attributes:
        name: of its entry.
        label: its name for the program.
        operation: what a claim names; empty for a single function.
        concurrency: its slots for that operation.
        is_registered: whether it still has its entry.
        is_closed: whether the caller's own system has ended the connections.
        weight: for the policy.
        waiting_claims: the tasks that wait for one of its slots, or for its recovery.
        tries: how many requests have asked it for a slot, and have no response yet.
        failure: why its latest claim failed; empty if it did not.
        has_declined: whether that reason came from the worker itself, so that the network works.
        failed_s: how long it has been failing in this way.
        durations_s: of its latest handlers for this caller.
        running: how many handlers it ran when it was last asked; None if it did not respond.
    """

    def __init__(self, name: str, entry: WorkerEntry, operation: str | None) -> None:
        self.name, self.entry = name, entry
        self.operation = operation.encode() if operation and entry.operations else b""
        self.concurrency = entry.slots_for(operation)
        self.label = worker_label(name)
        self.weight = WEIGHT_DEFAULT
        self.waiting_claims: dict[asyncio.Task[None], None] = {}
        self.tries = 0
        self.failure, self.has_declined, self.failed_s = "", False, 0.0
        self.durations_s: deque[float] = deque([0.0], DURATIONS_KEPT)
        self.running: int | None = None
        self.is_registered = True
        self.is_closed = False
        self._channels: dict[Channel, None] = {}
        self._idle: dict[Channel, None] = {}
        self._connecting = 0

    @property
    def peer(self) -> Peer:
        """Its internal port."""
        return Peer(self.entry.address, self.entry.certificate or None, self.entry.secret)

    @property
    def session_s(self) -> float:
        """How long it can be silent without losing its entry and its locks."""
        return self.entry.session_timeout_ms / 1000

    @property
    def patience_s(self) -> float:
        """How long a caller waits for it while it is silent."""
        return session_end_s(self.entry.session_timeout_ms)

    @property
    def is_available(self) -> bool:
        """Whether it may have a free slot: it is not known to be full or failed."""
        return not self.waiting_claims and not self.failure and self.tries < self.concurrency

    def note_failure(self, reason: str, *, has_declined: bool) -> None:
        """Record why a claim has failed."""
        if not self.failure or has_declined != self.has_declined:
            self.failed_s = 0.0
        self.failure, self.has_declined = reason, has_declined

    def describe_failure(self) -> str:
        """Return a clause such as "node1 at 10.0.0.1:7200 cannot reach the cell"."""
        return f"{self.label} at {self.entry.address} {self.failure}"

    def note_response(self) -> None:
        """Record that it has accepted a claim."""
        self.failure = ""

    # -- connections ----------------------------------------------------------------------------------

    async def channel(self, proof: str, seconds: float) -> Channel:
        """Return the connection that was used last, or open one within `seconds`.

        Raises:
            NotSent: the worker cannot be reached.
        """
        if self._idle:
            return self._idle.popitem()[0]
        self._connecting += 1
        try:
            channel = await connect(self.peer, lambda: Channel(self._forget), seconds)
        finally:
            self._connecting -= 1
        if self.is_closed:
            channel.close(_SYSTEM_CLOSED)
        if channel.is_open:
            self._channels[channel] = None
            # The kernel's limit also ends a connection whose reader pauses, so it must outlast the worker's session.
            keep_alive(channel.transport, reads_promptly=True, unheard_ms=round(1000 * self.patience_s))
            channel.send(Kind.HELLO, Hello(PROTOCOL_VERSION, self.entry.secret, proof).encode(), has_more=True)
        return channel

    def keep(self, channel: Channel) -> None:
        """Take back a connection whose exchange is complete."""
        if channel.is_open:
            self._idle[channel] = None

    def _forget(self, channel: Channel) -> None:
        self._channels.pop(channel, None)
        self._idle.pop(channel, None)

    def tick(self) -> None:
        """Count silence, and close the connections that are no longer needed."""
        self.failed_s += TICK_S
        for channel in list(self._channels):
            channel.tick()
            if not self.is_registered and channel.silent_s >= _LAST_RESPONSE_S:
                channel.close("has lost its session")
            elif channel in self._idle and channel.silent_s >= self._idle_s_max():
                channel.close("was not needed")

    def _idle_s_max(self) -> float:
        return _IDLE_S if len(self._idle) <= _IDLE_MAX else _SURPLUS_IDLE_S

    def stop_waiting(self) -> None:
        """Withdraw the claims that wait for a slot."""
        for task in self.waiting_claims:
            task.cancel()

    def note_departure(self) -> None:
        """Its entry is gone. Its running requests fail at one of the next ticks, unless their results arrive first."""
        self.is_registered = False
        self.stop_waiting()
        for channel in self._channels:
            channel.silent_s = 0.0

    @property
    def has_connections(self) -> bool:
        """Whether it still needs ticks."""
        return bool(self._channels or self._connecting)

    def close(self) -> None:
        """End all connections, because the caller's system closes."""
        self.is_closed = True
        for channel in list(self._channels):
            channel.close(_SYSTEM_CLOSED)
