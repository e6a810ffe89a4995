"""Lets the writes of one caller to one key take turns, so that a hot key has at most one write at the workers for each caller.

The wait for a turn is a part of the wait for the key, which `lock_timeout` limits. But while the write whose turn it is still waits
for a worker, no handler holds the key. That time does not count, or a backlog would fail every further write to the same key.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from synod.framework.distributed_system.workers.common import TICK_S, Patience, Slots


class KeyLine:
    """The writes of one system to one key."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._turn = Slots(1)
        self._turn_began = 0.0
        self._busy_s = 0.0  # the total time that the writes have spent at workers, without the current period
        self._busy_since: float | None = None

    def busy_s(self) -> float:
        """Return the time of a clock that runs only while a write to the key is at a worker."""
        return self._busy_s + (0.0 if self._busy_since is None else self._loop.time() - self._busy_since)

    @contextlib.contextmanager
    def at_worker(self) -> Iterator[None]:
        """Let that clock run."""
        self._busy_since = self._loop.time()
        try:
            yield
        finally:
            self._busy_s, self._busy_since = self.busy_s(), None

    async def take_turn(self, patience: Patience, busy_s_max: float) -> bool:
        """Wait for the earlier writes. Return False if they have spent more than `busy_s_max` at workers meanwhile."""
        if not self._turn.take_if_free():
            try:
                await self._wait(patience, self.busy_s() + busy_s_max)
            except TimeoutError:
                return False
        self._turn_began = self._loop.time()
        return True

    async def _wait(self, patience: Patience, until_busy_s: float) -> None:
        timer: asyncio.TimerHandle | None = None

        def check_clock() -> None:
            nonlocal timer
            left_s = until_busy_s - self.busy_s()
            if left_s < 0.001:  # the precision of the event loop's timers
                limit.reschedule(0)
            else:
                is_paused = self._busy_since is None
                timer = self._loop.call_later(max(left_s, TICK_S) if is_paused else left_s, check_clock)

        async with asyncio.timeout(None) as limit:
            check_clock()
            try:
                await self._turn.take(patience)
            finally:
                if timer is not None:
                    timer.cancel()

    def end_turn(self) -> None:
        """Let the next write proceed."""
        self._turn.durations_s.append(self._loop.time() - self._turn_began)
        self._turn.give_back()
