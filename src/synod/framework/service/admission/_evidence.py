"""What speaks against a route: its responses reach nobody.

This is the only sign of a route that computes in another task, or after a wait of over 0.1 s. So such a route is held back only
after `WASTED_MIN` responses. Until then, a sudden overload can block the event loop. In a simulation with five times the capacity
of a route that computes for 40 ms, that stall lasts up to 7 s. After a longer wait, the route also serves well below its capacity.
"""

import math
from dataclasses import dataclass
from typing import Final

WASTED_MIN: Final = 16
"""So many responses in a row must reach nobody. A search box that cancels half of its requests rarely gets there."""

GROWTH_S: Final = 0.25
"""A difference between two response times that is more than jitter."""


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
    latest_s: float = 0.0
    first_s: float = 0.0
    longest_s: float = 0.0
    rises: int = 0
    """How many of them took about as long as any before, or longer."""

    def add(self, ran_s: float) -> None:
        """Count a request that has run for so long."""
        self.count += 1
        self.latest_s = ran_s
        self.first_s = self.first_s or ran_s
        self.rises += ran_s > self.longest_s - GROWTH_S
        self.longest_s = max(self.longest_s, ran_s)

    def suggests_queue(self, served: Served) -> bool:
        """Whether the requests have taken ever longer. Long polls that their callers end have not.

        Django cancels a request at its caller's timeout, so there only the earlier, served requests show the growth.
        """
        has_grown_to_timeout = 2 * served.shortest_s < 0.7 * self.latest_s < served.recent_s < self.latest_s
        return has_grown_to_timeout or (self.latest_s > self.first_s + GROWTH_S and self.rises > self.count / 2)
