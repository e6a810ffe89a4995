"""Starts the waiting requests of routes that overload the event loop, whenever the loop has nothing else to do.

No cost and no capacity is estimated, because a wrong estimate would leave the loop idle while callers wait.

    at a tick                                      the waiting requests
    ---------------------------------------------  -------------------------------------------------------------
    the loop is idle                               a batch starts, which keeps doubling until nobody waits
    the loop is behind                             wait. The batch shrinks if the loop is far behind
    ... and stays behind, but not for their steps  start as if it were idle, because their waiting does not help
    connections wait, for up to a second           wait, because uvloop accepts one connection in each iteration
"""

from typing import Final

from ._loop_watch import Tick

PACED_TICK_S: Final = 0.002
"""The period of the tick while starts are paced. The loop may be idle for so long, and its timers count in milliseconds."""

BEHIND_S: Final = 0.015
"""The loop is behind if a tick is late by as much. Each thread that computes adds 5 ms, Python's switch interval."""

DOUBLING_S_MIN: Final = 0.04
DOUBLING_S_MAX: Final = 0.4
"""The idle time in which a batch doubles. The first empties any queue in half a second. Requests that wait before they
compute get twice that wait, so that their work shows first. More than the second would keep the loop idle for seconds."""

BATCH_S: Final = 0.4
"""A batch that keeps the loop busy for longer was too large. With less, single costly requests would shrink the batch."""

BATCHES_S: Final = 0.6
"""The same for several ticks in a row. While requests wait for their first read, the loop is idle, and more batches start."""

PAUSE_TICKS_MAX: Final = 3
"""Work that a request has left to another task has ended after so many ticks."""

ACCEPTING_S_MAX: Final = 1.0
"""A full backlog is accepted in less time. After that, connections keep coming, and must not starve the requests."""


class Pace:
    """The batches of one lane. `starts` is how many more requests may start before the next tick."""

    def __init__(self) -> None:
        self.starts = 0.0
        self._batch = 1.0
        self._steps_s = 0.0  # since the last tick
        self._wait_s = 0.0  # what has preceded the latest `BATCH_S` of steps, on average
        self._behind_s = 0.0  # since the last batch
        self._accepting_s = 0.0
        self._unexplained_ticks = 0  # in a row

    def note_start(self) -> None:
        """Count a request toward the batch."""
        self.starts -= 1

    def note_step(self, step_s: float, *, waited_s: float) -> None:
        """Note that one of the lane's requests has blocked the loop, after it had waited for something else."""
        self._steps_s += step_s
        self._wait_s += (waited_s - self._wait_s) * min(1, step_s / BATCH_S)

    def tick(self, tick: Tick) -> None:
        """Decide on the next period."""
        is_behind = tick.late_s >= BEHIND_S
        self._unexplained_ticks = self._unexplained_ticks + 1 if is_behind and self._steps_s < tick.late_s / 2 else 0
        self.starts, self._steps_s = self.starts % 1, 0.0  # fractions of a start add up
        if is_behind and self._unexplained_ticks <= PAUSE_TICKS_MAX:
            self._shrink(BATCH_S / tick.late_s)
            self._behind_s += min(tick.late_s, BATCH_S)
            return
        if self._behind_s:
            self._shrink(BATCHES_S / self._behind_s)
            self._behind_s = 0.0
        self._accepting_s = self._accepting_s + tick.elapsed_s if tick.has_backlog else 0.0
        if not tick.has_backlog or self._accepting_s > ACCEPTING_S_MAX:
            self.starts += self._batch
            doubling_s = min(max(2 * self._wait_s, DOUBLING_S_MIN), DOUBLING_S_MAX)
            self._batch *= 2 ** min(1, tick.elapsed_s / doubling_s)

    def _shrink(self, factor: float) -> None:
        self._batch = max(self._batch * min(1, factor), PACED_TICK_S / DOUBLING_S_MIN)
