"""Counts the HTTP requests of a service by route, for `_instance_reports`.

    request                                     counted
    ------------------------------------------  ---------------------------------------------------------------
    from a caller, also through `Transport`     here, with the status and the latency that the caller sees
    forwarded by another instance               there. Only its restarts are counted here
    forwarded by an edge site                   here, because the instances of a site do not report
    a stream                                    when its response starts
    a WebSocket, a health check, a function     not at all

Every request pays for a `Meter`, so it makes as few calls as it can.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Awaitable
from time import perf_counter

from synod.formats.services import BOUNDS_S, BUCKETS, BUSY, CLIENT_ERROR, COUNTS, ERROR, OK, OTHER, ROUTES_MAX, SECONDS
from synod.framework.service.asgi import LEFT, Message, Scope, Send
from synod.framework.service.peers import MISDIRECTED
from synod.framework.service.routes import RouteNames


class Traffic:
    """What `Service` notes about requests.

    Attributes:
        begun: the number of requests without a key that have begun.
        ended: how many of them have ended.
        server: the local address of the latest external request, as its ASGI scope has it.
        routes: the counts of each route that has had a request, as `synod.formats.services` lays them out.
    """

    __slots__ = ("begun", "ended", "routes", "server")

    def __init__(self) -> None:
        self.begun = 0
        self.ended = 0
        self.server: tuple[str, int | None] | None = None
        self.routes: dict[str, list[float]] = {}

    def add_route(self, name: str) -> list[float]:
        """Return the counts for a route that has none of its own."""
        return self.routes.setdefault(name if len(self.routes) < ROUTES_MAX - 1 else OTHER, [0] * COUNTS)


class Meter:
    """Wraps the `send` of one request, and adds the start of its response to the counts of its route.

    Attributes:
        counts: those of the route.
        is_open: whether the request has yet to be counted.
    """

    __slots__ = ("_began", "_send", "counts", "is_open")

    def __init__(self, traffic: Traffic, names: RouteNames, scope: Scope, send: Send, *, is_internal: bool) -> None:
        (match, by_group), path, mount = names[scope["method"]], scope["path"], scope.get("root_path", "")
        found = match(names.table.local_path(path, mount) if mount or names.table.root or "//" in path else path)
        route = OTHER if found is None else by_group[found.lastgroup]
        self.counts = traffic.routes.get(route) or traffic.add_route(route)
        self._send = send
        self._began = perf_counter()
        self.is_open = not (is_internal and "synod.forwarded" in scope)

    def send(self, message: Message) -> Awaitable[None]:
        """Pass a message on."""
        if self.is_open and "status" in message:
            self.count(message["status"])
        return self._send(message)

    def count_without_response(self) -> None:
        """Count a request as it ends. The server responds to an exception with 500. Otherwise, the caller has left."""
        self.count(500 if sys.exception() else LEFT)

    def count(self, status: int) -> None:
        """Count the request, unless `Transport` will send it to another instance."""
        self.is_open = False
        if status != MISDIRECTED:
            counts, seconds = self.counts, perf_counter() - self._began
            counts[OK if status < 400 else ERROR if status >= 500 else BUSY if status == 423 else CLIENT_ERROR] += 1
            counts[SECONDS] += seconds
            counts[BUCKETS + bisect_left(BOUNDS_S, seconds)] += 1
