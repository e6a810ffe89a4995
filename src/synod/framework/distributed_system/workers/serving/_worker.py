"""The life cycle of one worker: its internal port, its znodes in the registry, and its connections.

    `open`          listens on the port, and registers the worker so that callers find it
    `begin_drain`   starts a graceful stop: the worker declines new requests
    `finish_drain`  waits until the running handlers have returned, and their callers have the results
    `close`         closes the port and deregisters. Without a drain before it, this acts like a crash

Each connection of a caller gets a `Connection`, which serves its requests.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Coroutine
from typing import Any, Final

from synod.client._internal import clock_here, close_copy, is_simulated, leave_to_parent_at_fork, start_loop
from synod.formats.state import WorkerEntry, worker_label
from synod.framework.distributed_system.backends import Handlers
from synod.framework.distributed_system.locks import Locks
from synod.framework.distributed_system.workers.common import (
    REVISION,
    TICK_S,
    Head,
    Kind,
    Registry,
    RegistryNode,
    Slots,
)
from synod.framework.http.asgi import Receive, Scope, Send
from synod.framework.http.serving import InternalPort
from synod.framework.key_locks import TRY_S
from synod.runtime.version import __version__

from ._connection import Connection
from ._hung import HungHandlers
from ._runner import HandlerRunner
from ._shared import Shared
from ._statistics import Statistics

_LOAD_REPORT_INTERVAL_S: Final = 2.0
"""How often a worker publishes its load for operators. Each changed report costs the cell a write."""

_DISCONNECT_WAIT_S: Final = 5.0
"""How long a drained worker waits for silent callers to close their connections."""

_DOWNLOAD_WAIT_S: Final = 30.0
"""Replaces `_DISCONNECT_WAIT_S` if a caller may still be downloading a large result."""


class Worker:
    """Accepts the connections of callers from `open` to `close`.

    Args:
        handlers: what the worker runs, and how many handlers can run at once.
        runners: call those functions, and have the same keys.
        name: the name of the worker's znodes in the registry.
        version: of the application.
        lock_timeout: the system's time limit for acquiring a lock, in seconds.
        on_start: is called just before a handler starts, with the request's head (the request without its value).

    Attributes:
        entry: what the registry tells callers about this worker. `open` fills in the address.
    """

    def __init__(
        self,
        registry: Registry,
        locks: Locks,
        handlers: Handlers,
        runners: dict[str | None, HandlerRunner],
        *,
        name: str,
        version: str,
        lock_timeout: float,
        on_start: Callable[[Head], None],
    ) -> None:
        self.name = name
        self.entry = WorkerEntry(
            address="",
            secret=secrets.token_urlsafe(),
            concurrency=handlers.concurrency,
            handler=handlers.name,
            session_timeout_ms=registry.cell.session_timeout_ms,
            synod=__version__,
            started_ms=clock_here().wall_ms(),
            operations=handlers.operations,
            shares_slots=not handlers.own_slots,
            revision=REVISION,
            version=version,
        )
        self._registry, self._cell = registry, registry.cell
        self._statistics = Statistics([*handlers.operations], handlers.name)
        self._shared = Shared(  # the state that all connections of this worker use
            name=name,
            label=worker_label(name),
            secret=self.entry.secret,
            registry=registry,
            locks=locks,
            runners=runners,
            slots=Slots(handlers.concurrency),
            own_slots={operation: Slots(count) for operation, count in handlers.own_slots.items()},
            lock_timeout_s=lock_timeout,
            on_start=on_start,
            statistics=self._statistics,
        )
        self._connections: dict[Connection, None] = {}  # used as an ordered set
        self._connection_changed = asyncio.Event()
        self._listeners: list[asyncio.Server] = []
        self._entry_node: RegistryNode | None = None
        self._cleanup = contextlib.AsyncExitStack()  # `close` runs these callbacks, the last one first
        self._cleanup.callback(self._statistics.close)

    @property
    def running(self) -> int:
        """The number of handlers that are running now."""
        return len(self._shared.runs)

    async def open(self, host: str, ports: range | int, *, reports_load: bool) -> None:
        """Listen on the internal port, and register the worker in the background. Call `close` even if this fails.

        Args:
            host: the address to listen on.
            ports: the port to listen on, or a range in which to find a free port.
            reports_load: whether to publish the worker's load in the registry.
        """
        # The port serves two protocols. A connection that starts with a HELLO frame is a caller's; others use HTTP.
        port = InternalPort(
            self._serve_http, secret=self.entry.secret, host=host, port=ports, protocols={Kind.HELLO: self._accept}
        )
        await port.open()
        if not is_simulated():
            self._listeners = port.listeners
            leave_to_parent_at_fork(self)  # a forked child will call `left_to_parent`
        self.entry = self.entry._replace(address=port.peer.address, certificate=port.peer.certificate or "")
        self._entry_node = self._register(self._registry.paths.entries, self.entry.encode())
        if reports_load:
            load_node = self._register(self._registry.paths.loads, self._statistics.report(self.running).encode())
            self._start_loop("the report of a worker's load", lambda: self._report_load_forever(load_node))
        self._start_loop("the timer of a worker", self._tick_forever)
        self._cleanup.push_async_callback(port.close, drain_s=0)

    def left_to_parent(self) -> None:
        """Close the listening sockets that a forked child has inherited. This runs in the child.

        A child can outlive the worker, for example in a handler's process pool, and would then keep the port open.
        """
        for listener in self._listeners:
            for listening in listener.sockets:
                close_copy(listening.fileno())

    def _register(self, directory: str, data: bytes) -> RegistryNode:
        """Keep an ephemeral znode with this worker's name in a directory of the registry, until `close`."""
        node = RegistryNode(self._registry, directory, self.name, data)
        node.start()
        self._cleanup.push_async_callback(_deregister, node)
        return node

    def _start_loop(self, what: str, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a background task until `close`. `what` names the task in the log if it fails."""
        self._cleanup.callback(start_loop(self._cell, what, run).cancel)

    async def _tick_forever(self) -> None:
        """Drive the timeouts and heartbeats of all connections, and look for handlers that hang."""
        hung_handlers, now = HungHandlers(), asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(TICK_S)
            for connection in list(self._connections):
                connection.tick()
            hung_handlers.tick(self._shared.runs.values(), now())

    async def _report_load_forever(self, node: RegistryNode) -> None:
        while True:
            await asyncio.sleep(_LOAD_REPORT_INTERVAL_S)
            node.change(self._statistics.report(self.running).encode())

    async def _serve_http(self, _scope: Scope, _receive: Receive, send: Send) -> None:
        """Respond to any HTTP request with the worker's load. This ASGI application exists only for `system.nodes`."""
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"application/json")]})
        await send({"type": "http.response.body", "body": self._statistics.load(self.running).encode()})

    def _accept(self) -> asyncio.Protocol:
        """Start serving a caller's connection, and return the protocol object that receives its bytes."""
        connection = Connection(self._shared, self._on_connection_change)
        self._connections[connection] = None
        return connection.channel

    def _on_connection_change(self, connection: Connection) -> None:
        """Wake `_wait_until`, because a connection or an exchange on it has ended."""
        if connection.is_finished:
            self._connections.pop(connection, None)
        self._connection_changed.set()

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition on the connections is true."""
        while not condition():
            self._connection_changed.clear()
            await self._connection_changed.wait()

    # -- stopping -------------------------------------------------------------------------------------

    def begin_drain(self) -> None:
        """Tell callers that this worker is stopping, and decline the requests whose handlers have not started.

        Nested requests are still served, because a running handler has sent them and cannot finish without them.
        """
        self._shared.is_draining = True
        self.entry = self.entry._replace(is_draining=True)
        if self._entry_node is not None:
            self._entry_node.change(self.entry.encode())
        for connection in list(self._connections):
            connection.decline_if_waiting()

    async def finish_drain(self) -> None:
        """Wait for the running handlers without a time limit, and then until their callers have the results."""
        await self._wait_until(lambda: not any(connection.is_busy for connection in self._connections))
        # The last results may still be in transit, and closing a connection here could lose them. So ask the callers
        # to disconnect. A caller reads its result first, because the DECLINED frame follows the result.
        connections = list(self._connections)
        for connection in connections:
            connection.decline()
        await self._wait_for_disconnects(connections)
        for connection in connections:
            connection.abort()

    async def _wait_for_disconnects(self, connections: list[Connection]) -> None:
        """Wait until the callers have closed these connections, or until the remaining callers are all silent.

        A caller sends heartbeats while it downloads a large result. So the wait is repeated as long as bytes arrive.
        """
        may_be_downloading = any(connection.channel.has_sent_large for connection in connections)
        wait_s = _DOWNLOAD_WAIT_S if may_be_downloading else _DISCONNECT_WAIT_S
        while True:
            received_before = _total_received_bytes(connections)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._wait_until(lambda: all(connection.is_finished for connection in connections))
            if _total_received_bytes(connections) == received_before:
                return

    async def close(self) -> None:
        """Close the port and all connections, and deregister.

        Handlers that are still running lose their locks, and their callers get no result, as in a crash.
        """
        self._shared.is_draining = True
        self._abort_connections()
        try:
            await self._cleanup.aclose()
        finally:
            self._abort_connections()  # the port may have accepted new connections before it was closed
        # Wait for the cancelled tasks of the connections, but only briefly: a handler may ignore its cancellation.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TRY_S):
                await self._wait_until(lambda: not self._connections)

    def _abort_connections(self) -> None:
        for connection in list(self._connections):
            connection.abort()


def _total_received_bytes(connections: list[Connection]) -> int:
    return sum(connection.channel.received_bytes for connection in connections)


async def _deregister(node: RegistryNode) -> None:
    with contextlib.suppress(TimeoutError):  # the znode is ephemeral, so it disappears with the session anyway
        async with asyncio.timeout(TRY_S):
            await node.stop()
