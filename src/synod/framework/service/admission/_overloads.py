"""Notices the routes that are overloaded, for the log and for the instance's entry in the cell.

A request *suffers* if it has waited for over a second, or if its caller has given up because of the load.
"""

import logging
from collections import deque
from typing import Final

from synod.formats.services import OVERLOADS_MAX, REMEDIES, Bottleneck, RouteOverload, limits_for

_log = logging.getLogger("synod.service")

SUFFERERS_MIN: Final = 10
WINDOW_S: Final = 10.0
"""A route is overloaded once so many of its requests have suffered within this time. Fewer may be one slow page."""

KEPT_S: Final = 60.0
"""How long an overload is reported after its end: four of Prometheus's usual intervals."""


class Overloads:
    """The overloaded routes of one service in this instance."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._sufferers: dict[RouteOverload, deque[float]] = {}
        self._seen_at: dict[RouteOverload, float] = {}

    def note(self, route: str, bottleneck: Bottleneck, now: float) -> None:
        """Count a request that has suffered."""
        overload = RouteOverload(route, bottleneck)
        times = self._sufferers.setdefault(overload, deque(maxlen=SUFFERERS_MIN))
        times.append(now)
        if len(times) < SUFFERERS_MIN or now - times[0] > WINDOW_S:
            return
        if overload not in self._seen_at or now - self._seen_at[overload] > KEPT_S:
            remedy = REMEDIES[bottleneck].format(limits_for([route]))
            _log.warning("%s: the route %s is overloaded. %s", self._service, route, remedy)
        self._seen_at[overload] = now

    def current(self, now: float) -> tuple[RouteOverload, ...]:
        """Return the routes that have become overloaded first. The result stays the same while an overload lasts."""
        self._seen_at = {overload: at for overload, at in self._seen_at.items() if now - at <= KEPT_S}
        return tuple(self._seen_at)[:OVERLOADS_MAX]
