"""Caches the dashboard's results for all viewers, within one budget of CPU time.

A result that took `t` seconds is cached for `REST * sqrt(t) * S` seconds, where `S` is the sum of `sqrt(t)` over all
results in use. Together they then use `1 / REST` of a CPU core, however many pages, searches and users there are. A
single result is cached for `REST` times its cost. A cheap result is still refreshed often when an expensive result is
also in use.

All scans, lists and searches thus share 0.25% of a core, and the dashboard of a large cell refreshes less often. Its
footer shows when the locks were last scanned. `synod locks PATH` always shows the current queue.

A replica scans for locks only while someone is viewing them.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Final

from ._time_slice import TimeSlice

REST: Final = 400
"""Seconds of rest for each second of work: a quarter of a per cent of a core. Three viewers' requests take a little more."""

KEPT_S: Final = 1.0
"""Minimum time for which the results of scans of the whole tree are cached."""

IN_USE_S: Final = 3.0
"""Maximum time since the last request for a result that counts as in use: a page asks every two seconds."""

RESULTS_MAX: Final = 200
"""Maximum number of results that are kept."""


class _CachedResult:
    """One result, or the task that is computing it."""

    def __init__(self, make: Callable[[TimeSlice], Awaitable[Any]], at_least_s: float) -> None:
        self.time_slice = TimeSlice()
        self.at_least_s = at_least_s
        self.asked_at = self.made_at = time.monotonic()
        self.task = asyncio.ensure_future(self._make(make))

    async def _make[T](self, make: Callable[[TimeSlice], Awaitable[T]]) -> T:
        self.time_slice.resume()
        try:
            return await make(self.time_slice)
        finally:
            self.time_slice.pause()
            self.made_at = time.monotonic()

    def is_old(self, now: float, others: float) -> bool:
        """Whether it has rested for long enough, given the sum of the roots of the other results' costs."""
        root = math.sqrt(self.time_slice.took)
        return self.task.done() and now - self.made_at >= max(self.at_least_s, REST * root * (root + others))


class ResultCache:
    """The cached results. If a result depends on ACLs, its key must contain the viewer's identities."""

    def __init__(self) -> None:
        self._kept: dict[Hashable, _CachedResult] = {}

    def forget(self) -> None:
        """Read all again: an operator has changed something, and looks for it."""
        self._kept.clear()

    async def get[T](self, key: Hashable, make: Callable[[TimeSlice], Awaitable[T]], at_least_s: float = 0.0) -> T:
        """Return a result: the one that is kept or under way, or a new one.

        Args:
            key: names the result.
            make: computes it, in the steps that it is given.
            at_least_s: minimum time for which it is used.
        """
        now, answer = time.monotonic(), self._kept.get(key)
        in_use = (one for one in self._kept.values() if one is not answer and now - one.asked_at < IN_USE_S)
        others = sum(math.sqrt(one.time_slice.took) for one in in_use)
        if answer is None or answer.is_old(now, others):
            self._drop_unused(now)
            answer = self._kept[key] = _CachedResult(make, at_least_s)
        answer.asked_at = now
        result: T = await asyncio.shield(answer.task)
        return result

    def _drop_unused(self, now: float) -> None:
        for key, one in list(self._kept.items()):
            if now - one.asked_at >= IN_USE_S and one.is_old(now, 0):
                del self._kept[key]
        if len(self._kept) >= RESULTS_MAX:
            del self._kept[min(self._kept, key=lambda key: self._kept[key].asked_at)]
