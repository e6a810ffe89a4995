"""Watches the event loop: how long it has been busy, and which routes keep it busy. It decides nothing.

A timer, the *tick*, is on time only if the loop has had nothing else to do. Once a tick is late, the *steps* of requests
are timed too: the stretches of their code between two waits.
"""

import math
from collections import defaultdict
from typing import Final, NamedTuple

TICK_S: Final = 0.05
"""The usual period of the tick. It costs almost nothing, and is short beside any caller's timeout."""

ON_TIME_S: Final = 0.005
"""An idle loop runs a timer within this time, which is also Python's interval for switching threads."""

STEP_S_MAX: Final = 0.2
"""No step counts for more, because one blocking call is no overload."""

PROMPT_S: Final = 0.1
"""A step is *prompt* if its request has waited less before it. Other steps come in waves even below the capacity, after any stall."""

CULPRIT_SHARE: Final = 0.25
"""A route with less than this share of the costliest route's time is a victim of the overload."""


class Tick(NamedTuple):
    """What has happened since the tick before.

    Attributes:
        elapsed_s: the time between the two.
        late_s: how late the timer was.
        has_backlog: whether connections wait to be accepted.
    """

    elapsed_s: float
    late_s: float
    has_backlog: bool


class LoopWatch:
    """What is known about one event loop. Only the watch writes its fields.

    Attributes:
        tick_due: infinite while the watch rests.
        behind_from: from when on steps should be timed.
        blocked_s: the time of the prompt steps since the last tick.
        clock_s: the time without the delays of the ticks. It measures what a request would also wait for in an idle loop.
    """

    def __init__(self) -> None:
        self.tick_due = self.behind_from = math.inf
        self.blocked_s = self.clock_s = 0.0
        self._steps_s: defaultdict[str, float] = defaultdict(float)  # by route, since the loop was last idle
        self._prompt_s: defaultdict[str, float] = defaultdict(float)  # the prompt ones among those steps
        self._ticked_at = self._idle_at = -math.inf

    def wake(self, now: float) -> None:
        """End a rest."""
        self._ticked_at = self._idle_at = now
        self.plan_tick(TICK_S)

    def tick(self, now: float, *, has_backlog: bool) -> Tick:
        """Note that the timer has fired. Call `plan_tick` next."""
        tick = Tick(now - self._ticked_at, now - self.tick_due, has_backlog)
        self._ticked_at, self.blocked_s = now, 0.0
        self.clock_s += min(tick.elapsed_s, TICK_S)
        if tick.late_s < ON_TIME_S and not has_backlog:
            self._idle_at = now
            self._steps_s.clear()
            self._prompt_s.clear()
        return tick

    def plan_tick(self, period_s: float) -> None:
        """Set the timer. With a period below the usual one, all steps are timed. With an infinite one, the watch rests."""
        self.tick_due = self._ticked_at + period_s
        is_behind = period_s < TICK_S or self._idle_at < self._ticked_at
        self.behind_from = self._ticked_at if is_behind else self.tick_due + TICK_S

    def note_step(self, route: str, seconds: float, *, waited_s: float) -> None:
        """Count a step against its route. Its request had waited for so long before."""
        self._steps_s[route] += min(seconds, STEP_S_MAX)
        if waited_s < PROMPT_S:
            self._prompt_s[route] += min(seconds, STEP_S_MAX)
            self.blocked_s += min(seconds, STEP_S_MAX)

    def busy_s(self, now: float) -> float:
        """Return how long ago the loop was last seen idle."""
        return now - self._idle_at if self.tick_due < math.inf else 0.0

    @property
    def explained_s(self) -> float:
        """The part of `busy_s` that steps have taken."""
        return sum(self._steps_s.values())

    def is_prompt(self, route: str) -> bool:
        """Return whether most of a route's time is in prompt steps."""
        return self._prompt_s[route] > self._steps_s[route] / 2

    def is_culprit(self, route: str) -> bool:
        """Return whether a route has a large part of `explained_s`."""
        return self._steps_s[route] > CULPRIT_SHARE * max(self._steps_s.values())
