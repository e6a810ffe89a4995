"""One instance of `synod run`: uvicorn on the machine's shared socket.

An instance shuts down in steps, so that no request fails:

    1. Its jobs stop. Its keys move to other instances, and every response tells the caller to close the connection.
    2. After `linger` seconds, it stops accepting connections. Queued connections go to the other instances on the machine. If
       all instances are shutting down, this one accepts the queued connections first.
    3. It waits up to `HEAD_S` for the first request of each connection, and for headers that are incomplete. Then it closes the
       idle connections.
    4. In-flight requests finish, within `drain` seconds.

There is a warning if `--drain` is shorter than the `run_s` of a route. When a shutdown cancels requests, one log line
counts them: `Cancel 2 running task(s), timeout graceful shutdown exceeded`.

Start with `Instance.handle_exit`.
"""

import asyncio
import contextlib
import gc
import logging
import math
import os
import signal
import socket
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import FrameType
from typing import Any, Final

import uvicorn

from synod.client._internal import allow_pauses, offer_replacement
from synod.framework._job_context import start_timer
from synod.framework.http.serving import supervisor, with_true_end
from synod.framework.service import Service
from synod.framework.service._internal import (
    SUPERVISOR_CELL,
    ThreadPools,
    follow_drain,
    http_entry,
    served_directly,
    server_cell,
    stop_jobs,
    use_admission,
)
from synod.processes import inherited_socket, parent_signaler
from synod.runtime.forks import after_fork_in_child
from synod.runtime.listeners import finish_accepting
from synod.runtime.platform import SIGHUP, raise_open_files_limit, server_loop, shared_listener

from ._application import load, other_services
from ._handover import handover_pipe, receive_connections
from ._heartbeat import DEVELOPMENT, HeartbeatSender
from ._http_protocol import PublicProtocol
from ._logging import configure_instance, enable_loggers_again
from ._options import InstanceOptions
from ._untrusted_proxies import warning_of_untrusted_proxies

SETTLE_S: Final = 0.25
"""Time for a request that is in transit, and the interval at which a leaving instance checks its connections."""

HEAD_S: Final = 5.0
"""Longest wait of a leaving instance for the headers of a request, unless its drain time is shorter. It covers a busy client, and
several retransmissions of a lost packet. Browsers open connections that they never use, so there must be a limit."""

YOUNG_OBJECTS_MAX: Final = 10_000
"""The garbage collector's first threshold. With Python's default of 700 or 2,000, a few dozen requests in flight start one
collection after another, each of which finds nothing and moves their objects toward a full collection."""

EXIT_NOT_STARTED: Final = 70
"""EX_SOFTWARE of sysexits.h."""

KEPT_S: Final = 100
"""Time after which an idle connection is closed: more than callers keep theirs, since one may send a request just then. httpx
keeps them for 5 s, load balancers mostly for 60 s, and Go for 90 s."""


def with_lifespan(app: Any, service: Service, others: Iterable[Service] = ()) -> Any:  # noqa: ANN401 -- ASGI applications
    """Return an application whose lifespan is that of the service inside of it, too: a mounted one would not hear of it.

    Args:
        app: what the server runs.
        service: joins and leaves with the application.
        others: services that join with their first request. Here they leave, before the application ends.
    """

    async def run(scope: Any, receive: Any, send: Any) -> None:  # noqa: ANN401 -- as ASGI has them
        async def receive_for_all() -> Any:  # noqa: ANN401 -- as ASGI has messages
            message = await receive()
            if message["type"] == "lifespan.shutdown":
                await asyncio.gather(*(other.close() for other in others if other.is_unattended))
            return message

        if scope["type"] != "lifespan":
            await app(scope, receive, send)
            return
        for other in others:
            other.enter_through(app, scope.get("state"))
        if app is service:
            await app(scope, receive_for_all, send)
        else:
            await service.run_lifespan(app, scope, receive_for_all, send)

    return run


def as_served(app: Any, service: Service, others: Iterable[Service] = ()) -> Any:  # noqa: ANN401 -- ASGI applications
    """Return the application with everything that `synod run` puts around it. See `with_lifespan` for the arguments."""
    general = with_true_end(with_lifespan(app, service, others))
    return served_directly(http_entry(service), general) if app is service else general


class StreamEnd:
    """Stands in for uvicorn's server when a library looks for that server behind the SIGTERM handler.

    sse-starlette closes every stream as soon as the server's `should_exit` is set. An in-flight request must keep its stream until it
    finishes.
    """

    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    @property
    def should_exit(self) -> bool:
        """Whether streams that have no end shall end."""
        return self._instance.should_exit and not self._instance.has_runs

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Pass the signal on."""
        self._instance.handle_exit(sig, frame)


class Instance(uvicorn.Server):
    """The uvicorn server of one instance, with a graceful shutdown.

    Args:
        service: the application's service.
        config: uvicorn's configuration.
        listening: the socket of the public port.
        linger_s: how long new requests are still accepted after the shutdown signal.
        others: the application's other services.
        heartbeat: reports whether the event loop keeps running.
        handover: brings the connections that the supervisor has accepted during the start.
        has_admission: whether requests wait while the instance is overloaded.
    """

    def __init__(
        self,
        service: Service,
        config: uvicorn.Config,
        listening: socket.socket,
        *,
        linger_s: float,
        others: Iterable[Service] = (),
        heartbeat: HeartbeatSender | None = None,
        handover: socket.socket | None = None,
        has_admission: bool = True,
    ) -> None:
        super().__init__(config)
        self._has_admission = has_admission
        self._heartbeat = heartbeat or HeartbeatSender()
        self._handover = handover
        self._adopting: asyncio.Task[None] | None = None
        self._service = service
        self._others = list(others)
        self._listening = listening
        self._sockets = [listening]
        self._changing_port = asyncio.Lock()
        self._linger_s = linger_s
        self._loop: asyncio.AbstractEventLoop | None = None
        self._leaving: asyncio.Task[None] | None = None

    @property
    def has_runs(self) -> bool:
        """Whether a run is under way here, also one that came from another instance."""
        return any(service.has_runs for service in (self._service, *self._others))

    def is_worth_logging(self, record: logging.LogRecord) -> bool:
        """Filter out the traceback of each request that uvicorn cancels after the drain. It logs their number as well."""
        return not (self.should_exit and record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Handle signals while the server runs."""
        with super().capture_signals():
            for number in (signal.SIGINT, signal.SIGTERM):
                if signal.getsignal(number) == self.handle_exit:  # not in another thread than the main one
                    signal.signal(number, StreamEnd(self).handle_exit)
            yield

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:  # noqa: ARG002 -- see `handle_exit`
        """Start the application, then accept requests, and tell the supervisor."""
        self._loop = asyncio.get_running_loop()
        services = (self._service, *self._others)
        if self._has_admission:
            pools = ThreadPools()
            for service in services:
                # uvicorn sets `servers` only after the lifespan, during which other instances can already send requests.
                use_admission(service, pools, lambda: getattr(self, "servers", []))
        await super().startup(self._sockets)
        enable_loggers_again()
        drain_s = max(service.drain_s for service in services)  # only now: the lifespan may have added routes
        self.config.timeout_graceful_shutdown = math.ceil(drain_s) if math.isfinite(drain_s) else None
        if self.started and not self.should_exit:
            self._heartbeat.loop = self._loop
            if self._handover is not None:
                self._loop.add_reader(self._handover, self._take_over, self._handover)
            run_s = max(service.longest_run_s or 0 for service in services)
            supervisor.tell_result("ready", drain_s=drain_s, run_s=run_s)

    async def on_tick(self, counter: int) -> bool:
        """Accept no connections while the instance is drained and others serve its port. uvicorn calls this every 0.1 s."""
        async with self._changing_port:
            if self._leaving is None:
                should_accept = not follow_drain(self._service)
                if should_accept and not self.servers:
                    await self._resume_accepting()
                elif self.servers and not should_accept:
                    await self._pause_accepting()
        return await super().on_tick(counter)

    async def _pause_accepting(self) -> None:
        """A listener cannot pause, and closes its socket. So a duplicate of that socket is kept."""
        try:
            self._listening = self._listening.dup()
        except OSError:  # out of file descriptors; the next tick tries again
            return
        after_fork_in_child(self._listening.close)
        await finish_accepting(self.servers)
        self.servers.pop().close()

    async def _resume_accepting(self) -> None:
        loop = asyncio.get_running_loop()
        self.servers.append(
            await loop.create_server(self._make_protocol, sock=self._listening, backlog=self.config.backlog)
        )

    def _take_over(self, handover: socket.socket) -> None:
        """Serve the supervisor's connections. It sends them at most once."""
        asyncio.get_running_loop().remove_reader(handover)
        with handover:
            self._adopting = asyncio.create_task(self._adopt(receive_connections(handover)))

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Wait for the requests in flight, and end the application."""
        try:
            await super().shutdown(sockets)
        finally:
            self._heartbeat.loop = None  # threads may still be finishing, which is not a hang

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Leave, and after SIGINT cancel the runs under way.

        A second SIGTERM changes nothing: the kernel sends one when the supervisor dies.
        """
        if self._loop is None or not self.started:
            if not hasattr(self, "servers"):  # uvicorn will not close the port, and callers could still connect to it
                self._sockets.clear()
                self._listening.close()
            super().handle_exit(sig, frame)  # there is nothing to hand over
        else:
            self._loop.call_soon_threadsafe(self._signalled, sig)

    def _signalled(self, sig: int) -> None:
        if self._leaving is None:
            self._leaving = asyncio.get_running_loop().create_task(self._leave())
        if sig == signal.SIGINT:
            self.should_exit = True
            for service in (self._service, *self._others):
                service.drain_s = 0.0
            for task in self.server_state.tasks:
                task.cancel()

    async def _leave(self) -> None:
        try:
            await stop_jobs(self._service)
            async with asyncio.TaskGroup() as steps:
                steps.create_task(self._service.begin_to_leave())
                for other in self._others:
                    if other.is_unattended:
                        steps.create_task(other.begin_to_leave())
                steps.create_task(asyncio.sleep(self._linger_s))
            supervisor.tell("left")
            async with self._changing_port:
                await self._close_port()
            await self._wait_for_heads()
        finally:
            self.should_exit = True

    async def _wait_for_heads(self) -> None:
        """Wait for the requests that callers owe. uvicorn takes such a connection for idle, and would close it."""
        await asyncio.sleep(SETTLE_S)
        connections = self.server_state.connections
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(HEAD_S, self._service.drain_s)):
                # This polls, because uvicorn has no event for a change of its connections.
                while any(isinstance(each, PublicProtocol) and each.awaits_head for each in connections):  # noqa: ASYNC110
                    await asyncio.sleep(SETTLE_S)

    async def _close_port(self) -> None:
        """Accept no more connections. If no other instance does, take those that wait: the kernel would break them off."""
        await finish_accepting(self.servers)
        waiting: list[socket.socket] = []
        if supervisor.is_leaving:
            with contextlib.suppress(OSError):  # no more wait
                while True:
                    waiting.append(self._listening.accept()[0])
        for server in self.servers:
            server.close()
        if not self.servers:  # the instance is drained
            self._listening.close()
        await self._adopt(waiting)

    async def _adopt(self, connections: list[socket.socket]) -> None:
        """Serve connections that uvicorn has not accepted itself."""
        for connection in connections:
            with contextlib.suppress(OSError):  # the caller has left
                await asyncio.get_running_loop().connect_accepted_socket(self._make_protocol, connection)

    def _make_protocol(self) -> asyncio.Protocol:
        """Return uvicorn's side of a connection."""
        kind: Any = self.config.http_protocol_class
        made: asyncio.Protocol = kind(config=self.config, server_state=self.server_state, app_state=self.lifespan.state)
        return made


def config_for(app: Any) -> uvicorn.Config:  # noqa: ANN401 -- any ASGI application
    """Return how uvicorn serves an instance. It leaves all loggers as they are."""
    return uvicorn.Config(
        warning_of_untrusted_proxies(app),
        http=PublicProtocol,
        log_config=None,
        lifespan="on",
        timeout_keep_alive=KEPT_S,
        proxy_headers=True,
        root_path=supervisor.root_path,
    )


def _ask_for_restart(signal_supervisor: Callable[[int], None]) -> None:
    if not supervisor.is_leaving:
        signal_supervisor(SIGHUP)


def _serve(instance: Instance, listening: socket.socket) -> None:
    make_loop = server_loop()
    if make_loop is None:
        instance.run(sockets=[listening])  # uvicorn chooses the loop
    else:
        with asyncio.Runner(loop_factory=make_loop) as runner:
            runner.run(instance.serve(sockets=[listening]))


def run_instance(options: InstanceOptions, *, socket_fd: int) -> int:
    """Run one instance on a listening socket until a signal ends it; return the exit code."""
    configure_instance(options.log_level, access_log=bool(options.access_log))
    supervisor.root_path = options.root_path or ""
    signal.signal(SIGHUP, signal.SIG_IGN)  # it is meant for the supervisor
    if supervisor.is_there and (signal_supervisor := parent_signaler()) is not None:
        supervisor.restart_instances = partial(_ask_for_restart, signal_supervisor)
    start_timer.tell = supervisor.tell
    offer_replacement(server_cell)  # before the import, which may connect a client of `local`
    if os.environ.get(DEVELOPMENT):
        allow_pauses(os.environ[SUPERVISOR_CELL])
    heartbeat = HeartbeatSender()
    heartbeat.start()
    handover = handover_pipe()
    listening = shared_listener(inherited_socket(socket_fd))
    after_fork_in_child(listening.close)  # a subprocess that keeps running would keep the port
    if listening.family in (socket.AF_INET, socket.AF_INET6):
        supervisor.listening = listening.getsockname()[:2]
    raise_open_files_limit()  # each waiting request has a connection
    gc.set_threshold(YOUNG_OBJECTS_MAX)  # before the import, so that the application can choose another value
    try:
        app, service = load(options.app, options.name, options.keys, factory=options.factory)
    except Exception as error:
        supervisor.tell_result("failed", reason=f"loading the application raised {type(error).__name__}")
        raise
    enable_loggers_again()
    others = other_services(service)
    if options.drain is not None:
        for each in (service, *others):
            each.drain_s = options.drain
    config = config_for(as_served(app, service, others))
    instance = Instance(
        service,
        config,
        listening,
        linger_s=options.linger,
        others=others,
        heartbeat=heartbeat,
        handover=handover,
        has_admission=not options.no_admission,
    )
    logging.getLogger("uvicorn.error").addFilter(instance.is_worth_logging)
    try:
        _serve(instance, listening)
    finally:
        if not instance.started:
            supervisor.tell_result(
                "failed", reason="the application's lifespan failed, or it could not join the service"
            )
    return 0 if instance.started else EXIT_NOT_STARTED
