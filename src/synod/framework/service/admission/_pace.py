"""Limits the starts of requests that keep the event loop busy, so that the loop still notices callers come and go.

The cost of a request is unknown, and may come after an `await` or in a thread. So the limit follows the delay of a
timer, the *tick*, as TCP's window follows losses.

    at a tick                                    the limit              until the next tick
    -------------------------------------------  ---------------------  ------------------------------------------
    the loop is on time                          grows slowly           requests start
    the loop is late                             is halved, once        none starts, so that the loop catches up
    connections wait to be accepted              stays                  none starts: uvloop accepts only one
                                                                        connection in each iteration
    the loop has not caught up without starts    is doubled             requests start: they are not the cause
"""

from __future__ import annotations

from typing import Final

TICK_S: Final = 0.05
"""The period of the tick. The loop is *late* if a tick is late by as much."""

PAUSED_TICK_S: Final = 0.002
"""The period during a pause, which is time in which the loop may be idle."""

PAUSE_S_MAX: Final = 1.0
PAUSE_TICKS_MIN: Final = 4
"""A pause is given up after this time and this many ticks. The requests that were running have ended by then."""


class Pace:
    """The limit of one lane.

    Attributes:
        limit: the most requests that have started since the last tick and are still running. Older ones do not count,
            because they may be waiting for something other than the loop.
        is_paused: whether no request starts until the next tick.
    """

    def __init__(self, limit: float, now: float) -> None:
        self.limit = max(1.0, limit)
        self.is_paused = True
        self._behind_since = now
        self._ticks_behind = 0

    def tick(self, now: float, *, is_late: bool, has_backlog: bool, demand: int) -> None:
        """Decide on the next period. `demand` counts the requests that wait, and those that count toward the limit."""
        if not (is_late or has_backlog):
            self._ticks_behind = 0
        else:
            if not self._ticks_behind:
                self._behind_since = now
            self._ticks_behind += 1
        is_pause_useless = self._ticks_behind > PAUSE_TICKS_MIN and now - self._behind_since > PAUSE_S_MAX
        if not self.is_paused:  # only a period with starts says something about the limit
            if is_late and not is_pause_useless:
                self.limit = max(1.0, self.limit / 2)
            elif demand > self.limit:
                self.limit = self.limit * 2 if is_pause_useless else self.limit * 1.1 + 0.5
        self.is_paused = self._ticks_behind > 0 and not is_pause_useless
