"""A timer for the waits after a start, during which peers must have a chance to respond."""

from typing import Final

from synod.base import MILLISECOND, Micros

TICK_INTERVAL: Final = 100 * MILLISECOND
"""How often a waiting replica checks the time. A longer gap counts as at most two intervals, because the process was
paused and could not hear its peers. Otherwise, on a slow machine, the wait would end before a peer could respond."""


class Countdown:
    """A timer that starts at its first tick, when the peers are dialed, and excludes pauses of the process."""

    __slots__ = ("_checked_at", "left")

    def __init__(self, left: Micros) -> None:
        self.left = left
        self._checked_at: Micros = -1

    def tick(self, now: Micros) -> None:
        """Let time pass."""
        if self._checked_at >= 0:
            self.left -= min(now - self._checked_at, 2 * TICK_INTERVAL)
        self._checked_at = now

    def next_deadline(self) -> Micros | None:
        """When the next tick is due; None after the timer has expired."""
        return self._checked_at + min(TICK_INTERVAL, self.left) if self.left > 0 else None
