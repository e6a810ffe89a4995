"""A lane: requests that compete for the same thing, and whether there is capacity for one more of them.

A request that waits inside a thread pool, instead of in the lane, cannot be dropped. That happens in two cases. While other
work alone fills the pool, such as writes with a key, all requests wait there. And until callers give up, the pool's own queue
gets about a second of work (`RESERVE_S`).
"""

import math
from collections.abc import Iterable
from typing import Final, Protocol

from synod.formats.services import Bottleneck

from ._loop_watch import TICK_S, Tick
from ._pace import Pace
from ._queue import Queue

QUICK_QUEUE_S: Final = 0.1
"""A pool's own queue gets as much as it empties in this time, so quick handlers never wait in the lane."""

RESERVE_S: Final = 1.0
"""Until callers give up in the lane, the pool's queue gets work for so long. That keeps its threads busy while the loop is blocked."""


class Threads(Protocol):
    """A thread pool of the application."""

    @property
    def size(self) -> float:
        """How many functions it runs at once."""

    @property
    def free(self) -> float:
        """How many more it could start now. This is negative while functions wait in its queue."""

    @property
    def users(self) -> Iterable[object]:
        """The tasks or the futures for which it works now."""


class Lane[T]:
    """The running and the waiting requests of some routes.

    Args:
        threads: the pool that these routes need, if any.
        concurrency: the user's limit on the running requests.
        pool_lane: the lane of the pool's other routes, whose requests are no work from outside.
    """

    def __init__(
        self, threads: Threads | None = None, concurrency: float = math.inf, pool_lane: Lane[T] | None = None
    ) -> None:
        self.queue: Queue[T] = Queue()
        self.pace: Pace | None = None
        self.threads = threads
        self.is_limited = concurrency < math.inf
        self._concurrency = concurrency
        self._running: set[T] = set()
        # Of all lanes of the pool. That includes those that have responded, and may use a thread for a stream or a task.
        self.open: set[T] = set() if pool_lane is None else pool_lane.open
        self._pool_users: set[object] = set()  # since a request of the lane has last started or finished
        self._young: set[T] = set()  # the running requests that have started since the last tick
        self._recently_finished = 0.0  # quick requests, in about `QUICK_QUEUE_S`
        self._reserves: dict[str, float] = {}  # served requests, in about `RESERVE_S`. By route, because costs differ

    def bottleneck(self, route: str) -> Bottleneck | None:
        """Return what keeps one more request of a route from starting, or None."""
        if len(self._running) >= self._concurrency:
            return Bottleneck.CONCURRENCY
        if self.threads is not None and self._must_wait_for(self.threads, self._reserves.get(route, 0)):
            return Bottleneck.THREADS
        if self.pace is not None and self.pace.starts < 1:
            return Bottleneck.CPU
        return None

    def _must_wait_for(self, threads: Threads, reserve: float) -> bool:
        if len(self._running) + 1 <= threads.size + self._recently_finished + reserve:
            return False
        free = threads.free
        if -free >= len(self.open):  # other work alone fills the pool, and would overtake whatever waits here
            return False
        free += reserve
        # A running request may hold no thread, as during its upload. A young one may be about to take a thread.
        return free <= 0 or len(self._young) + 1 > free + self._recently_finished

    @property
    def is_crowded(self) -> bool:
        """Whether requests wait, here or inside the pool."""
        if self.queue.waiting:
            return True
        return self.threads is not None and len(self._running) > self.threads.size and self.threads.free <= 0

    def start(self, request: T) -> None:
        """Count a request as running."""
        self._pool_users.clear()
        self._running.add(request)
        self.open.add(request)
        self._young.add(request)
        if self.pace is not None:
            self.pace.note_start()

    def finish(self, request: T, route: str, ran_s: float, *, is_wasted: bool) -> None:
        """Stop counting a request as running."""
        self._running.discard(request)
        if not is_wasted and not self.queue.is_losing:
            self._reserves[route] = self._reserves.get(route, 0) + 1
        if ran_s < 2 * QUICK_QUEUE_S:  # behind slow handlers, a request would wait again for each of its dependencies
            self._recently_finished += 1
        self._pool_users.clear()
        self._young.discard(request)

    def close(self, request: T) -> None:
        """Forget a request that has ended."""
        self.open.discard(request)

    def slow_down(self) -> None:
        """Pace the starts until nobody waits."""
        self.pace = self.pace or Pace()

    def tick(self, tick: Tick) -> None:
        """Begin the next period."""
        if self.pace is not None:
            self.pace.tick(tick)
            if self.pace.starts >= len(self.queue.waiting) + 1:
                self.pace = None
        if self.threads is not None and self.queue.waiting and self.threads.free > self.threads.size / 2:
            self._recently_finished += len(self._young)  # they are done with this pool, or use another one
        self._young.clear()
        # The time in which the loop was blocked says nothing about the pool.
        for route in self._reserves:
            self._reserves[route] *= 0 if self.queue.is_losing else 1 - min(tick.elapsed_s, TICK_S) / RESERVE_S
        self._recently_finished *= QUICK_QUEUE_S / (QUICK_QUEUE_S + tick.elapsed_s)
        if (
            self.threads is not None
            and self.queue.waiting
            and self.bottleneck(self.queue.oldest_route) is Bottleneck.THREADS
        ):
            self._prevent_starvation(self.threads)

    def _prevent_starvation(self, threads: Threads) -> None:
        """Work from outside the lane can keep the pool full, while the lane's running requests are only long polls."""
        self._pool_users.update(threads.users)
        if len(self._pool_users) > 2 * len(self.open):  # more than the lane's own requests explain
            self._running.clear()
