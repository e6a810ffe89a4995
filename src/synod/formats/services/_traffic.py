"""What an instance reports about its requests: the counts of each route, its contended keys, and its overloads.

The counts of a route are a list, so that reports stay small and can be added up:

    [ok, client_error, busy, error, restarts, seconds, *requests for each latency bucket]

Releases must agree on these positions and on the buckets. A later release may append further numbers.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple

from synod.formats import list_of, number_of, objects_of, text_of

OUTCOMES: Final = ("ok", "client_error", "busy", "error")
"""A status below 400, another 4xx, 423, and 5xx."""

BOUNDS_S: Final = (0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""The upper bounds of the latency buckets. The last bucket has no bound."""

OK, CLIENT_ERROR, BUSY, ERROR, RESTARTS, SECONDS, BUCKETS = range(7)
COUNTS: Final = BUCKETS + len(BOUNDS_S) + 1

ROUTES_MAX: Final = 200
"""The routes that an instance counts separately, including `OTHER`. Each takes about 200 bytes of a report."""

OTHER: Final = "* other"
"""The name for requests that match no route, and for the routes beyond `ROUTES_MAX`."""

CAUSES_MAX: Final = 3
"""The types of exceptions that an instance reports for a route."""

CONTENDED_MAX: Final = 10
OVERLOADS_MAX: Final = 5
KEY_CHARS_MAX: Final = 200


class RouteCounts(NamedTuple):
    """The requests of one route.

    Attributes:
        name: the method and the template, such as `POST /items/{sku}`.
        total: the counts since the instance started.
        recent: the same counts per second, over the last 20 to 30 s. Empty if they are all 0.
        causes: the types of the exceptions that have led to a 5xx in that time, never their messages.
        dropped_writes: how many writes admission has dropped since the instance started.
    """

    name: str
    total: Sequence[float]
    recent: Sequence[float] = ()
    causes: Sequence[str] = ()
    dropped_writes: float = 0

    @classmethod
    def all_in(cls, fields: Mapping[str, Any]) -> tuple[RouteCounts, ...]:
        """Read the valid routes of a report. Each name occurs once."""
        routes = {text_of(route, "name"): route for route in objects_of(fields, "routes")[:ROUTES_MAX]}
        found = (
            cls(name, counts_in(route, "total"), counts_in(route, "recent"), causes_in(route), _dropped_writes(route))
            for name, route in routes.items()
        )
        return tuple(route for route in found if route.total)


def causes_in(route: Mapping[str, Any]) -> tuple[str, ...]:
    """Read the types of the exceptions of a route, or of a worker's operation."""
    return tuple(name[:KEY_CHARS_MAX] for name in list_of(route, "causes")[:CAUSES_MAX] if isinstance(name, str))


def _dropped_writes(route: Mapping[str, Any]) -> float:
    return max(0, number_of(route.get("dropped_writes"), 0))


def counts_in(route: Mapping[str, Any], key: str, length: int = COUNTS) -> tuple[float, ...]:
    """Read a list of counts; none if the list is too short."""
    counts = list_of(route, key)[:length]
    return tuple(0 if count == 0 else max(0, number_of(count, 0)) for count in counts) if len(counts) == length else ()


class ContendedKey(NamedTuple):
    """How many writes have waited for a key, restarted because of it, or were refused, in the last 5 to 10 minutes."""

    key: str
    waits: float
    restarts: float
    refusals: float

    @classmethod
    def all_in(cls, fields: Mapping[str, Any]) -> tuple[ContendedKey, ...]:
        """Read the contended keys of a report."""
        return tuple(
            cls(text_of(row, "key"), *(max(0, number_of(row.get(name), 0)) for name in cls._fields[1:]))
            for row in objects_of(fields, "contended")[:CONTENDED_MAX]
        )


def most_contended(rows: Iterable[ContendedKey], count: int = CONTENDED_MAX) -> list[ContendedKey]:
    """Add up the rows of each key, and return the worst keys first."""
    sums: dict[str, ContendedKey] = {}
    for row in rows:
        before = sums.get(row.key)
        sums[row.key] = (
            row if before is None else ContendedKey(row.key, *map(sum, zip(before[1:], row[1:], strict=True)))
        )
    return sorted(sums.values(), key=lambda row: (-row.refusals, -row.restarts - row.waits))[:count]


class Overload(NamedTuple):
    """A key that keeps refusing or restarting writes, since a wall time. For a query, `key` is the template of its table."""

    key: str
    since_ms: int

    @classmethod
    def all_in(cls, fields: Mapping[str, Any]) -> tuple[Overload, ...]:
        """Read the overloaded keys in the entry of an instance."""
        rows = objects_of(fields, "overloads")[:OVERLOADS_MAX]
        return tuple(cls(text_of(row, "key"), int(number_of(row.get("since_ms"), 0))) for row in rows)


class Bottleneck(StrEnum):
    """What the requests of an overloaded route wait for."""

    THREADS = "threads"
    CPU = "cpu"
    CONCURRENCY = "concurrency"
    UNKNOWN = "unknown"


REMEDIES: Final = {
    Bottleneck.THREADS: "All threads are busy. Add instances, or threads (`wsgi_threads` for a WSGI application).",
    Bottleneck.CPU: "Computation or blocking calls keep the event loop busy. Add instances, or make the handler cheaper.",
    Bottleneck.CONCURRENCY: "The limit of `concurrency` is reached. Add instances, or raise that limit unless it protects a full pool.",
    Bottleneck.UNKNOWN: (
        "Requests queue inside the application, as for a database connection, until their callers leave. "
        "Pass `{0}` to `synod.Service`, where N is one to two times the number of requests that the route can serve at once."
    ),
}
"""For the log of an instance, and for the finding. `{0}` stands for the result of `limits_for`."""


def limits_for(routes: Iterable[str]) -> str:
    """Return the argument of `Service` that limits some routes, as Python code."""
    entries = ", ".join(f"{json.dumps(route, ensure_ascii=False)}: N" for route in sorted(set(routes)))
    return f"concurrency={{{entries}}}"


class RouteOverload(NamedTuple):
    """An overloaded route, such as `GET /items/{sku}`."""

    route: str
    bottleneck: Bottleneck

    @classmethod
    def all_in(cls, fields: Mapping[str, Any]) -> tuple[RouteOverload, ...]:
        """Read the overloaded routes in the entry of an instance."""
        known = {bottleneck.value: bottleneck for bottleneck in Bottleneck}
        return tuple(
            cls(text_of(row, "route"), known.get(text_of(row, "bottleneck"), Bottleneck.UNKNOWN))
            for row in objects_of(fields, "route_overloads")[:OVERLOADS_MAX]
        )
