"""Carries out the scheduler's decisions for the requests of a server.

    a request waits, and                                  what happens
    ----------------------------------------------------  -----------------------------------------------------
    its turn comes                                        it runs, and counts until its response starts
    its caller leaves                                     it is dropped, and the access log shows 499. A write is logged
    it is a write, whose caller leaves within a second    it still runs, because the caller never meant to wait
    30 s pass in a WSGI application                       it gets 503, as it would inside the pool

If a connection is reset, as `synod proxy` does when an HTTPS caller leaves, the instance cannot tell when that happened. If it
notices the reset more than a second after the request arrived, it drops a waiting write even if the caller had left at once.

Admission comes before the middleware inside the service. So a request to an overloaded route waits even if that middleware
has a cached response.

Start with `Admission.enter`.
"""

import asyncio
import contextvars
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Final

from synod.formats.services import RouteOverload
from synod.framework.http.asgi import LEFT, App, Message, Problem, Receive, Scope, Send, writes_by_method
from synod.framework.service.hosting import THREAD_WAIT_S, WsgiAdapter
from synod.framework.service.routes import Concurrency, limits_below
from synod.runtime.callers import CALLER_IN_SCOPE, Caller

from ._dropped_writes import DroppedWrites
from ._overloads import Overloads
from ._read_ahead import UNAWAITED_S, BodyBudget, ReadAhead, is_too_large
from ._scheduler import BUSY_S, Request, Scheduler
from ._step_times import STEP_TIMER_IN_SCOPE, StepTimer
from ._threads import ThreadPools

UPLOAD_S: Final = 0.25
"""A request whose body is still arriving after so long stops counting, or a few slow callers could use up `concurrency`."""


class Ticket:
    """One request. It counts as running until its response starts, so a stream occupies nothing.

    Attributes:
        is_running: whether the request counts as running.
        is_done: whether the application has done all of its work for the response.
        body: of a write that has waited.
    """

    __slots__ = ("_admission", "_send", "body", "caller", "is_done", "is_running", "request", "scope")

    def __init__(self, admission: Admission, scope: Scope, send: Send) -> None:
        self._admission, self.scope, self._send = admission, scope, send
        self.caller: Caller = scope[CALLER_IN_SCOPE]
        self.request = Request()
        self.is_running = self.is_done = False
        self.body: ReadAhead | None = None

    def send(self, message: Message) -> Awaitable[None]:
        """Pass a message on."""
        if self.is_running:
            self._admission.finish(self)
            self.is_done = self.caller.has_left and message.get("status", 0) < LEFT
        elif not self.caller.has_left:
            self.is_done = not message.get("more_body")
        return self._send(message)

    def close(self) -> None:
        """Note that the request has ended, with or without a response."""
        self._admission.close(self)
        if self.body is not None:
            self.body.close()

    def has_caller_given_up(self) -> bool:
        """Whether the caller has left although it wanted the response."""
        waited_s = self.caller.waited_s(self.request.arrived_at)
        return waited_s is not None and (waited_s >= UNAWAITED_S or not writes_by_method(self.scope))


class Admission:
    """The admission of one service. Create it in the server's event loop.

    Args:
        service: the name of the service.
        app: the application.
        pools: the thread pools of the process.
        pool_of: returns `Route.pool` for the name of a route.
        has_backlog: returns whether connections wait to be accepted.
        concurrency: the most requests that run at once, in total or by route.

    Attributes:
        should_move_caller: whether the next caller should reconnect, and thus perhaps reach an idle instance.
        dropped_writes: counts the writes whose callers gave up before their start.
    """

    def __init__(
        self,
        service: str,
        app: App,
        pools: ThreadPools,
        *,
        pool_of: Callable[[str], str],
        has_backlog: Callable[[], bool],
        concurrency: Concurrency,
    ) -> None:
        self.should_move_caller = False
        self.dropped_writes = DroppedWrites(service)
        self._overloads = Overloads(service)
        self._wsgi = app if isinstance(app, WsgiAdapter) else None
        threads = pools.by_name(self._wsgi.executor if self._wsgi else None)
        self._scheduler = Scheduler(
            [*threads.values()],
            lambda route: threads.get("wsgi") or threads.get(pool_of(route)),
            limits_below(threads["wsgi"].size, concurrency) if self._wsgi else concurrency,
            self._overloads,
        )
        self._watch = self._scheduler.watch
        self._has_backlog = has_backlog
        self._loop = asyncio.get_running_loop()
        self._is_ticking = False
        self._moved_at = -math.inf
        self._budget = BodyBudget()
        self._waiting: OrderedDict[Request, tuple[Ticket, asyncio.Future[Problem | None]]] = OrderedDict()

    @property
    def waiting(self) -> int:
        """How many requests wait."""
        return len(self._waiting)

    def overloads(self) -> tuple[RouteOverload, ...]:
        """Return the routes that are overloaded, or were in the last minute."""
        return self._overloads.current(monotonic())

    def enter(self, route: str, scope: Scope, send: Send) -> Ticket | None:
        """Return the ticket of a new request. Await `wait` at once unless the ticket is running, and always close it.

        Without a ticket, the request simply runs. That includes a request from inside the process, which has no caller.
        """
        now = monotonic()
        if self._scheduler.can_skip(route, now) or scope.get(CALLER_IN_SCOPE) is None:
            return None
        ticket = Ticket(self, scope, send)
        ticket.is_running = self._scheduler.arrive(ticket.request, route, now)
        if self._scheduler.should_time(ticket.request, now):
            scope[STEP_TIMER_IN_SCOPE] = StepTimer(partial(self._scheduler.note_step, ticket.request))
        if is_limited := ticket.request.lane.is_limited:
            self._watch_upload(ticket)
        if not self._is_ticking:
            self._plan_tick()
        if not ticket.is_running and not is_limited and is_too_large(scope):
            self._scheduler.withdraw(ticket.request, now)  # a pause of the upload would time out in some clients
            return None
        return ticket

    async def wait(self, ticket: Ticket, receive: Receive) -> Receive:
        """Wait until a request may run, and return the `receive` that it must use.

        Raises:
            Problem: the request must not run.
        """
        turn: asyncio.Future[Problem | None] = self._loop.create_future()
        self._waiting[ticket.request] = ticket, turn
        # Reading would send "100 Continue", and that is the application's decision.
        if writes_by_method(ticket.scope) and b"expect" not in dict(ticket.scope["headers"]):
            ticket.body = ReadAhead(receive, self._budget)

        def drop_if_abandoned() -> None:
            if ticket.request in self._waiting and ticket.has_caller_given_up():
                self._withdraw(ticket.request, self._drop(ticket))

        try:
            with ticket.caller.watched(drop_if_abandoned):
                problem = await turn
        finally:
            self._withdraw(ticket.request, None)  # if it was canceled
            if ticket.body is not None:
                ticket.body.stop(has_caller_left=ticket.caller.has_left)
        if problem is not None:
            raise problem
        ticket.caller.ask_kernel()
        if ticket.has_caller_given_up():
            raise self._drop(ticket)
        if ticket.request.lane.is_limited:
            self._watch_upload(ticket)
        return receive if ticket.body is None else ticket.body.receive

    def _drop(self, ticket: Ticket) -> Problem:
        if writes_by_method(ticket.scope):
            self.dropped_writes.note(ticket.request.route.name)
        return Problem(LEFT, "the client disconnected while the request was waiting. The request was not applied.")

    def _withdraw(self, request: Request, problem: Problem | None) -> None:
        if request in self._waiting:
            self._scheduler.withdraw(request, monotonic())
            self._end_wait(request, problem)

    def _end_wait(self, request: Request, problem: Problem | None) -> Ticket:
        ticket, turn = self._waiting.pop(request)
        if not turn.cancelled():
            turn.set_result(problem)
        return ticket

    def _watch_upload(self, ticket: Ticket) -> None:
        def release() -> None:
            if ticket.is_running and ticket.caller.is_uploading():
                self.finish(ticket)

        if ticket.is_running and ticket.caller.is_uploading():
            self._loop.call_later(UPLOAD_S, release)

    def close(self, ticket: Ticket) -> None:
        """Forget a request that has ended."""
        is_cut_short = not ticket.is_done and ticket.has_caller_given_up()
        self._scheduler.close(ticket.request, monotonic(), is_cut_short=is_cut_short)
        if ticket.is_running:
            self.finish(ticket)

    def finish(self, ticket: Ticket) -> None:
        """Stop counting a running request, and start the next ones."""
        scheduler, caller, now = self._scheduler, ticket.caller, monotonic()
        ticket.is_running = False
        if self._waiting or now >= self._watch.behind_from:
            caller.ask_kernel()
        scheduler.finish(ticket.request, now, is_wasted=caller.has_left and ticket.has_caller_given_up())
        if self._waiting:
            self._start_waiting(now)

    def _start_waiting(self, now: float) -> None:
        for request in self._scheduler.starts(now):
            self._end_wait(request, None).is_running = True

    def note_moved_caller(self) -> None:
        """Note that `should_move_caller` was followed."""
        self.should_move_caller, self._moved_at = False, monotonic()

    def _plan_tick(self) -> None:
        self._is_ticking = True
        self._loop.call_later(self._watch.tick_due - monotonic(), self._tick, context=contextvars.Context())

    def _tick(self) -> None:
        self._is_ticking = False  # after an unexpected error, the next request starts the ticks again
        now, has_backlog = monotonic(), self._has_backlog()
        self._scheduler.tick(now, has_backlog=has_backlog)
        if self._watch.tick_due < math.inf:
            self._plan_tick()
        # With a backlog, no instance is idle, and a new connection would only wait.
        self.should_move_caller = not has_backlog and min(self._scheduler.busy_s, now - self._moved_at) > BUSY_S
        while self._wsgi and self._waiting and now - (oldest := next(iter(self._waiting))).arrived_at > THREAD_WAIT_S:
            self._withdraw(oldest, _limit_reached() if oldest.lane.is_limited else self._wsgi.no_free_thread())
        self._start_waiting(now)


def _limit_reached() -> Problem:
    reason = f"the request waited {THREAD_WAIT_S:g} s for the limit of `concurrency`, and was not applied."
    return Problem(503, f"{reason} Add instances, or raise that limit.", retry_after_s=1)
