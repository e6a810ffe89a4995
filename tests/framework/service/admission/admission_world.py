"""An instance in virtual time: an event loop that works like uvloop, a thread pool, and callers around a real scheduler.

A handler is a list of steps, each with its seconds:

    block    keeps the loop busy in the request's own task
    hidden   keeps the loop busy in another task, as behind some middleware
    wait     needs nothing
    thread   needs a thread of the pool
    query    needs one of four database connections, which the scheduler cannot see
"""

import heapq
import itertools
import math
import random
from collections import deque
from dataclasses import dataclass, field
from functools import partial

from synod.framework.service.admission._overloads import Overloads
from synod.framework.service.admission._scheduler import Request, Scheduler

OVERHEAD_S = 0.0002
"""The loop's time for accepting a connection, or for reading a request."""


@dataclass(eq=False)
class Call:
    route: str
    steps: list
    sent_at: float
    patience_s: float
    request: Request | None = field(default_factory=Request)
    answered_at: float = math.inf
    is_canceled: bool = False
    is_measured: bool = False
    then: object = None

    @property
    def took_s(self):
        return self.answered_at - self.sent_at

    @property
    def is_served(self):
        return self.took_s <= self.patience_s


class Pool:
    """Runs work in order of arrival."""

    def __init__(self, world, size):
        self.size, self._world, self._free_at = size, world, [0.0] * size
        self._work = []

    def _unfinished(self):
        while self._work and self._work[0][0] <= self._world.now:
            heapq.heappop(self._work)
        return self._work

    @property
    def free(self):
        return self.size - len(self._unfinished())

    @property
    def users(self):
        return [call for _, call in self._unfinished()]

    def end_of(self, call, seconds):
        end = max(self._world.now, self._free_at[0]) + seconds
        heapq.heapreplace(self._free_at, end)
        heapq.heappush(self._work, (end, id(call)))
        return end


class World:
    """With `has_admission=False`, every request starts at once.

    Routes that begin with `def` are known to need a thread. Those that begin with `django` end when their callers leave.
    """

    def __init__(self, *, threads=4, concurrency=None, has_admission=True, new_connections=False, seed=1):
        self.now = self.longest_iteration_s = 0.0
        self.overloads, self.reported = Overloads("shop"), set()
        self._pools = {"thread": Pool(self, threads), "query": Pool(self, 4)}
        pool = self._pools["thread"]
        self.scheduler = Scheduler(
            [pool], lambda name: pool if name[:3] == "def" else None, concurrency, self.overloads
        )
        self._has_admission, self._new_connections = has_admission, new_connections
        self._events, self._order, self._rng = [], itertools.count(), random.Random(seed)
        self._backlog, self._waiting = deque(), {}
        self.stalls = []  # the periods in which no wait or query ends

    def at(self, when, action):
        heapq.heappush(self._events, (when, next(self._order), action))

    def send(self, call):
        self.at(call.sent_at, partial(self._backlog.append if self._new_connections else self._read, call))
        return call

    def arrivals(self, route, steps, *, rate, until, since=0.0, patience_s=2.0):
        """Send requests at random times, whatever the responses do."""
        calls = []
        while (since := since + self._rng.expovariate(rate)) < until:
            calls.append(self.send(Call(route, steps, since, patience_s)))
        return calls

    def users(self, route, steps, *, count, until, patience_s):
        """Let each user send its next request when it has a response."""
        calls = []

        def send():
            if self.now < until:
                calls.append(self.send(Call(route, steps, self.now + 0.001, patience_s, then=send)))

        for _ in range(count):
            send()
        return calls

    def background(self, block_s, *, every_s, until):
        """Block the loop outside any request."""
        self.now += block_s
        if self.now < until:
            self.at(self.now + every_s, partial(self.background, block_s, every_s=every_s, until=until))

    def run(self):
        """Run until everything has ended, and the scheduler needs no more ticks."""
        while self._events or self._backlog or self.scheduler.watch.tick_due < math.inf:
            if not self._backlog:
                self.now = max(
                    self.now, min(self._events[0][0] if self._events else math.inf, self.scheduler.watch.tick_due)
                )
            assert self.now < 3600, "the scheduler never comes to rest"
            began = self.now
            if self.now >= self.scheduler.watch.tick_due:
                self.scheduler.tick(self.now, has_backlog=bool(self._backlog))
                self.reported.update(self.overloads.current(self.now))
                self._start_waiting()
            ready = []
            while self._events and self._events[0][0] <= self.now:
                ready.append(heapq.heappop(self._events)[2])
            for action in ready:
                action()
            if self._backlog:
                self.now += OVERHEAD_S
                self.at(self.now, partial(self._read, self._backlog.popleft()))
            self.longest_iteration_s = max(self.longest_iteration_s, self.now - began)
        assert not self._waiting

    def _read(self, call):
        self.now += OVERHEAD_S
        if not self._has_admission or self.scheduler.can_skip(call.route, self.now):
            call.request = None
            self._step(call, 0)
        elif self.scheduler.arrive(call.request, call.route, self.now):
            self._begin(call)
        else:
            self._waiting[call.request] = call
            self.at(call.sent_at + call.patience_s, partial(self._leave, call))

    def _leave(self, call):
        if self._waiting.pop(call.request, None):
            self.scheduler.withdraw(call.request, self.now)

    def _start_waiting(self):
        for request in self.scheduler.starts(self.now):
            self.at(self.now, partial(self._begin, self._waiting.pop(request)))

    def _begin(self, call):
        if call.request.bottleneck is not None and self.now > call.sent_at + call.patience_s:  # as in `Admission.wait`
            self.scheduler.close(call.request, self.now, is_cut_short=True)
            self.scheduler.finish(call.request, self.now, is_wasted=True)
            self._start_waiting()
            return
        call.is_measured = self.scheduler.should_time(call.request, self.now)
        if call.is_measured:
            self.scheduler.note_step(call.request, self.now - OVERHEAD_S, self.now)
        self._step(call, 0)

    def _step(self, call, number):
        for since, until in self.stalls:
            if since <= self.now < until and number and call.steps[number - 1][0] in ("wait", "query"):
                self.at(until, partial(self._step, call, number))
                return
        for at, (kind, seconds) in enumerate(call.steps[number:], number + 1):
            if kind not in ("block", "hidden"):
                end = self.now + seconds if kind == "wait" else self._pools[kind].end_of(call, seconds)
                left_at = call.sent_at + call.patience_s + OVERHEAD_S
                call.is_canceled = call.route.startswith("django") and left_at < end
                self.at(left_at if call.is_canceled else end, partial(self._step, call, at))
                return
            self.now += seconds
            if kind == "block" and call.is_measured:
                self.scheduler.note_step(call.request, self.now - seconds, self.now)
        call.answered_at = self.now
        if call.request is not None:
            self.scheduler.close(call.request, self.now, is_cut_short=call.is_canceled)
            self.scheduler.finish(call.request, self.now, is_wasted=not call.is_served)
            self._start_waiting()
        if call.then:
            call.then()


def served_share(calls):
    return sum(call.is_served for call in calls) / len(calls)


def served_rate(calls, since, until):
    return sum(call.is_served and since <= call.answered_at < until for call in calls) / (until - since)
