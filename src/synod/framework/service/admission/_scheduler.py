"""Decides whether a request starts or waits. It waits only for something that is fully used, so no capacity is lost.

    a route                                                    its requests wait
    ---------------------------------------------------------  -------------------------------------------------
    of a service with `concurrency=N`                          while N requests run
    that needs a thread                                        while its pool is full
    whose requests keep blocking the event loop                for the pace of the loop (`_pace`)
    in use while the loop gets later and later for no known    for the pace of the loop: the work may be in
    reason, unless it responds at once                         a thread, or in another task
    whose responses reach nobody, while the loop is busy       for the pace of the loop
    whose responses reach nobody, and take ever longer         never: operators are told to set `concurrency`
    any other                                                  never

The rows that depend on evidence stop applying when the overload ends. Start with `Scheduler.arrive`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from synod.formats.services import Bottleneck

from ._evidence import BLOCKED_S, QUICK_S, Blocking, Served, Shares, Waste
from ._lane import CALM_S, Lane, Threads
from ._overloads import Overloads
from ._pace import Tick

TICK_S: Final = 0.05
"""The period of the timer that measures the loop's delay. The loop is *late* if that timer is late by as much."""

STANDING_S: Final = 1.0
"""A queue *stands* once it makes a request wait for so long."""

BUSY_S: Final = 0.2
"""After the loop has been busy for so long, it may be why callers leave."""


@dataclass(slots=True)
class _Route:
    """What is known about a route."""

    name: str
    lane: Lane[Request]
    served: Served = field(default_factory=Served)
    waste: Waste | None = None
    waited_at: float = -math.inf
    arrived_at: float = -math.inf
    ran_s: float = math.inf
    """How long the latest request took."""


class Request:
    """The scheduler's record of one request. Only the scheduler writes its fields."""

    __slots__ = ("arrived_at", "bottleneck", "lane", "route", "started_at")

    route: _Route
    lane: Lane[Request]
    arrived_at: float
    started_at: float
    bottleneck: Bottleneck | None
    """What it has waited for."""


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
        behind_from: when the loop counts as behind. That is at once if a tick of the last second was late,
            connections wait to be accepted, or starts are paced.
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
        self.behind_from = math.inf
        self.busy_s = 0.0
        self._pool_of = pool_of
        self._overloads = overloads
        self._unlimited: Lane[Request] = Lane()
        self._paced: Lane[Request] = Lane()
        self._by_pool: dict[Threads | None, Lane[Request]] = {pool: Lane(pool) for pool in pools}
        self._of_all: Lane[Request] | None = None if concurrency is None else Lane(concurrency=concurrency)
        self._lanes = [self._of_all] if self._of_all else [self._unlimited, self._paced, *self._by_pool.values()]
        self._routes: dict[str, _Route] = {}
        self._paced_routes: list[_Route] = []
        self._blocking = Blocking()
        self._shares = Shares()
        self._unpaced: Counter[str] = Counter()  # starts by route, since the last tick
        self._steps_s = 0.0  # since the last tick
        self._late_at = -math.inf
        self._late_s = 0.0  # at the last tick
        self._arrived_at = self._ticked_at = self._loop_calm_at = self._calm_at = self._no_backlog_at = -math.inf

    def can_skip(self, route_name: str, now: float) -> bool:
        """Return whether a request may run unobserved, which is cheaper. While all is well, one in each tick is evidence enough."""
        route = self._routes.get(route_name)
        if route is None or route.lane is not self._unlimited or route.waste is not None or route.ran_s > TICK_S:
            return False
        return now < self.behind_from and now - route.arrived_at < TICK_S

    def arrive(self, request: Request, route_name: str, now: float) -> bool:
        """Take a new request, and return whether it has started. Otherwise it waits."""
        if self.tick_due == math.inf:
            self.tick_due, self.behind_from = now + TICK_S, now + 2 * TICK_S
            self._ticked_at = self._loop_calm_at = self._calm_at = self._no_backlog_at = now
        route = request.route = self._routes.get(route_name) or self._add_route(route_name)
        lane = request.lane = route.lane
        self._arrived_at = route.arrived_at = request.arrived_at = request.started_at = now
        request.bottleneck = None
        if lane.pace is None and not lane.queue.waiting:
            self._unpaced[route_name] += 1
        if lane is self._unlimited:
            return True
        request.bottleneck = lane.bottleneck()
        if request.bottleneck is None and lane.queue.waiting:
            request.bottleneck = next(reversed(lane.queue.waiting)).bottleneck
        if request.bottleneck is None:
            lane.start(request)
            return True
        lane.queue.add(request, route_name)
        route.waited_at = now
        return False

    def _add_route(self, name: str) -> _Route:
        lane = self._of_all or self._by_pool.get(self._pool_of(name), self._unlimited)
        route = self._routes[name] = _Route(name, lane)
        return route

    def starts(self, now: float) -> Iterator[Request]:
        """Yield the waiting requests that start now."""
        for lane in self._lanes:
            while lane.queue.waiting and lane.bottleneck() is None:
                request = lane.queue.take()
                request.started_at = now
                lane.start(request)
                if now - request.arrived_at > STANDING_S:
                    self._note_suffering(request, now)
                yield request

    def withdraw(self, request: Request, now: float) -> None:
        """Forget a waiting request that will not run."""
        request.lane.queue.withdraw(request)
        self._note_suffering(request, now)

    def _note_suffering(self, request: Request, now: float) -> None:
        assert request.bottleneck is not None, "the request has waited"
        self._overloads.note(request.route.name, request.bottleneck, now)

    def finish(self, request: Request, now: float, *, is_wasted: bool) -> None:
        """Stop counting a request as running. `is_wasted` says that its caller has given up."""
        ran_s = request.route.ran_s = now - request.started_at
        if request.lane is not self._unlimited:
            request.lane.finish(request, ran_s)
        if request.route.lane.pace is not None:
            request.route.lane.pace.note_finish()
        if not is_wasted:
            request.route.served.add(ran_s)
            if request.route.waste is not None and not self._does_backlog_stand(now):
                request.route.waste = None
            return
        if ran_s > request.started_at - request.arrived_at:  # otherwise the queue is to blame
            self._note_waste(request.route, ran_s, now)

    def close(self, request: Request, now: float, *, is_cut_short: bool) -> None:
        """Forget a request that has ended. `is_cut_short` says that it or its stream has ended early, as its caller gave up."""
        request.lane.close(request)
        if is_cut_short and request.started_at - request.arrived_at > now - request.started_at:
            request.lane.queue.give_turn_back()

    def _does_backlog_stand(self, now: float) -> bool:
        """Whether new connections wait for long. Callers that have a connection may be served all the while."""
        return now >= self.behind_from and now - self._no_backlog_at > STANDING_S

    def _note_waste(self, route: _Route, ran_s: float, now: float) -> None:
        waste = route.waste = route.waste or Waste()
        waste.add(ran_s)
        if not waste.is_conclusive(does_backlog_stand=self._does_backlog_stand(now)):
            return
        if self.tick_due < math.inf and now - self._loop_calm_at > BUSY_S:
            self._slow_down(route, now)
        elif not route.lane.queue.waiting and waste.suggests_queue(route.served):
            self._overloads.note(route.name, Bottleneck.UNKNOWN, now)

    def note_step(self, request: Request, began: float, now: float) -> None:
        """Note that a request has blocked the loop. This cannot wait for a tick: hundreds may arrive in one iteration."""
        self._steps_s += now - began
        self._shares.add(request.route.name, now - began)
        if request.route.lane.pace is None and self.tick_due < math.inf:  # a stream can outlast the ticks
            self._blocking.add(request.route.name, now - began)
            for name in self._blocking.take_culprits():
                self._slow_down(self._routes[name], now)

    def _note_delay(self, late_s: float, now: float) -> None:
        """Slow down the routes in use if the loop's delay is running away, and no measured step explains it."""
        before_s, self._late_s = self._late_s, late_s
        steps_s, self._steps_s = self._steps_s, 0.0
        if before_s > TICK_S and late_s > max(BLOCKED_S, 1.25 * before_s, 4 * steps_s):
            for route in self._routes.values():
                is_in_use = now - route.arrived_at < late_s + before_s + 2 * TICK_S
                if is_in_use and route.ran_s > QUICK_S and route.lane.pace is None:
                    self._slow_down(route, now)

    def _slow_down(self, route: _Route, now: float) -> None:
        if route.lane is self._unlimited:
            route.lane, route.waited_at = self._paced, now
            self._paced_routes.append(route)
        route.waste = None
        route.lane.slow_down(now, self._unpaced.pop(route.name, 0))

    def tick(self, now: float, *, cpu_s: float, has_backlog: bool) -> None:
        """Measure the loop's delay, and adjust the limits. See `Tick` for the arguments."""
        late_s = now - self.tick_due
        tick, self._ticked_at = Tick(now - self._ticked_at, late_s, cpu_s, has_backlog), now
        self._note_delay(late_s, now)
        self._unpaced.clear()
        if not has_backlog:
            self._no_backlog_at = now
            self._blocking.clear()
        if not has_backlog and late_s < TICK_S / 10:
            self._loop_calm_at = now
            if not any(lane.is_crowded for lane in self._lanes):
                self._calm_at = now
        paces = []
        for lane in self._lanes:
            lane.tick(now, tick)
            if lane.pace is not None:
                paces.append(lane.pace)
        self._release_routes(now, self._shares.take_cleared(tick.elapsed_s))
        self.busy_s = now - self._calm_at
        if paces:
            self.tick_due = now + min(pace.period_s for pace in paces)
        elif self._paced_routes or self.busy_s or now - self._arrived_at < CALM_S:
            self.tick_due = now + TICK_S
        else:
            self.tick_due = math.inf
        if late_s > TICK_S:
            self._late_at = now
        is_behind = has_backlog or bool(paces) or (now - self._late_at < STANDING_S and self.tick_due < math.inf)
        self.behind_from = now if is_behind else self.tick_due + TICK_S

    def _release_routes(self, now: float, cleared: list[str]) -> None:
        for route in [*self._paced_routes]:
            is_over = now - route.waited_at > CALM_S and not self._paced.queue.waiting
            if is_over or route.name in cleared:
                route.lane = self._unlimited
                self._paced_routes.remove(route)
