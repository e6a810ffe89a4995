"""Time limits for runs, with one shared timer for all runs that have the same limit.

One event loop timer for each run would be the largest cost of a small write, and almost none of them would ever fire.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context

type Late = Callable[[], object]
"""Called when a run has taken too long. It also identifies the run."""


class Deadlines:
    """The active runs that have one time limit. They expire in the order in which they started, so one timer is enough.

    Args:
        seconds: maximum time of a run.
    """

    __slots__ = ("_due", "_is_set", "_seconds", "discard", "loop")

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.loop = asyncio.get_running_loop()
        self._due: dict[Late, float] = {}
        self._is_set = False
        self.discard: Callable[[Late, None], object] = self._due.pop
        """`discard(late, None)` forgets a function, if it is still there."""

    def add(self, late: Late) -> None:
        """Call a function when the time is over, unless it is removed before."""
        self._due[late] = due = self.loop.time() + self._seconds
        if not self._is_set:
            self._look_at(due)

    def _look_at(self, when: float) -> None:
        self._is_set = True
        self.loop.call_at(when, self._look, when, context=Context())  # it outlasts the request that starts it

    def _look(self, when: float) -> None:
        now = max(when, self.loop.time())  # a timer may fire a little early
        self._is_set = False
        while self._due:
            late, due = next(iter(self._due.items()))
            if due > now:
                self._look_at(due)
                return
            del self._due[late]
            self.loop.call_soon(late)
