"""What callers and instances report about a service: their requests in flight, and the instances that callers avoid.

Both write reports only on request, and stop a minute later. The dashboard therefore keeps requesting reports while a
user has the list of services open.

An instance of a `synod.Service` reports every 2 s, or as rarely as every 20 s in a cell with many instances.
The page shows the ten keys with the oldest requests, each with its method, age and waiters.
Only users who may list the instances can read the reports. For other instances, the numbers come from their callers.
Among very many callers, a random sample of about 50 reports.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

from synod.base import CALLERS_PATH, INSTANCE_REPORT_PREFIX
from synod.formats.services import (
    CallerReport,
    InstanceReport,
    ReportRequest,
)

from ._authorized_view import AuthorizedView, Document

CALLERS: Final = CALLERS_PATH.encode()

_INSTANCE: Final = INSTANCE_REPORT_PREFIX.encode()

AGAIN_S: Final = 45.0
"""Pause between two questions: callers report for 60 s after each."""

SERVICES_MAX: Final = 50
"""Maximum number of services whose callers are asked: each question is a write."""


type Ask = Callable[[list[str]], Awaitable[None]]
"""Asks the callers of these services to report. A service in a chroot is named `CHROOT/NAME`."""


class Callers:
    """Requests reports on behalf of all viewers, once per `AGAIN_S`, and sooner for a service that is new."""

    def __init__(self, ask: Ask) -> None:
        self._ask = ask
        self._next_at = 0.0
        self._names: frozenset[str] = frozenset()
        self._asking: asyncio.Task[None] | None = None

    def looked(self, services: Iterable[Document], chroot: str = "") -> None:
        """Record that a user is viewing these services, in this chroot."""
        names = []
        for service in services:
            inside = chroot + service.get("chroot", "")
            # A chroot that was merely found may be another program's directory, in which the replica must not write.
            if any("chroot" not in service or one["synod"] for one in service["instances"]):
                names.append(f"{inside}/{service['name']}" if inside else service["name"])
        del names[SERVICES_MAX:]
        if self._asking is not None:
            return
        if time.monotonic() >= self._next_at:
            self._next_at, self._names = time.monotonic() + AGAIN_S, frozenset()
        if (new := [name for name in names if name not in self._names]) and len(self._names) < SERVICES_MAX:
            self._names = self._names.union(new)
            self._asking = asyncio.ensure_future(self._ask(new))
            self._asking.add_done_callback(self._asked)

    def _asked(self, _: object) -> None:
        self._asking = None


class Reported(NamedTuple):
    """The reports about one service.

    Args:
        callers: how many callers have reported.
        share: of all callers that were asked; 0 if none was.
        in_flight: the requests of these callers under way, by the names of the instances.
        avoided: how many of them avoid an instance.
        is_scraped: whether the instances were asked to report for Prometheus.
    """

    callers: int
    share: float
    in_flight: dict[str, int]
    avoided: dict[str, int]
    is_scraped: bool

    def add_to(self, instance: Document, name: str) -> None:
        """Add what is known under one name of an instance."""
        if self.callers:
            instance["in_flight"] = (instance["in_flight"] or 0) + self.in_flight.get(name, 0)
            instance["avoided_by"] += self.avoided.get(name, 0)


def instance_report(view: AuthorizedView, service: bytes, instance: str) -> InstanceReport | None:
    """Return what an instance reports about itself; None if it has no report that the viewer may read."""
    return view.record(CALLERS + b"/" + service + b"/" + _INSTANCE + instance.encode(), InstanceReport.decode)


def reported(view: AuthorizedView, service: bytes) -> Reported:
    """Add the reports of a service up."""
    path = CALLERS + b"/" + service
    request = ReportRequest.decode(view.value(path) or b"")
    found = Reported(0, request.share, {}, {}, request.is_scraped)
    callers = 0
    for znode in view.names(path):
        if znode.startswith(_INSTANCE) or (report := view.record(path + b"/" + znode, CallerReport.decode)) is None:
            continue
        callers += 1
        for name, (in_flight, is_avoided) in report.instances.items():
            found.in_flight[name] = found.in_flight.get(name, 0) + in_flight
            found.avoided[name] = found.avoided.get(name, 0) + is_avoided
    return found._replace(callers=callers)
