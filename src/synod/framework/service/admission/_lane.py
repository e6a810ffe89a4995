"""A lane: requests that compete for the same thing, and whether there is capacity for one more of them."""

from __future__ import annotations

import math
from typing import Final, Generic, Protocol, TypeVar

from synod.formats.services import Bottleneck

from ._pace import Pace, Tick
from ._queue import Queue

CALM_S: Final = 3.0
"""A limit ends when it has not been needed for so long. Just above the capacity, a queue is often empty for a second."""

QUICK_QUEUE_S: Final = 0.1
"""A pool's own queue gets as much as it empties in this time, so quick handlers never wait in the lane."""

PASSED_OVER_TICKS: Final = 5
"""In so many ticks, the pool has finished work, while no request of the lane has started or finished."""

T = TypeVar("T")


class Threads(Protocol):
    """A thread pool of the application."""

    @property
    def size(self) -> float:
        """How many functions it runs at once."""

    @property
    def free(self) -> float:
        """How many more it could start now."""

    @property
    def progress(self) -> object:
        """A value that changes when a function ends."""


class Lane(Generic[T]):
    """The running and the waiting requests of some routes.

    Args:
        threads: the pool that these routes need, if any.
        concurrency: the user's limit on the running requests.
    """

    def __init__(self, threads: Threads | None = None, concurrency: float = math.inf) -> None:
        self.queue: Queue[T] = Queue()
        self.pace: Pace | None = None
        self.threads = threads
        self._concurrency = concurrency
        self._running: set[T] = set()
        self._pool_progress: object = None
        self._passed_over_ticks = 0
        self._young: set[T] = set()  # the running requests that have started since the last tick
        self._recently_finished = 0.0  # in about `QUICK_QUEUE_S`
        self._pace_needed_at = -math.inf

    def bottleneck(self) -> Bottleneck | None:
        """Return what keeps one more request from starting, or None."""
        if len(self._running) >= self._concurrency:
            return Bottleneck.CONCURRENCY
        if self.threads is not None and len(self._running) + 1 > self.threads.size + self._recently_finished:
            # A running request may hold no thread, as during its upload. A young one may be about to take a thread.
            free = self.threads.free
            if free <= 0 or len(self._young) + 1 > free + self._recently_finished:
                return Bottleneck.THREADS
        if self.pace is not None and not self.pace.has_token:
            return Bottleneck.CPU
        return None

    @property
    def is_crowded(self) -> bool:
        """Whether requests wait, here or inside the pool."""
        if self.queue.waiting:
            return True
        return self.threads is not None and len(self._running) > self.threads.size and self.threads.free <= 0

    def start(self, request: T) -> None:
        """Count a request as running."""
        self._passed_over_ticks = 0
        self._running.add(request)
        self._young.add(request)
        if self.pace is not None:
            self.pace.note_start()

    def finish(self, request: T) -> None:
        """Stop counting a request."""
        self._running.discard(request)
        self._recently_finished += 1
        self._passed_over_ticks = 0
        self._young.discard(request)

    def slow_down(self, now: float, starts: int) -> None:
        """Pace the starts. So many requests of a route have started without that since the last tick."""
        self.pace, self._pace_needed_at = self.pace or Pace(), now
        self.pace.note_earlier_starts(starts)

    def tick(self, now: float, tick: Tick) -> None:
        """Begin the next period."""
        if self.pace is not None:
            self.pace.tick(tick)
            if not self.pace.could_start(len(self.queue.waiting)):
                self._pace_needed_at = now
            elif now - self._pace_needed_at > CALM_S:
                self.pace = None
        self._young.clear()
        self._recently_finished *= QUICK_QUEUE_S / (QUICK_QUEUE_S + tick.elapsed_s)
        if self.threads is not None and self.queue.waiting and self.bottleneck() is Bottleneck.THREADS:
            self._prevent_starvation(self.threads.progress)

    def _prevent_starvation(self, progress: object) -> None:
        """Work from outside the lane can keep the pool full, while the lane's running requests are only long polls."""
        if progress != self._pool_progress:
            self._pool_progress = progress
            self._passed_over_ticks += 1
        if self._passed_over_ticks > PASSED_OVER_TICKS:
            self._running.clear()
