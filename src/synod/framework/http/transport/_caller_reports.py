"""Callers' reports for the dashboard: which instances they have ejected, and how many requests they have in flight.

Only callers have this information. While someone is looking, a random sample of them reports it (see `registry._reports`).
"""

import contextlib
from collections.abc import Callable, Iterable
from typing import Final

from synod.base import NoNode
from synod.client import Cell
from synod.client._internal import rng_here
from synod.formats.services import (
    CallerReport,
    ReportRequest,
)
from synod.framework.balance import HealthState, MemberStatistics
from synod.framework.http.registry import Reports

REPORT_S: Final = 5.0
"""Pause between two reports."""

INSTANCES_MAX: Final = 200
"""Maximum number of instances in a report: of those with requests in flight, or that the caller avoids."""


class CallerReports(Reports):
    """The reports of one caller about one service.

    Args:
        cell: a started client.
        service: the name of the service.
        state: returns what the caller's balancer knows.
    """

    def __init__(self, cell: Cell, service: str, state: Callable[[], Iterable[MemberStatistics]]) -> None:
        super().__init__(cell, service)
        self._state = state

    def _pause_for(self, request: ReportRequest) -> float | None:
        return REPORT_S if rng_here().random() < request.share else None

    async def _report(self) -> None:
        instances = {
            one.endpoint.name: (one.in_flight, one.state is HealthState.EJECTED)
            for one in self._state()
            if one.in_flight or one.state is HealthState.EJECTED
        }
        data = CallerReport(dict(list(instances.items())[:INSTANCES_MAX])).encode()
        if self._own:
            with contextlib.suppress(NoNode):  # it went with the last session
                await self._cell.set(self._own, data)
                return
        self._own = await self._cell.create(f"{self._path}/c-", data, ephemeral=True, sequential=True)
