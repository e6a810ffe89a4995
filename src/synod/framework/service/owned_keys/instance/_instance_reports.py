"""An instance's reports for the dashboard: its request rate, and its oldest requests in flight.

Requests pay for this only with a few counters. The queues are read when a report is due, which is only while someone
is looking at the service. Keys may be confidential, so a report has the readers of the service's list of instances.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from synod.base import INSTANCE_REPORT_PREFIX, NoNode
from synod.client import Cell
from synod.formats.services import (
    REQUESTS_MAX,
    BusyKey,
    InstanceReport,
    ReportRequest,
)
from synod.framework.service.transport import Reports
from synod.framework.shards import Ownership, Stalls
from synod.wire import PERM_READ

KEY_CHARS_MAX: Final = 200

PAUSE_S_MIN: Final = 1.0
"""Minimum pause between two reports, whatever the replica asks for."""

SAMPLE_S: Final = 10.0
"""Pause between two samples of the request counter."""

SAMPLES: Final = 3
"""Samples that are kept. The rate thus covers 20 to 30 s, which evens out a few requests per second."""


class RequestRate:
    """The recent rate of a counter. It is sampled without viewers too, so that the first report covers a whole window."""

    def __init__(self, count: Callable[[], int]) -> None:
        self._count = count
        self._loop = asyncio.get_running_loop()
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        self._sample()

    def _sample(self) -> None:
        self._samples.append((self._loop.time(), self._count()))
        self._timer = self._loop.call_later(SAMPLE_S, self._sample)

    def per_second(self) -> float:
        """Return the mean rate since the oldest sample."""
        (then, before), now = self._samples[0], self._loop.time()
        return round((self._count() - before) / (now - then), 1) if now > then else 0.0

    def close(self) -> None:
        """Stop sampling."""
        self._timer.cancel()


class Traffic:
    """What `Service` notes about requests, without calling a function.

    Attributes:
        begun: the number of requests without a key that have begun.
        ended: how many of them have ended.
        server: the local address of the latest external request, as its ASGI scope has it.
    """

    __slots__ = ("begun", "ended", "server")

    def __init__(self) -> None:
        self.begun = 0
        self.ended = 0
        self.server: tuple[str, int | None] | None = None


class InstanceReports(Reports):
    """The reports of one instance."""

    def __init__(self, cell: Cell, ownership: Ownership, traffic: Traffic) -> None:
        super().__init__(cell, ownership.directory.service)
        self._ownership = ownership
        self._traffic = traffic
        self._rate = RequestRate(lambda: traffic.begun + sum(queue.joined for queue in ownership.queues))
        self._written = (0, b"")  # the session that wrote the present report, and its value

    async def close(self) -> None:
        """Stop measuring and reporting."""
        self._rate.close()
        await super().close()

    def _pause_for(self, request: ReportRequest) -> float | None:
        return max(request.every_s, PAUSE_S_MIN) if request.every_s > 0 else None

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
        now = time.time()
        return InstanceReport(
            rate=self._rate.per_second(),
            running=self._traffic.begun - self._traffic.ended + sum(busy.running for busy in keys),
            waiting=sum(busy.waiting for busy in keys),
            keys=len(keys),
            requests=[
                BusyKey(
                    key=busy.oldest.key[:KEY_CHARS_MAX],
                    method=busy.oldest.what.partition(" ")[0][:KEY_CHARS_MAX],
                    since=round(busy.oldest.since, 3),
                    age=round(max(0.0, now - busy.oldest.since), 3),
                    running=busy.running,
                    waiting=busy.waiting,
                )
                for busy in oldest
            ],
            has_stalled=bool(Stalls.of(self._cell).explain()),
            public_address=address_text(self._traffic.server),
        )


def address_text(server: tuple[str, int | None] | None) -> str:
    """Return `host:port`, or the path of a Unix socket; empty if the address is unknown."""
    if server is None:
        return ""
    host, port = server
    return str(host) if port is None else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
