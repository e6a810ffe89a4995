"""Decides whether a request starts or waits. It waits only for something that is fully used, so no capacity is lost.

    a route                                                    its requests wait
    ---------------------------------------------------------  -------------------------------------------------
    of a service with `concurrency=N`                          while N requests run
    that needs a thread                                        while its pool is full
    whose starts have blocked the event loop for 0.5 s         for the pace of the loop (`_pace`)
    whose responses reach nobody, while the loop is busy       for the pace of the loop
    whose responses reach nobody, while a pool is full         while that pool is full
    whose responses reach nobody, and take ever longer         never: operators are told to set `concurrency`
    any other                                                  never

The rows that depend on evidence stop applying when the overload ends. Start with `Scheduler.arrive`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from synod.formats.services import Bottleneck

from ._lane import CALM_S, Lane, Threads
from ._overloads import Overloads
from ._pace import PAUSED_TICK_S, TICK_S

BLOCKED_S: Final = 0.5
"""How long the starts of a route may block one iteration of the loop: an eighth of the default session timeout."""

STANDING_S: Final = 1.0
"""A queue *stands* once it makes a request wait for so long."""

BUSY_S: Final = 0.2
"""After the loop has been busy for so long, it may be why callers leave."""

WASTED_MIN: Final = 16
"""So many responses in a row must reach nobody. A search box that cancels half of its requests rarely gets there."""

WASTED_S_MIN: Final = 0.25
"""Those requests must have run for so long in total. A quick route beside the overloaded one is only a victim."""


@dataclass(slots=True)
class _Waste:
    """A route's latest requests whose responses have reached nobody."""

    count: int = 0
    total_s: float = 0.0
    longest_at_first_s: float = 0.0


@dataclass(slots=True)
class _Route:
    """What is known about a route. `lane` differs from `home` while there is evidence against the route."""

    name: str
    home: Lane[Request]
    lane: Lane[Request]
    waste: _Waste | None = None
    waited_at: float = -math.inf
    blocking_starts: int = 0
    blocked_s: float = 0.0


class Request:
    """The scheduler's record of one request. Only the scheduler writes its fields."""

    __slots__ = ("arrived_at", "bottleneck", "is_in_order", "lane", "route", "started_at")

    route: _Route
    lane: Lane[Request]
    arrived_at: float
    started_at: float
    bottleneck: Bottleneck | None
    """What it has waited for."""
    is_in_order: bool


class Scheduler:
    """The requests of one service in one instance. Times are in seconds.

    After any other call, take what `starts` yields if requests wait. Call `tick` at `tick_due`.

    Args:
        pools: the thread pools of the application.
        pool_of: returns the pool that every request of a route needs, if there is one.
        concurrency: the most requests that run at once.
        overloads: is told of the requests that suffer.

    Attributes:
        tick_due: infinite while the instance is idle.
        is_behind: whether the loop was late at the last tick, or had connections to accept.
        busy_s: for how long the loop has been busy or requests have been waiting, at the last tick.
    """

    def __init__(
        self,
        pools: Sequence[Threads],
        pool_of: Callable[[str], Threads | None],
        concurrency: int | None,
        overloads: Overloads,
    ) -> None:
        self.tick_due = math.inf
        self.is_behind = False
        self.busy_s = 0.0
        self._pool_of = pool_of
        self._overloads = overloads
        self._unlimited: Lane[Request] = Lane()
        self._paced: Lane[Request] = Lane()
        self._by_pool: dict[Threads | None, Lane[Request]] = {pool: Lane(pool) for pool in pools}
        self._of_all: Lane[Request] | None = None if concurrency is None else Lane(concurrency=concurrency)
        self._lanes = [self._of_all] if self._of_all else [self._unlimited, self._paced, *self._by_pool.values()]
        self._routes: dict[str, _Route] = {}
        self._suspects: dict[str, _Route] = {}  # with blocking starts, or away from their home lanes
        self._latest: _Route | None = None  # of the last arrival since the tick, if that request has started
        self._arrived_at = self._loop_calm_at = self._calm_at = self._no_backlog_at = -math.inf

    def arrive(self, request: Request, route_name: str, now: float) -> bool:
        """Take a new request, and return whether it has started. Otherwise it waits."""
        if self.tick_due == math.inf:
            self.tick_due = now + TICK_S
            self._loop_calm_at = self._calm_at = self._no_backlog_at = now
        is_loop_late = now > self.tick_due + TICK_S
        if is_loop_late and self._latest is not None:  # the tick is overdue, so the loop has not been idle since
            self._note_blocking_start(self._latest, now - self._arrived_at, now)
        route = request.route = self._routes.get(route_name) or self._add_route(route_name)
        lane = request.lane = route.lane
        self._arrived_at = request.arrived_at = request.started_at = now
        request.bottleneck, self._latest = None, route
        if lane is self._unlimited:
            return True
        request.bottleneck = lane.bottleneck(is_loop_late=is_loop_late)
        if request.bottleneck is None and lane.queue.waiting:
            request.bottleneck = next(reversed(lane.queue.waiting)).bottleneck
        if request.bottleneck is None:
            lane.start(request)
            return True
        lane.queue.add(request, route_name)
        route.waited_at, self._latest = now, None
        return False

    def _add_route(self, name: str) -> _Route:
        lane = self._of_all or self._by_pool.get(self._pool_of(name), self._unlimited)
        route = self._routes[name] = _Route(name, lane, lane)
        return route

    def starts(self, now: float) -> Iterator[Request]:
        """Yield the waiting requests that start now."""
        for lane in self._lanes:
            while lane.queue.waiting and lane.bottleneck(is_loop_late=now > self.tick_due + TICK_S) is None:
                request, is_in_order = lane.queue.take()
                request.started_at, request.is_in_order = now, is_in_order
                lane.start(request)
                if now - request.arrived_at > STANDING_S:
                    self._note_suffering(request, now)
                yield request

    def withdraw(self, request: Request, now: float) -> None:
        """Forget a waiting request that will not run."""
        request.lane.queue.remove(request)
        self._note_suffering(request, now)

    def _note_suffering(self, request: Request, now: float) -> None:
        assert request.bottleneck is not None, "the request has waited"
        self._overloads.note(request.route.name, request.bottleneck, now)

    def finish(self, request: Request, now: float, *, is_wasted: bool) -> None:
        """Forget a running request. `is_wasted` says that its caller has given up."""
        if request.lane is not self._unlimited:
            request.lane.finish(request)
        if not is_wasted:
            if request.route.waste is not None and not self._does_backlog_stand(now):
                request.route.waste = None
            return
        if request.bottleneck is not None and request.is_in_order:
            request.lane.queue.note_late_start()
        ran_s = now - request.started_at
        if ran_s > request.started_at - request.arrived_at:  # otherwise the queue is to blame
            self._note_waste(request.route, ran_s, now)

    def _does_backlog_stand(self, now: float) -> bool:
        """Whether new connections wait for long. Callers that have a connection may be served all the while."""
        return self.is_behind and now - self._no_backlog_at > STANDING_S

    def _note_waste(self, route: _Route, ran_s: float, now: float) -> None:
        waste = route.waste = route.waste or _Waste()
        waste.count += 1
        waste.total_s += ran_s
        if waste.count <= WASTED_MIN:
            waste.longest_at_first_s = max(waste.longest_at_first_s, ran_s)
        if waste.total_s < WASTED_S_MIN or (waste.count < WASTED_MIN and not self._does_backlog_stand(now)):
            return
        full = [lane for pool, lane in self._by_pool.items() if pool is not None and pool.free <= 0]
        if self.tick_due < math.inf and now - self._loop_calm_at > BUSY_S:
            self._slow_down(route, 1, now)
        elif full and route.lane.threads is None and self._of_all is None:
            self._move(route, full[0], now)
        elif ran_s > 1.5 * waste.longest_at_first_s:  # long polls that their callers end all take the same time
            self._overloads.note(route.name, Bottleneck.UNKNOWN, now)

    def _note_blocking_start(self, route: _Route, seconds: float, now: float) -> None:
        """Hundreds of requests can arrive in one iteration, and no tick or response would come before they have all run."""
        if route.lane.pace is not None:
            return
        self._suspects[route.name] = route
        route.blocking_starts += 1
        route.blocked_s += min(seconds, BLOCKED_S / 3)  # a single blocking call is no overload
        if route.blocked_s > BLOCKED_S:
            self._slow_down(route, route.blocking_starts * TICK_S / route.blocked_s, now)

    def _slow_down(self, route: _Route, limit: float, now: float) -> None:
        self._move(route, self._paced if route.lane is self._unlimited else route.lane, now)
        route.lane.slow_down(limit, now)

    def _move(self, route: _Route, lane: Lane[Request], now: float) -> None:
        route.lane, route.waste, route.waited_at = lane, None, now
        self._suspects[route.name] = route

    def tick(self, now: float, *, has_backlog: bool) -> None:
        """Measure the loop's delay, and adjust the limits. `has_backlog` says that connections wait to be accepted."""
        late_s = now - self.tick_due
        self.is_behind, self._latest = has_backlog or late_s > TICK_S, None
        if not has_backlog:
            self._no_backlog_at = now
        if not has_backlog and late_s < TICK_S / 10:
            self._loop_calm_at = now
            if not any(lane.is_crowded for lane in self._lanes):
                self._calm_at = now
        paces = []
        for lane in self._lanes:
            lane.tick(now, is_late=late_s > TICK_S, has_backlog=has_backlog)
            if lane.pace is not None:
                paces.append(lane.pace)
        self._review_suspects(now)
        self.busy_s = now - self._calm_at
        if any(pace.is_paused for pace in paces):
            self.tick_due = now + PAUSED_TICK_S
        elif paces or self._suspects or self.busy_s or now - self._arrived_at < CALM_S:
            self.tick_due = now + TICK_S
        else:
            self.tick_due = math.inf

    def _review_suspects(self, now: float) -> None:
        for route in [*self._suspects.values()]:
            route.blocking_starts, route.blocked_s = 0, 0.0
            if route.lane is route.home or now - route.waited_at > CALM_S:
                route.lane = route.home
                del self._suspects[route.name]
