"""Counts the HTTP requests of a service by route, for `_instance_reports`.

    request                                     counted
    ------------------------------------------  ---------------------------------------------------------------
    from a caller, also through `Transport`     here, with the status and the latency that the caller sees
    forwarded by another instance               there. Only its restarts are counted here
    forwarded by an edge site                   here, because the instances of a site do not report
    a stream                                    when its response starts
    a WebSocket, a health check, a function     not at all

The type of the exception behind a 5xx is noted where the request has run, also if another instance counts the request.

Every request pays for a `Meter`, so it makes as few calls as it can.
"""

import sys
from bisect import bisect_left
from collections import Counter
from collections.abc import Awaitable
from time import perf_counter

from synod.formats.services import (
    BOUNDS_S,
    BUCKETS,
    BUSY,
    CAUSES_MAX,
    CLIENT_ERROR,
    COUNTS,
    ERROR,
    KEY_CHARS_MAX,
    OK,
    OTHER,
    ROUTES_MAX,
    SECONDS,
)
from synod.framework.http.asgi import CAUSE_IN_SCOPE, LEFT, Message, Scope, Send, name_of_cause
from synod.framework.http.peers import MISDIRECTED
from synod.framework.service.admission import Admission
from synod.framework.service.routes import RouteNames


class Traffic:
    """What `Service` notes about requests.

    Attributes:
        begun: the number of requests without a key that have begun.
        ended: how many of them have ended.
        server: the local address of the latest external request, as its ASGI scope has it.
        routes: the counts of each route that has had a request, as `synod.formats.services` lays them out.
        admission: under `synod run`, unless it is turned off.
    """

    __slots__ = ("_causes", "admission", "begun", "ended", "routes", "server")

    def __init__(self) -> None:
        self.admission: Admission | None = None
        self.begun = 0
        self.ended = 0
        self.server: tuple[str, int | None] | None = None
        self.routes: dict[str, list[float]] = {}
        self._causes: dict[str, dict[str, float]] = {}  # by route, when each type was last seen; the latest is last

    def add_route(self, name: str) -> list[float]:
        """Return the counts for a route that has none of its own."""
        return self.routes.setdefault(name if len(self.routes) < ROUTES_MAX - 1 else OTHER, [0] * COUNTS)

    def dropped_writes(self) -> Counter[str]:
        """Return how many writes admission has dropped, by the names in `routes`."""
        counts: Counter[str] = Counter()
        if self.admission is not None:
            for route, count in self.admission.dropped_writes.totals.copy().items():
                counts[route if route in self.routes else OTHER] += count
        return counts

    def add_cause(self, route: str, cause: str) -> None:
        """Note the type of an exception that has led to a 5xx."""
        route = route if route in self.routes else OTHER
        others = [(name, at) for name, at in self._causes.get(route, {}).items() if name != cause]
        self._causes[route] = dict([*others, (cause, perf_counter())][-CAUSES_MAX:])

    def recent_causes(self, route: str, within_s: float) -> list[str]:
        """Return the types of a route's latest exceptions."""
        since = perf_counter() - within_s
        return sorted(name[:KEY_CHARS_MAX] for name, at in self._causes.get(route, {}).items() if at >= since)


class Meter:
    """Wraps the `send` of one request, and adds the start of its response to the counts of its route.

    Attributes:
        route: the name of the route.
        counts: those of the route.
        is_open: whether the request has yet to be counted.
        needs_end: whether the request has to call `end`, because it has not responded, or has responded with 5xx.
    """

    __slots__ = ("_began", "_cause", "_send", "_status", "_traffic", "counts", "is_open", "needs_end", "route")

    def __init__(self, traffic: Traffic, names: RouteNames, scope: Scope, send: Send, *, is_internal: bool) -> None:
        (match, by_group), path, mount = names[scope["method"]], scope["path"], scope.get("root_path", "")
        found = match(names.table.local_path(path, mount) if mount or names.table.root or "//" in path else path)
        route = OTHER if found is None else by_group[found.lastgroup]
        self.counts = traffic.routes.get(route) or traffic.add_route(route)
        self._traffic, self.route, self._status, self.needs_end = traffic, route, 0, True
        self._cause: list[str] = []
        scope[CAUSE_IN_SCOPE] = self._cause
        self._send = send
        self._began = perf_counter()
        self.is_open = not (is_internal and "synod.forwarded" in scope)

    def send(self, message: Message) -> Awaitable[None]:
        """Pass a message on."""
        if "status" in message:
            status = self._status = message["status"]
            self.needs_end = status >= 500
            if self.needs_end and (error := sys.exception()) is not None:  # an error handler sends this response
                self._cause[:] = [name_of_cause(error)]
            if self.is_open:
                self.count(status)
        return self._send(message)

    def end(self) -> None:
        """Note how a request has failed. Without a response, the server answers an exception with 500, or the caller has left."""
        error = sys.exception()
        status = self._status or (LEFT if error is None else 500)
        if self.is_open:
            self.count(status)
        if status >= 500 and self._cause:
            self._traffic.add_cause(self.route, self._cause[0])
        elif status >= 500 and error is not None:
            self._traffic.add_cause(self.route, name_of_cause(error))

    def count(self, status: int) -> None:
        """Count the request, unless `Transport` will send it to another instance."""
        self.is_open = False
        if status != MISDIRECTED:
            counts, seconds = self.counts, perf_counter() - self._began
            counts[OK if status < 400 else ERROR if status >= 500 else BUSY if status == 423 else CLIENT_ERROR] += 1
            counts[SECONDS] += seconds
            counts[BUCKETS + bisect_left(BOUNDS_S, seconds)] += 1
