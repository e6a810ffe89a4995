"""An asyncio event loop on simulated time, and its connections to simulated replicas.

Every simulated process has a separate loop, so that one can pause or die while the others keep running. The `World` schedules each
iteration; nothing waits for real time or I/O. The client, the recipes and your own coroutines run on it unchanged. `_app_threads`
runs its threads, and `_app_sockets` connects it to other processes. Subprocesses, files and TLS are not implemented.

Tasks and futures hash to their serial number, so that asyncio's sets of them have the same order in every run.

Start with `SimulatedLoop.turn`.
"""

import asyncio
import heapq
import itertools
import random
import socket
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, Final

from synod.base import SECOND, Clock, Micros, SynodError
from synod.runtime.libraries import PYTHON, require

from ._app_sockets import Listener, Socket, travel_time
from ._app_threads import AppThread
lazy from ._processes import Process
lazy from ._world import World

TURN: Final = 30
"""Maximum duration of a turn of a process, in microseconds."""

CLOSES_MAX: Final = 100


class ProcessKilled(BaseException):
    """Unwinds a dead process's coroutines. Unlike `close`, it can be thrown again if a `finally` block awaits."""


class SimulatedTask[T](asyncio.Task[T]):
    """A task whose position in a set does not depend on its memory address."""

    def __init__(self, coro: Coroutine[Any, Any, T], *, loop: SimulatedLoop, **options: Any) -> None:  # noqa: ANN401 -- as asyncio has it
        self._number = next(loop.numbers)
        super().__init__(coro, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


class SimulatedFuture[T](asyncio.Future[T]):
    """A future whose position in a set does not depend on its memory address."""

    def __init__(self, *, loop: SimulatedLoop) -> None:
        self._number = next(loop.numbers)
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._number


class SimulatedClock:
    """The monotonic clock of a simulated process: virtual time plus an arbitrary offset."""

    def __init__(self, world: World, process: Process, offset: Micros) -> None:
        self._world = world
        self._process = process
        self._offset = offset

    def monotonic(self) -> Micros:
        """Microseconds."""
        return self._world.now + self._offset

    def wall_ms(self) -> int:
        """Milliseconds since 1970."""
        return 1_700_000_000_000 + self._world.now // 1000 + self._process.wall_offset_ms


class SimulatedLoop(asyncio.AbstractEventLoop):
    """The event loop of a simulated process, from its start until it exits."""

    def __init__(self, world: World, process: Process, rng: random.Random) -> None:
        require(PYTHON, asyncio, "_set_running_loop")
        self.numbers = itertools.count(1)
        self.synod_rng = rng
        """What a `Cell` that is made here draws from."""
        self.synod_clock: Clock = SimulatedClock(world, process, rng.randrange(1 << 40))
        """What a `Cell` that is made here reads its time from."""
        self._world = world
        self._process = process
        self._life = process.life
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[Micros, int, asyncio.TimerHandle]] = []
        self._due: Micros | None = None
        self._tasks: dict[SimulatedTask[Any], None] = {}
        self._transports: dict[SimulatedTransport | Socket, None] = {}
        self._threads: list[AppThread] = []
        self._in_turn = False
        self._dead = False

    # -- turns ---------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """Run what is ready, and the timers that are due; the world calls this."""
        now = self._world.now
        if self._due is not None and now < self._due and not self._ready:
            return  # an earlier turn has taken the place of this one, and has asked for the next one
        self._due = None
        while self._timers and self._timers[0][0] <= now:
            self._ready.append(heapq.heappop(self._timers)[2])
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=None, finalizer=self._finalize)
        asyncio._set_running_loop(self)  # noqa: SLF001 -- this is what it is for: event loops
        self._in_turn = True
        try:
            for _ in range(len(self._ready)):
                if self._dead:
                    break
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()  # noqa: SLF001 -- as every event loop does
        finally:
            self._in_turn = False
            asyncio._set_running_loop(None)  # noqa: SLF001 -- as asyncio's loops do
            sys.set_asyncgen_hooks(*hooks)
        self._arm()

    def _arm(self) -> None:
        """Ask the world for the next turn, once."""
        if self._dead or self._in_turn:
            return
        if self._ready:
            due = self._world.now + self.synod_rng.randrange(1, TURN)
        elif self._timers:
            due = max(self._timers[0][0], self._world.now + 1)
        else:
            return
        if self._due is None or due < self._due:
            self._due = due
            self._world.at(due, "turn", self._process.id, self._life)

    def _finalize(self, generator: AsyncGenerator[Any, Any]) -> None:
        if not self._dead:
            self.call_soon(lambda: self.create_task(generator.aclose()))

    def die(self) -> None:
        """The process is gone: nothing of it ever runs again."""
        self._dead = True
        for transport in list(self._transports):
            transport.drop()
        self._ready.clear()
        self._timers.clear()

    def bury(self) -> None:
        """Close the coroutines that have not finished, after the end of the run."""
        self._dead = True
        for thread in self._threads:
            thread.end(ProcessKilled())
        asyncio._set_running_loop(self)  # noqa: SLF001 -- tasks that a `finally` starts are closed here too
        while self._tasks:
            task, _ = self._tasks.popitem()
            task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001 -- as Runner does not
            coroutine = task.get_coro()
            for _ in range(CLOSES_MAX):
                try:
                    if coroutine is not None:
                        coroutine.throw(ProcessKilled())
                except KeyboardInterrupt:
                    raise
                except BaseException:  # noqa: BLE001 -- the run is over, its outcome is dropped
                    break
        asyncio._set_running_loop(None)  # noqa: SLF001 -- as asyncio's loops do
        self._ready.clear()
        self._timers.clear()

    # -- what asyncio asks of a loop -------------------------------------------------------------------------

    def time(self) -> float:
        """Seconds of the process's clock."""
        return self.synod_clock.monotonic() / SECOND

    def get_debug(self) -> bool:
        """Never."""
        return False

    def is_running(self) -> bool:
        """As long as the process lives."""
        return not self._dead

    def is_closed(self) -> bool:
        """When the process is gone."""
        return self._dead

    def call_soon[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        """See `asyncio`."""
        handle = asyncio.Handle(callback, args, self, context)
        if not self._dead:
            self._ready.append(handle)
            self._arm()
        return handle

    call_soon_threadsafe = call_soon

    def call_later[*Ts](
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See `asyncio`."""
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at[*Ts](
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See `asyncio`."""
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        if not self._dead:
            due = self._world.now + max(0, round(when * SECOND) - self.synod_clock.monotonic())
            heapq.heappush(self._timers, (due, next(self.numbers), timer))
            self._arm()
        return timer

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Asked for by `TimerHandle.cancel`; it stays where it is until its time."""

    def create_future(self) -> asyncio.Future[Any]:
        """See `asyncio`."""
        return SimulatedFuture(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:  # noqa: ANN401 -- as asyncio has it
        """See `asyncio`."""
        task: SimulatedTask[Any] = SimulatedTask(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)  # type: ignore[call-overload]

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Report an exception that was not caught, of a callback or of a task whose result was never read."""
        error = context.get("exception")
        if not self._dead and isinstance(error, Exception) and not isinstance(error, SynodError):
            self._world.report(f"process {self._process.name}: {context.get('message')}: {error!r}")

    def run_in_executor[*Ts, T](self, executor: object, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:  # noqa: ARG002 -- as asyncio has it
        """Run a function in a simulated thread of its own, whatever the executor."""
        result = self.create_future()
        if not self._dead:
            thread = AppThread(self, partial(func, *args))
            self._threads = [*(other for other in self._threads if not other.is_done), thread]
            result = asyncio.wrap_future(thread.future, loop=self)
        return result

    async def getaddrinfo(self, host: str, port: int, **options: int) -> list[Any]:  # type: ignore[override]
        """Resolve a numeric address; a simulated world has no names."""
        return socket.getaddrinfo(host, port, **options | {"flags": socket.AI_NUMERICHOST})

    async def create_server(  # type: ignore[override]
        self,
        protocol_factory: Callable[[], asyncio.Protocol],
        host: str = "127.0.0.1",
        *,
        sock: socket.socket | None = None,
        ssl: object = None,
        **_options: object,
    ) -> Listener:
        """Listen at a new simulated port. Of a real socket only the host is used, and the socket is closed."""
        if sock is not None:
            with sock:
                host = sock.getsockname()[0]
        if ssl is not None:
            raise NotImplementedError("simulated processes speak no TLS")
        return Listener(self._world, self, host, protocol_factory)

    @property
    def isolated_until(self) -> Micros:
        """Until when nothing passes between this process and the others."""
        return self._process.isolated_until

    @property
    def packet_delay(self) -> Micros:
        """How late a packet arrives that another process sends to this one now."""
        return self._process.packet_delay if self._world.now < self._process.delayed_until else 0

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int, *, ssl: object = None
    ) -> tuple[SimulatedTransport | Socket, asyncio.Protocol]:
        """A connection to a simulated replica, or to a port of a simulated process.

        Raises:
            OSError: no replica has this address, or its process does not run.
        """
        if ssl is not None:
            raise NotImplementedError("simulated replicas speak no TLS")
        world = self._world
        if (listener := world.listeners.get((host, port))) is not None:
            await asyncio.sleep(2 * travel_time(world, self, listener.loop) / SECOND)
            if not listener.is_serving():
                raise ConnectionRefusedError(f"nothing listens at {host}:{port}")
            protocol = protocol_factory()
            return Socket.connect(world, self, listener, protocol), protocol
        machine = world.machine_at(host, port)
        await asyncio.sleep(2 * world.network.delay() / SECOND)
        if machine.replica is None:
            raise ConnectionRefusedError(f"replica {machine.id} does not run")
        if not machine.running or (self._process.id, machine.id) in world.links.cuts:
            await self.create_future()  # there is no answer: the client gives up at its timeout
        protocol = protocol_factory()
        transport = SimulatedTransport(world, self, self._process.id, protocol)
        self.transport_opened(transport)
        transport.machine = machine.id
        transport.conn = world.links.open(transport, machine.id)
        protocol.connection_made(transport)
        return transport, protocol

    def transport_opened(self, transport: SimulatedTransport | Socket) -> None:
        """Remember a transport, to drop it when the process dies."""
        self._transports[transport] = None

    def transport_gone(self, transport: SimulatedTransport | Socket) -> None:
        """Forget a transport that is closed."""
        self._transports.pop(transport, None)


class SimulatedTransport(asyncio.Transport):
    """One end of a connection to a replica."""

    def __init__(self, world: World, loop: SimulatedLoop, process: int, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self.id = process
        self.conn = 0
        self.machine = 0
        self.paused_until: Micros = 0  # a paused process gets its bytes in its first turn
        self._world = world
        self._loop = loop
        self._protocol = protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """See `asyncio`."""
        if self.conn:
            self._world.links.to_replica(self, bytes(data))

    def close(self) -> None:
        """See `asyncio`."""
        if self.drop():
            self._loop.call_soon(self._protocol.connection_lost, None)

    abort = close

    def drop(self) -> bool:
        """Close the connection from this side without telling the protocol."""
        if not self.conn:
            return False
        self._world.links.hang_up(self)
        self.conn = 0
        self._loop.transport_gone(self)
        return True

    def is_closing(self) -> bool:
        """See `asyncio`."""
        return not self.conn

    def get_extra_info(self, name: str, default: object = None) -> object:
        """See `asyncio`; only the peer is known."""
        return (f"replica-{self.machine}", 2181) if name == "peername" else default

    def receive(self, data: bytes) -> None:
        """Take bytes of the replica."""
        self._loop.call_soon(self._protocol.data_received, data)

    def lost(self) -> None:
        """Learn that the replica has closed the connection, or is gone."""
        if self.conn:
            self.conn = 0
            self._loop.transport_gone(self)
            self._loop.call_soon(self._protocol.connection_lost, ConnectionResetError("the replica is gone"))
