"""Spaces the starts of requests that keep the event loop busy, so that the loop still notices callers come and go.

The cost of a request is unknown, and may come long after its start, or in a thread. But the mean cost can be measured: the
time in which the process was busy, over the number of requests. A token bucket starts requests a little faster
than that, so the loop is hardly ever idle while requests wait.

A timer, the *tick*, shows when that was too fast.

    at a tick                       the starts
    ------------------------------  ------------------------------------------------------------------------------
    the loop is behind              pause, so that it catches up
    ... and stays behind            resume at every other tick: something else keeps the loop busy
    connections wait                pause, because uvloop accepts only one connection in each iteration
    ... and keep coming             resume, and get as much time as the accepting
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple

PACED_TICK_S: Final = 0.005
PAUSED_TICK_S: Final = 0.001
"""The period of the tick while starts are paced, and during a pause, which may leave the loop idle for so long."""

BEHIND_S: Final = 0.015
"""A tick that is late by as much begins a pause. Each thread that computes adds 5 ms, Python's switch interval."""

PAUSE_S_MAX: Final = 1.0
PAUSE_TICKS_MIN: Final = 4
"""A pause is given up after this time and this many ticks. The requests that were running have ended by then."""

GAIN: Final = 1.2
"""How much faster than the measured capacity requests start."""

MEMORY_S: Final = 2.0
"""The time constant of that measurement."""

SETTLE_S: Final = 0.25
"""A start counts in the measurement only after so long, because its cost may come after a query."""

BATCH_S: Final = 0.05
"""The most work that starts between two ticks."""

BUCKET_S: Final = 0.5
"""The most work for which tokens are saved. After one costly request, the cheap ones behind it catch up with these."""


class Tick(NamedTuple):
    """What has happened since the tick before.

    Attributes:
        elapsed_s: the time between the two.
        late_s: how late the timer was.
        cpu_s: the CPU time of all threads of the process.
        has_backlog: whether connections wait to be accepted.
    """

    elapsed_s: float
    late_s: float
    cpu_s: float
    has_backlog: bool


class Pace:
    """The token bucket of one lane. Its tokens are seconds of work."""

    def __init__(self) -> None:
        self._busy_s = BATCH_S
        self._started = self._finished = 0.0
        self._age_s = 0.0
        self._unsettled: deque[float] = deque()  # the age of this pace at each start
        self._bucket_s = self._batch_s = 0.0
        self._behind_s = self._accepting_s = 0.0
        self._ticks_behind = 0

    @property
    def period_s(self) -> float:
        """The time until the next tick."""
        return PAUSED_TICK_S if self._ticks_behind or self._accepting_s else PACED_TICK_S

    @property
    def has_token(self) -> bool:
        """Whether a request may start."""
        return self._batch_s > 0

    def could_start(self, count: int) -> bool:
        """Return whether so many requests at once would need no pacing."""
        return count * self._cost_s <= min(self._bucket_s, 2 * BATCH_S)

    @property
    def _cost_s(self) -> float:
        """Requests from before the pace only finish, and those that wait for long only start. So the larger number counts."""
        return min(self._busy_s / (max(self._started, self._finished) + 1) / GAIN, BUCKET_S)

    def note_start(self) -> None:
        """Take a request's tokens."""
        self._bucket_s -= self._cost_s
        self._batch_s -= self._cost_s
        self._unsettled.append(self._age_s)

    def note_earlier_starts(self, count: int) -> None:
        """Count requests that have started in this period, before their route was paced."""
        self._started += count

    def note_finish(self) -> None:
        """Count a request that has run."""
        self._finished += 1

    def tick(self, tick: Tick) -> None:
        """Decide on the next period."""
        self._measure(tick)
        self._bucket_s += tick.elapsed_s
        if tick.late_s >= BEHIND_S:
            self._catch_up(tick)
            return
        self._ticks_behind, self._behind_s = 0, 0.0
        self._bucket_s = min(self._bucket_s, BUCKET_S)
        if not tick.has_backlog:
            self._accepting_s, self._batch_s = 0.0, min(self._bucket_s, BATCH_S)
            return
        self._accepting_s += tick.elapsed_s
        self._batch_s = min(self._batch_s, 0.0)
        if self._accepting_s > PAUSE_S_MAX:
            self._batch_s = min(self._bucket_s, self._batch_s + tick.elapsed_s)

    def _measure(self, tick: Tick) -> None:
        decay = math.exp(-tick.elapsed_s / MEMORY_S)
        busy_s = min(max(tick.late_s, tick.cpu_s), tick.elapsed_s)  # a blocking call uses no CPU
        self._busy_s = (self._busy_s + busy_s) * decay
        self._age_s += tick.elapsed_s
        while self._unsettled and self._age_s - self._unsettled[0] > SETTLE_S:
            self._unsettled.popleft()
            self._started += 1
        self._started *= decay
        self._finished *= decay

    def _catch_up(self, tick: Tick) -> None:
        if self._ticks_behind:
            self._behind_s += tick.elapsed_s
        self._ticks_behind += 1
        is_pause_useless = self._ticks_behind > PAUSE_TICKS_MIN and self._behind_s > PAUSE_S_MAX
        if is_pause_useless and self._ticks_behind % 2:
            self._batch_s = min(self._bucket_s, 3 * tick.elapsed_s)
        else:
            self._batch_s = min(self._batch_s, 0.0)
