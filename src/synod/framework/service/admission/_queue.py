"""The order in which waiting requests start.

In order of arrival, an overloaded instance starts each request just before its caller gives up, so nobody is served.
Newest first cures that, but starves callers who would have waited. This queue combines the two.

Each request has a *turn*: its place in the order of arrival. A request that still waits at its turn gets that turn, so
it never starts later than if every request ran in order. The turn of a request that has left the queue is *free*.
So is that of a request which the application has cut short, because its caller left just after the start.

    the turn is                                             it goes to
    ------------------------------------------------------  -----------------------------------------------
    that of a waiting request                               that request
    free                                                    the oldest request
    free, and the oldest caller has recently given up       the newest request, of each route in rotation

Routes whose work is in threads, as in Flask and Django, get equal numbers of free turns, whatever their cost.
"""

from collections import OrderedDict
from typing import Final

PASSES: Final = 50
"""How many free turns go to the newest requests after the oldest caller has given up. A caller that stays the oldest
for longer has outwaited the others, and is served."""


class Queue[T]:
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

    @property
    def is_losing(self) -> bool:
        """Whether the oldest caller has recently given up."""
        return self._passes > 0

    @property
    def oldest_route(self) -> str:
        """The route of the request that has waited longest."""
        return next(iter(self.waiting.values()))[1]

    def add(self, request: T, route: str) -> None:
        """Give a request the last turn."""
        if not self.waiting:
            self._turn, self._passes = self._arrivals, 0
        self.waiting[request] = self._arrivals, route
        self._by_route.setdefault(route, OrderedDict())[request] = None
        self._arrivals += 1

    def withdraw(self, request: T) -> None:
        """Remove a request that will not run, which frees its turn."""
        if request is next(iter(self.waiting)):
            self._passes = PASSES
        self._remove(request)

    def give_turn_back(self) -> None:
        """Free the turn of a request that was cut short. Such requests end so quickly that no caller gives up in the queue."""
        self._turn -= 1
        self._passes = PASSES

    def take(self) -> T:
        """Remove and return the request that starts next."""
        request, (own_turn, _) = next(iter(self.waiting.items()))
        if own_turn > self._turn and self._passes:
            self._passes -= 1
            route = next(iter(self._by_route))
            self._by_route.move_to_end(route)
            request = next(reversed(self._by_route[route]))
        self._turn += 1
        self._remove(request)
        return request

    def _remove(self, request: T) -> None:
        _, route = self.waiting.pop(request)
        del self._by_route[route][request]
        if not self._by_route[route]:
            del self._by_route[route]
