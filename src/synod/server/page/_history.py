"""The last minutes of a replica, for the dashboard's graphs.

A timer reads counters that the replica keeps anyway, so the history adds no work to any request. It exists only in
memory, and starts anew with the process.

The graphs therefore include the time before the page was opened. *Writes* are those of the whole cell, and a
transaction counts as one. *Mean latency* is this replica's time for a read, a write and a log sync, with a gap while it
gets no requests. *Elections* are the changes of leader since this replica first saw one. A dashed line marks each
election, and pointing at a graph shows earlier values.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final, NamedTuple

from ._authorized_view import Document

INTERVAL_S: Final = 2.0

SAMPLES_MAX: Final = 300
"""Ten minutes."""


class Durations(NamedTuple):
    """How many durations were measured since the start, and their sum in seconds."""

    number: int
    seconds: float

    def mean_ms_since(self, before: Durations) -> float | None:
        """Return the mean of the durations that were measured after `before`; None if there are none."""
        number = self.number - before.number
        return round(1_000 * (self.seconds - before.seconds) / number, 3) if number else None


class Counters(NamedTuple):
    """A replica's counters at one moment.

    Args:
        wall_ms: the moment.
        clock_s: the same moment on a clock that is never set.
        zxid: None while the replica is out of date. It then jumps, which says nothing about the rate of writes.
        leader: None if no leader is known.
        leader_changes: since the start, including the first leader.
        requests: the latency of this replica's client requests.
        syncs: the time to write the log to disk.
    """

    wall_ms: int
    clock_s: float
    zxid: int | None
    leader: int | None
    leader_changes: int
    requests: Durations
    syncs: Durations


class History:
    """A ring of samples. Each sample describes the interval that ends at its `at_ms`."""

    def __init__(self) -> None:
        self._samples: deque[Document] = deque(maxlen=SAMPLES_MAX)
        self._before: Counters | None = None

    @contextlib.contextmanager
    def sampling(self, read: Callable[[], Counters]) -> Iterator[None]:
        """Take samples on the running event loop until the end of the block."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def sample() -> None:
            nonlocal timer
            timer = loop.call_later(INTERVAL_S, sample)
            self.add(read())

        timer = loop.call_later(0, sample)
        try:
            yield
        finally:
            timer.cancel()

    def add(self, now: Counters) -> None:
        """Add the sample for the time since the last call."""
        before, self._before = self._before, now
        if before is None or now.clock_s <= before.clock_s:
            return
        if now.wall_ms <= before.wall_ms:  # the clock was set back, and the samples must stay in order
            self._samples.clear()
        writes = None if now.zxid is None or before.zxid is None else now.zxid - before.zxid
        self._samples.append(
            {
                "at_ms": now.wall_ms,
                "writes_per_s": None if writes is None else round(writes / (now.clock_s - before.clock_s), 1),
                "request_ms": now.requests.mean_ms_since(before.requests),
                "sync_ms": now.syncs.mean_ms_since(before.syncs),
                "leader": now.leader,
                # The first leader that a replica sees may have led for days.
                "elections": max(1, now.leader_changes) - max(1, before.leader_changes),
            }
        )

    def after(self, at_ms: int) -> list[Document]:
        """Return the samples that a viewer lacks if its latest one is from `at_ms`, the oldest first."""
        if self._samples and at_ms > self._samples[-1]["at_ms"]:  # from before the clock was set back
            at_ms = 0
        return list(takewhile(lambda one: one["at_ms"] > at_ms, reversed(self._samples)))[::-1]
