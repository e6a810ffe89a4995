"""Decides whether a request starts or waits. It waits only for something that is fully used, so no capacity is lost.

    a route                                                    its requests wait
    ---------------------------------------------------------  -------------------------------------------------
    with a limit of N from `concurrency`                       while N requests run, and until the loop is idle
                                                               if callers leave that queue while it is saturated
    that needs a thread                                        while its pool has enough work (`_lane`)
    whose prompt steps keep the event loop busy, once one of   until the loop is idle (`_pace`)
    its callers has given up, or the session is in danger
    whose responses all reach nobody, while its other steps    until the loop is idle. The unknown work may be
    or unknown work keep the loop busy                         in a thread, or in another task
    whose responses reach nobody, and take ever longer         never: operators are told to set `concurrency`
    any other                                                  never

The rows that depend on evidence stop applying as soon as nobody waits. Start with `Scheduler.arrive`.

A busy loop alone is no reason to wait. After a stall, work comes in waves even below the capacity, and holding requests
back keeps those waves going. Operators are advised to limit one route, because long polls would use up a limit that all
routes share.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from synod.formats.services import Bottleneck

from ._evidence import WASTED_MIN, Served, Waste
from ._lane import Lane, Threads
from ._loop_watch import TICK_S, LoopWatch
from ._overloads import Overloads
from ._pace import PACED_TICK_S

STANDING_S: Final = 1.0
"""A wait that a person notices, and that counts toward the report of an overload."""

CALM_S: Final = 3.0
"""The ticks stop after so long without a request, so that an idle instance uses no CPU time."""

BUSY_S: Final = 0.2
"""An instance that is busy for longer has more to do than one costly request."""

SATURATED_S: Final = 2.0
"""After the loop has been busy for so long, that may be why callers leave. Shorter stretches are common below the capacity."""

BLOCKED_S: Final = 0.5
"""Steps that take so long in one iteration endanger the session. At five times the capacity, the next one takes five times
as long, and a client drops its connection to the cell after 2.7 s."""


@dataclass(slots=True)
class _Route:
    """What is known about a route."""

    name: str
    lane: Lane[Request]
    served: Served = field(default_factory=Served)
    waste: Waste | None = None
    arrived_at: float = -math.inf
    ran_s: float = math.inf
    """How long the latest request took."""


class Request:
    """The scheduler's record of one request. Only the scheduler writes its fields."""

    __slots__ = ("arrived_at", "bottleneck", "lane", "route", "started_at", "started_clock_s")

    route: _Route
    lane: Lane[Request]
    arrived_at: float
    started_at: float
    started_clock_s: float
    bottleneck: Bottleneck | None
    """What it has waited for."""


class Scheduler:
    """The requests of one service in one instance. Times are in seconds.

    After any other call, take what `starts` yields if requests wait. Call `tick` at `watch.tick_due`.

    Args:
        pools: the thread pools of the application.
        pool_of: returns the pool that every request of a route needs, if there is one.
        concurrency: the most requests that run at once, in total or by route.
        overloads: is told of the requests that suffer.

    Attributes:
        watch: what is known about the event loop.
        busy_s: for how long the loop has been busy or requests have been waiting, at the last tick.
    """

    def __init__(
        self,
        pools: Sequence[Threads],
        pool_of: Callable[[str], Threads | None],
        concurrency: int | dict[str, int] | None,
        overloads: Overloads,
    ) -> None:
        self.watch = LoopWatch()
        self.busy_s = 0.0
        self._pool_of = pool_of
        self._overloads = overloads
        self._unlimited: Lane[Request] = Lane()
        self._paced: Lane[Request] = Lane()
        self._by_pool: dict[Threads | None, Lane[Request]] = {pool: Lane(pool) for pool in pools}
        self._of_all: Lane[Request] | None = Lane(concurrency=concurrency) if isinstance(concurrency, int) else None
        self._limits = concurrency if isinstance(concurrency, dict) else {}
        self._by_limit: dict[str, Lane[Request]] = {}
        self._lanes = [self._of_all or self._paced, *self._by_pool.values()]
        self._routes: dict[str, _Route] = {}
        self._paced_routes: list[_Route] = []
        self._arrived_at = self._calm_at = -math.inf

    def can_skip(self, route_name: str, now: float) -> bool:
        """Return whether a request may run unobserved, which is cheaper. While all is well, one in each tick is evidence enough."""
        route = self._routes.get(route_name)
        if route is None or route.lane is not self._unlimited or route.waste is not None or route.ran_s > TICK_S:
            return False
        return now < self.watch.behind_from and now - route.arrived_at < TICK_S

    def arrive(self, request: Request, route_name: str, now: float) -> bool:
        """Take a new request, and return whether it has started. Otherwise it waits."""
        if self.watch.tick_due == math.inf:
            self.watch.wake(now)
            self._calm_at = now
        route = request.route = self._routes.get(route_name) or self._add_route(route_name)
        lane = request.lane = route.lane
        self._arrived_at = route.arrived_at = request.arrived_at = request.started_at = now
        request.bottleneck, request.started_clock_s = None, self.watch.clock_s
        if lane is self._unlimited:
            return True
        request.bottleneck = lane.bottleneck(route_name)
        if request.bottleneck is None and lane.queue.waiting:
            request.bottleneck = next(reversed(lane.queue.waiting)).bottleneck
        if request.bottleneck is None:
            lane.start(request)
            return True
        lane.queue.add(request, route_name)
        return False

    def _add_route(self, name: str) -> _Route:
        route = self._routes[name] = _Route(name, self._of_all or self._lane_of(name))
        return route

    def _lane_of(self, name: str) -> Lane[Request]:
        pool = self._pool_of(name)
        limited = name if name in self._limits else name.replace("HEAD /", "GET /", 1)
        if limited not in self._limits:
            return self._by_pool.get(pool, self._unlimited)
        if limited not in self._by_limit:
            self._by_limit[limited] = Lane(pool, self._limits[limited], self._by_pool.get(pool))
            self._lanes.append(self._by_limit[limited])
        return self._by_limit[limited]

    def starts(self, now: float) -> Iterator[Request]:
        """Yield the waiting requests that start now."""
        for lane in self._lanes:
            while lane.queue.waiting and lane.bottleneck(lane.queue.oldest_route) is None:
                request = lane.queue.take()
                request.started_at, request.started_clock_s = now, self.watch.clock_s
                lane.start(request)
                if now - request.arrived_at > STANDING_S:
                    self._note_suffering(request, now)
                yield request

    def withdraw(self, request: Request, now: float) -> None:
        """Forget a waiting request that will not run."""
        request.lane.queue.withdraw(request)
        if request.lane.is_limited and self._may_saturate(request.route, now):  # a limit hides the wasted responses
            self._slow_down(request.route)
        self._note_suffering(request, now)

    def _note_suffering(self, request: Request, now: float) -> None:
        assert request.bottleneck is not None, "the request has waited"
        self._overloads.note(request.route.name, request.bottleneck, now)

    def finish(self, request: Request, now: float, *, is_wasted: bool) -> None:
        """Stop counting a request as running. `is_wasted` says that its caller has given up."""
        ran_s = request.route.ran_s = now - request.started_at
        is_too_slow = is_wasted and ran_s > request.started_at - request.arrived_at  # otherwise the queue is to blame
        if request.lane is not self._unlimited:
            request.lane.finish(request, request.route.name, ran_s, is_wasted=is_too_slow)
        if not is_wasted:
            request.route.served.add(ran_s)
            request.route.waste = None
        elif is_too_slow:
            self._note_waste(request.route, ran_s, now)

    def close(self, request: Request, now: float, *, is_cut_short: bool) -> None:
        """Forget a request that has ended. `is_cut_short` says that it or its stream has ended early, as its caller gave up."""
        request.lane.close(request)
        if is_cut_short and request.started_at - request.arrived_at > now - request.started_at:
            request.lane.queue.give_turn_back()

    def _note_waste(self, route: _Route, ran_s: float, now: float) -> None:
        waste = route.waste = route.waste or Waste()
        waste.add(ran_s)
        watch, is_failing = self.watch, waste.count >= WASTED_MIN
        busy_s = watch.busy_s(now)
        if (self._saturates(route) and watch.is_prompt(route.name)) or (is_failing and self._may_saturate(route, now)):
            self._slow_down(route)
        elif is_failing and busy_s < BUSY_S and not route.lane.queue.waiting and waste.suggests_queue(route.served):
            self._overloads.note(route.name, Bottleneck.UNKNOWN, now)

    def _may_saturate(self, route: _Route, now: float) -> bool:
        """Return whether the loop is saturated, by the steps of a route or by unknown work."""
        watch, busy_s = self.watch, self.watch.busy_s(now)
        return self._saturates(route) or (busy_s > SATURATED_S and watch.explained_s < busy_s / 2)

    def _saturates(self, route: _Route) -> bool:
        return self.watch.explained_s > SATURATED_S and self.watch.is_culprit(route.name)

    def should_time(self, request: Request, now: float) -> bool:
        """Return whether to call `note_step` for a new request. A slow one may still run when the loop falls behind."""
        return now >= self.watch.behind_from or request.route.ran_s > TICK_S

    def note_step(self, request: Request, began: float, now: float) -> None:
        """Note that a request has blocked the loop. This cannot wait for a tick: hundreds may arrive in one iteration."""
        if self.watch.tick_due == math.inf:  # a stream can outlast the ticks
            return
        route, step_s = request.route, now - began
        # A wait in a busy loop is longer than the handler needs, so the quickest response bounds it.
        waited_s = min(route.served.shortest_s - step_s, self.watch.clock_s - request.started_clock_s)
        self.watch.note_step(route.name, step_s, waited_s=waited_s)
        if route.lane.pace is not None:
            route.lane.pace.note_step(step_s, waited_s=waited_s)
        elif (
            self.watch.blocked_s > BLOCKED_S and self.watch.is_prompt(route.name) and self.watch.is_culprit(route.name)
        ):
            self._slow_down(route)

    def _slow_down(self, route: _Route) -> None:
        if route.lane is self._unlimited:
            route.lane = self._paced
            self._paced_routes.append(route)
        route.waste = None
        route.lane.slow_down()

    def tick(self, now: float, *, has_backlog: bool) -> None:
        """Adjust the limits. `has_backlog` says whether connections wait to be accepted."""
        tick = self.watch.tick(now, has_backlog=has_backlog)
        if not self.watch.busy_s(now) and not any(lane.is_crowded for lane in self._lanes):
            self._calm_at = now
        self.busy_s = now - self._calm_at
        for lane in self._lanes:
            lane.tick(tick)
        while self._paced.pace is None and self._paced_routes:
            self._paced_routes.pop().lane = self._unlimited
        if any(lane.pace for lane in self._lanes):
            self.watch.plan_tick(PACED_TICK_S)
        else:
            self.watch.plan_tick(TICK_S if self.busy_s or now - self._arrived_at < CALM_S else math.inf)
