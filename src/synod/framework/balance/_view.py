"""The input of a balancer: the endpoints of a service, and the outcome of each request.

This module does not know how endpoints are discovered, or how requests are sent.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from synod.base import BadArguments

WEIGHT_DEFAULT: Final = 100  # as usual with HAProxy: a weight is the percentage of an ordinary machine
WEIGHT_MAX: Final = 1_000_000  # keeps every sum of shares far below 64 bits


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One instance of a service.

    Attributes:
        name: A name that is unique within the service, and constant while the instance runs.
        address: Where to reach the instance, such as `http://10.0.0.7:8000`. The balancer does not interpret it.
        weight: The instance's capacity relative to the others, from 0 to 1,000,000. The default is 100. A weight of 0
            means that the instance is draining.
        zone: A free-text label for where the instance runs. No built-in rule uses it.

    Raises:
        BadArguments: The name is empty, or the weight is out of range.

    Example:
        ```python
        Endpoint("large", "http://10.0.0.7:8000", weight=200)
        ```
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
                f"the weight of endpoint {self.name} must be an integer between 0 and {WEIGHT_MAX}, got {self.weight!r}"
            )


@dataclass(frozen=True, slots=True)
class View:
    """All endpoints of a service at one moment. A view is immutable, and supports iteration and `len`.

    Attributes:
        endpoints: The endpoints, sorted by name. `View.of` sorts them for you.

    Raises:
        BadArguments: The endpoints are not sorted, or two have the same name.

    Example:
        ```python
        view = View.of([Endpoint("b", "http://10.0.0.8:8000"), Endpoint("a", "http://10.0.0.7:8000")])
        print([endpoint.name for endpoint in view])  # ['a', 'b']
        ```
    """

    endpoints: tuple[Endpoint, ...] = ()

    def __post_init__(self) -> None:
        names = [endpoint.name for endpoint in self.endpoints]
        if names != sorted(set(names)):
            raise BadArguments("the endpoints of a view must be sorted by name, each name once")

    @classmethod
    def of(cls, endpoints: Iterable[Endpoint]) -> View:
        """Create a view from endpoints in any order."""
        return cls(tuple(sorted(endpoints, key=lambda endpoint: endpoint.name)))

    def __iter__(self) -> Iterator[Endpoint]:
        return iter(self.endpoints)

    def __len__(self) -> int:
        return len(self.endpoints)


@dataclass(frozen=True, slots=True)
class AliasedView(View):
    """A view whose names differ between callers or between starts, as positions in a list do.

    Attributes:
        aliases: What all callers know an endpoint by, for each name. `Rendezvous` hashes that instead of the name.
    """

    aliases: Mapping[str, str] = field(kw_only=True)


class Outcome(Enum):
    """How a request ended, for the purpose of health checks.

    Attributes:
        SUCCESS: The endpoint responded normally.
        ERROR: The endpoint responded with a failure of its own, such as HTTP 5xx.
        REFUSED: No connection could be opened, so the endpoint did not receive the request.
        TIMEOUT: No response arrived in time.
        BROKEN: The connection was lost during the request.
        CANCELLED: The caller stopped waiting. By default, this is a failure only after 0.1 seconds or more.
        UNRELATED: The endpoint is not at fault: the connection pool was full, for example.
    """

    SUCCESS = "success"  # answered, with an HTTP status below 500
    ERROR = "error"  # answered, with a failure of the endpoint (HTTP 5xx)
    REFUSED = "refused"  # no connection: the endpoint did not get the request
    TIMEOUT = "timeout"  # no answer in time: it may have got the request
    BROKEN = "broken"  # the connection was lost during the request
    CANCELLED = "cancelled"  # the caller stopped waiting: counts only after some time
    UNRELATED = "unrelated"  # the failure has another cause: a full pool, a malformed request


@dataclass(frozen=True, slots=True)
class LoadReport:
    """An endpoint's report of its own load, in the terms of ORCA (gRPC proposals A51 and A58).

    Attributes:
        utilization: How busy the limiting resource is. 1.0 means fully used, and higher values are allowed.
        requests_per_second: The rate of all requests, including failed ones.
        errors_per_second: The rate of failed requests.

    Example:
        ```python
        pick.done(Outcome.SUCCESS, now, report=LoadReport(utilization=0.3, requests_per_second=120))
        ```
    """

    utilization: float
    requests_per_second: float
    errors_per_second: float = 0.0
