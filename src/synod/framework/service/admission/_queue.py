"""The order in which waiting requests start.

In order of arrival, an overloaded instance starts each request just before its caller gives up, so nobody is served.
Newest first cures that, but starves callers who would have waited. This queue combines the two.

Each request has a *turn*: its place in the order of arrival. A request that still waits at its turn gets that turn, so
it never starts later than if every request ran in order. The turn of a request that has left the queue is *free*.

    the turn is                                             it goes to
    ------------------------------------------------------  -----------------------------------------------
    that of a waiting request                               that request
    free                                                    the oldest request
    free, and the oldest requests have started too late     the newest request, of each route in rotation
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, Generic, TypeVar

PASSES: Final = 50
"""How many free turns go to the newest requests for each start that came too late. Trying the oldest request again
then wastes 2% of the capacity."""

T = TypeVar("T")


class Queue(Generic[T]):
    """The requests that wait for the same thing.

    Attributes:
        waiting: the turn and the route of each request, oldest first. Only the queue changes it.
    """

    def __init__(self) -> None:
        self.waiting: OrderedDict[T, tuple[int, str]] = OrderedDict()
        self._by_route: OrderedDict[str, OrderedDict[T, None]] = OrderedDict()
        self._arrivals = 0
        self._turn = 0
        self._passes = 0

    def add(self, request: T, route: str) -> None:
        """Give a request the last turn."""
        if not self.waiting:
            self._turn, self._passes = self._arrivals, 0
        self.waiting[request] = self._arrivals, route
        self._by_route.setdefault(route, OrderedDict())[request] = None
        self._arrivals += 1

    def remove(self, request: T) -> None:
        """Take a request out, which frees its turn."""
        _, route = self.waiting.pop(request)
        del self._by_route[route][request]
        if not self._by_route[route]:
            del self._by_route[route]

    def take(self) -> tuple[T, bool]:
        """Remove the request that starts next. Return it, and whether it starts in order of arrival."""
        request, (own_turn, _) = next(iter(self.waiting.items()))
        is_in_order = own_turn <= self._turn or not self._passes
        if is_in_order:
            self._turn = own_turn + 1
        else:
            self._turn += 1
            self._passes -= 1
            route = next(iter(self._by_route))
            self._by_route.move_to_end(route)
            request = next(reversed(self._by_route[route]))
        self.remove(request)
        return request, is_in_order

    def note_late_start(self) -> None:
        """Note that a request has started in order of arrival, and that its caller has not waited for the response."""
        self._passes += PASSES
