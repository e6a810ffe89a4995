"""Lets one caller's writes to one key take turns, in the caller's own process.

Only one write can hold a key's lock. If a caller sent 100 writes to a hot key at once, 99 would wait at the workers, and occupy
their connections and slots. So the writes wait in a `KeyLine` instead, and only the write whose *turn* it is goes to a worker.

The wait for a turn is a wait for the key, so `lock_timeout` limits it. But not all of that time counts. While the write whose turn
it is still waits for a free worker, no handler holds the key. If that time counted, a backlog of other work would fail every
further write to the key. So a line has a *busy clock*, which runs only while one of its writes is at a worker:

    the write whose turn it is   waits for a worker   is at a worker   ends
    the busy clock               stands still         runs             stands still

A waiting write gives up when the busy clock has advanced by its `lock_timeout`.
"""

import asyncio
import contextlib
import weakref
from collections.abc import Iterator
from typing import Final

from synod.framework.distributed_system.workers.common import TICK_S, Patience, Slots

_TIMER_PRECISION_S: Final = 0.001


class KeyLine:
    """The writes of one system to one key. Each calls `take_turn`, uses `at_worker` for each attempt, and calls `end_turn`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._turn = Slots(1)
        self._turn_began = 0.0
        self._earlier_busy_s = 0.0  # the busy clock when it last stopped
        self._busy_since: float | None = None  # the loop's time when the busy clock started; None while it stands still

    def busy_s(self) -> float:
        """Return the time of the busy clock."""
        if self._busy_since is None:
            return self._earlier_busy_s
        return self._earlier_busy_s + (self._loop.time() - self._busy_since)

    @contextlib.contextmanager
    def at_worker(self) -> Iterator[None]:
        """Let the busy clock run during the block."""
        self._busy_since = self._loop.time()
        try:
            yield
        finally:
            self._earlier_busy_s = self.busy_s()
            self._busy_since = None

    async def take_turn(self, patience: Patience, busy_s_max: float) -> bool:
        """Wait for the earlier writes. Return False if the busy clock advances by `busy_s_max` first.

        Args:
            patience: of the caller. Under overload, the line prefers the writes that can still finish in time.
            busy_s_max: what is left of the write's `lock_timeout`.
        """
        if not self._turn.take_if_free():
            try:
                await self._wait_for_turn(patience, until_busy_s=self.busy_s() + busy_s_max)
            except TimeoutError:
                return False
        self._turn_began = self._loop.time()
        return True

    def end_turn(self) -> None:
        """Let the next write proceed. The line uses the duration of turns to judge which writes can still finish in time."""
        self._turn.durations_s.append(self._loop.time() - self._turn_began)
        self._turn.give_back()

    async def _wait_for_turn(self, patience: Patience, *, until_busy_s: float) -> None:
        """Take the turn, or raise `TimeoutError` when the busy clock reaches a time.

        The event loop has no timer for a clock that can stop. So a timer fires at the earliest moment at which the time can be
        up, and is set again if the clock has stood still meanwhile.
        """
        timer: asyncio.TimerHandle | None = None

        def expire_or_check_later() -> None:
            nonlocal timer
            left_s = until_busy_s - self.busy_s()
            if left_s < _TIMER_PRECISION_S:
                timeout.reschedule(0)  # a time in the past, so it expires now
            elif self._busy_since is None:  # a tiny remainder would make the timer fire constantly
                timer = self._loop.call_later(max(left_s, TICK_S), expire_or_check_later)
            else:
                timer = self._loop.call_later(left_s, expire_or_check_later)

        async with asyncio.timeout(None) as timeout:
            expire_or_check_later()
            try:
                await self._turn.take(patience)
            finally:
                if timer is not None:
                    timer.cancel()


class KeyLines:
    """The lines of one system. A line exists only while a write uses it."""

    def __init__(self) -> None:
        self._by_key: weakref.WeakValueDictionary[bytes, KeyLine] = weakref.WeakValueDictionary()

    def line_of(self, key: bytes) -> KeyLine:
        """Return the line of a key."""
        return self._by_key.setdefault(key, KeyLine())
