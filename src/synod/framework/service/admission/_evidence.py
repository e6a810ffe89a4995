"""What speaks against a route: it blocks the event loop, or its responses reach nobody."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from typing import Final

BLOCKED_S: Final = 0.3
"""How long requests may keep the loop from its timer, or from new connections. At five times the capacity, the next
iteration would take five times as long, and the one after that would outlast the instance's session."""

QUICK_S: Final = 0.005
"""A request that takes less time is more likely a victim of an overload than its cause."""

WASTED_MIN: Final = 16
"""So many responses in a row must reach nobody. A search box that cancels half of its requests rarely gets there."""

GROWTH_S: Final = 0.25
"""A difference between two response times that is more than jitter."""


class Blocking:
    """The steps of requests since the loop has last caught up."""

    def __init__(self) -> None:
        self._counted_s = 0.0
        self._by_route: defaultdict[str, float] = defaultdict(float)

    def add(self, route: str, seconds: float) -> None:
        """Count a step against its route."""
        counted_s = min(seconds, BLOCKED_S / 4)  # a single blocking call is no overload
        self._counted_s += counted_s
        self._by_route[route] += counted_s

    def take_culprits(self) -> list[str]:
        """Return the routes that have a large share, once the loop has been blocked for too long."""
        if self._counted_s <= BLOCKED_S:
            return []
        large_s = max(self._by_route.values()) / 2
        culprits = [route for route, total_s in self._by_route.items() if total_s >= large_s]
        self.clear()
        return culprits

    def clear(self) -> None:
        """Forget the steps."""
        self._counted_s = 0.0
        self._by_route.clear()


class Shares:
    """How the routes share the loop's time while starts are paced. This clears a route that was only suspected."""

    def __init__(self) -> None:
        self._elapsed_s = 0.0
        self._by_route: defaultdict[str, float] = defaultdict(float)

    def add(self, route: str, seconds: float) -> None:
        """Count a step."""
        self._by_route[route] += seconds

    def take_cleared(self, elapsed_s: float) -> list[str]:
        """Let time pass. Once a second, return the routes with a small share, if the steps explain most of that second."""
        self._elapsed_s += elapsed_s
        if self._elapsed_s < 1:
            return []
        cleared = []
        if sum(self._by_route.values()) > self._elapsed_s / 2:
            small_s = max(self._by_route.values()) / 10
            cleared = [route for route, total_s in self._by_route.items() if total_s < small_s]
        self._elapsed_s = 0.0
        self._by_route.clear()
        return cleared


@dataclass(slots=True)
class Served:
    """How long a route's requests took whose callers were served."""

    shortest_s: float = math.inf
    recent_s: float = 0.0

    def add(self, ran_s: float) -> None:
        """Count a request that has run for so long."""
        self.shortest_s = min(self.shortest_s, ran_s)
        self.recent_s += (ran_s - self.recent_s) / 8


@dataclass(slots=True)
class Waste:
    """A route's latest requests, whose responses have all reached nobody."""

    count: int = 0
    total_s: float = 0.0
    latest_s: float = 0.0
    first_s: float = 0.0
    longest_s: float = 0.0
    rises: int = 0
    """How many of them took about as long as any before, or longer."""

    def add(self, ran_s: float) -> None:
        """Count a request that has run for so long."""
        self.count += 1
        self.total_s += ran_s
        self.latest_s = ran_s
        self.first_s = self.first_s or ran_s
        self.rises += ran_s > self.longest_s - GROWTH_S
        self.longest_s = max(self.longest_s, ran_s)

    def is_conclusive(self, *, does_backlog_stand: bool) -> bool:
        """Whether the route is failing. One loss is enough while new connections wait for long."""
        is_costly = self.total_s > min(BLOCKED_S, self.count * QUICK_S)
        return is_costly and (does_backlog_stand or self.count >= WASTED_MIN)

    def suggests_queue(self, served: Served) -> bool:
        """Whether the requests have taken ever longer. Long polls that their callers end have not.

        Django cancels a request at its caller's timeout, so there only the earlier, served requests show the growth.
        """
        has_grown_to_timeout = 2 * served.shortest_s < 0.7 * self.latest_s < served.recent_s < self.latest_s
        return has_grown_to_timeout or (self.latest_s > self.first_s + GROWTH_S and self.rises > self.count / 2)
