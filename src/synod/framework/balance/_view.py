"""The input of a balancer: the endpoints of a service, and the outcome of each request.

This module does not know how endpoints are discovered, or how requests are sent.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Final

from synod.base import BadArguments

WEIGHT_DEFAULT: Final = 100  # as usual with HAProxy: a weight is the percentage of an ordinary machine
WEIGHT_MAX: Final = 1_000_000  # keeps every sum of shares far below 64 bits


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One instance of a service.

    Args:
        name: unique in a view, and constant while the instance runs.
        address: such as `http://host:port`; the balancer does not interpret it.
        weight: capacity relative to the others, 0 to `WEIGHT_MAX`; 0 means that the instance is draining.
        zone: where it runs, as free text; no rule uses it.

    Raises:
        BadArguments: the name is empty or the weight out of bounds.
    """

    name: str
    address: str
    weight: int = WEIGHT_DEFAULT
    zone: str = ""

    def __post_init__(self) -> None:
        if not self.name:
            raise BadArguments("an endpoint needs a name")
        if not isinstance(self.weight, int) or not 0 <= self.weight <= WEIGHT_MAX:
            raise BadArguments(
                f"the weight of endpoint {self.name} is a whole number between 0 and {WEIGHT_MAX}, not {self.weight!r}"
            )


@dataclass(frozen=True, slots=True)
class View:
    """All endpoints of a service at one moment.

    Invariant: sorted by name, names are unique. `View.of` sorts.

    Raises:
        BadArguments: the invariant does not hold.
    """

    endpoints: tuple[Endpoint, ...] = ()

    def __post_init__(self) -> None:
        names = [endpoint.name for endpoint in self.endpoints]
        if names != sorted(set(names)):
            raise BadArguments("the endpoints of a view must be sorted by name, each name once")

    @classmethod
    def of(cls, endpoints: Iterable[Endpoint]) -> View:
        """Return the view of endpoints that are given in any order."""
        return cls(tuple(sorted(endpoints, key=lambda endpoint: endpoint.name)))

    def __iter__(self) -> Iterator[Endpoint]:
        return iter(self.endpoints)

    def __len__(self) -> int:
        return len(self.endpoints)


class Outcome(Enum):
    """The outcome of a request, as evidence about the endpoint."""

    SUCCESS = "success"  # answered, with an HTTP status below 500
    ERROR = "error"  # answered, with a failure of the endpoint (HTTP 5xx)
    REFUSED = "refused"  # no connection: the endpoint did not get the request
    TIMEOUT = "timeout"  # no answer in time: it may have got the request
    BROKEN = "broken"  # the connection was lost during the request
    CANCELLED = "cancelled"  # the caller stopped waiting: counts only after some time
    UNRELATED = "unrelated"  # the failure has another cause: a full pool, a malformed request


@dataclass(frozen=True, slots=True)
class LoadReport:
    """An endpoint's report of its own load, in the terms of ORCA.

    Args:
        utilization: of the resource that limits the application; 1.0 is fully used, and more is possible.
        requests_per_second: all requests, including failed ones.
        errors_per_second: the failed ones.

    Ref: xds.data.orca.v3.OrcaLoadReport; gRPC A51, A58.
    """

    utilization: float
    requests_per_second: float
    errors_per_second: float = 0.0
