"""An instance's reports for operators: the counts of its routes, its contended keys, and its oldest requests in flight.

Requests pay for this only with a few counters. The queues are read when a report is due, which is only while someone
is looking at the service, or Prometheus scrapes the cell. A report is written only if it has changed. Keys may be
confidential, so a report has the readers of the service's list of instances.
"""

import contextlib
import heapq
import time
from typing import Final

from synod.base import INSTANCE_REPORT_PREFIX, NoNode
from synod.client import Cell
from synod.formats.services import (
    KEY_CHARS_MAX,
    REQUESTS_MAX,
    BusyKey,
    InstanceReport,
    ReportRequest,
    RouteCounts,
)
from synod.framework._contended_keys import ContendedKeys
from synod.framework.http.registry import WINDOW_S, Counts, Rates, Reports
from synod.framework.runs import is_resource_key
from synod.framework.shards import Ownership, Stalls
from synod.wire import PERM_READ

from ._traffic import Traffic

_ALL: Final = "all"
"""Names the counter of the requests that run in this instance, beside those of the routes."""

PAUSE_S_MIN: Final = 1.0
"""Minimum pause between two reports, whatever the replica asks for."""

SCRAPED_PAUSE_S: Final = 5.0
"""Minimum pause while only Prometheus reads the reports: a third of the usual scrape interval."""


class InstanceReports(Reports):
    """The reports of one instance."""

    def __init__(self, cell: Cell, ownership: Ownership, traffic: Traffic, contended: ContendedKeys) -> None:
        super().__init__(cell, ownership.directory.service)
        self._ownership = ownership
        self._traffic = traffic
        self._contended = contended
        self._rates = Rates(self._counts)
        self._written = (0, b"")  # the session that wrote the present report, and its value

    async def close(self) -> None:
        """Stop measuring and reporting."""
        self._rates.close()
        await super().close()

    def _pause_for(self, request: ReportRequest) -> float | None:
        return max(request.every_s, PAUSE_S_MIN) if request.every_s > 0 else None

    def _lasting_pause_for(self, request: ReportRequest) -> float | None:
        return max(request.every_s, SCRAPED_PAUSE_S) if request.is_scraped else None

    def _counts(self) -> Counts:
        runs = self._traffic.begun + sum(queue.joined for queue in self._ownership.queues)
        return {_ALL: [runs], **{name: [*counts] for name, counts in self._traffic.routes.copy().items()}}

    async def _report(self) -> None:
        data = self._describe().encode()
        written = (self._cell.session_id, data)
        if self._own and written == self._written:
            return  # an idle instance costs the cell nothing
        acl, _ = await self._cell.get_acl(f"{self._ownership.directory.path}/instances")
        readers = [entry._replace(perms=PERM_READ) for entry in acl if entry.perms & PERM_READ]
        self._own = f"{self._path}/{INSTANCE_REPORT_PREFIX}{self._ownership.name}"
        # The report is replaced instead of set, so that it follows a change of the ACL, and no client needs to write it.
        change = self._cell.transaction()
        change.delete(self._own)
        change.create(self._own, data, ephemeral=True, acl=readers)
        with contextlib.suppress(NoNode):
            await change.commit()
            self._written = written
            return
        await self._cell.create(self._own, data, ephemeral=True, acl=readers)
        self._written = written

    def _describe(self) -> InstanceReport:
        keys = [busy for queue in self._ownership.queues for busy in queue.busy_keys()]
        oldest = heapq.nsmallest(REQUESTS_MAX, keys, key=lambda busy: busy.oldest.since)
        now, counts, admission = time.time(), self._counts(), self._traffic.admission
        dropped_writes = self._traffic.dropped_writes()
        return InstanceReport(
            rate=round(sum(self._rates.per_second(_ALL, counts.pop(_ALL)), 0.0), 1),
            running=self._traffic.begun - self._traffic.ended + sum(busy.running for busy in keys),
            waiting=sum(busy.waiting for busy in keys) + (admission.waiting if admission else 0),
            keys=len(keys),
            requests=[
                BusyKey(
                    key=busy.oldest.key[:KEY_CHARS_MAX],
                    method=busy.oldest.what.partition(" ")[0][:KEY_CHARS_MAX],
                    since=round(busy.oldest.since, 3),
                    age=round(max(0.0, now - busy.oldest.since), 3),
                    running=busy.running,
                    waiting=busy.waiting,
                    path="" if is_resource_key(busy.oldest.key) else busy.oldest.what.partition(" ")[2][:KEY_CHARS_MAX],
                )
                for busy in oldest
            ],
            has_stalled=bool(Stalls.of(self._cell).explain()),
            public_address=address_text(self._traffic.server),
            routes=[
                RouteCounts(
                    name,
                    total,
                    self._rates.per_second(name, total),
                    self._traffic.recent_causes(name, WINDOW_S),
                    dropped_writes[name],
                )
                for name, total in counts.items()
            ],
            contended=self._contended.worst(),
        )


def address_text(server: tuple[str, int | None] | None) -> str:
    """Return `host:port`, or the path of a Unix socket; empty if the address is unknown."""
    if server is None:
        return ""
    host, port = server
    return str(host) if port is None else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
