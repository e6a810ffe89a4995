"""Callers' reports for the dashboard: which instances they have ejected, and how many requests they have in flight.

Only callers have this information. They write nothing until a user opens the dashboard, which then writes
`/callers/SERVICE`. All callers of the service watch that znode, and for one minute a random sample of them keeps an
ephemeral report below it. Start with `CallerReports._follow`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterable
from typing import Final

from synod.base import CALLERS_PATH, NoAuth, NoNode, SynodError, read_json
from synod.client import Cell, clock_here, rng_here, waiting
from synod.framework.balance import HealthState, MemberStatistics

from ._registry import service_path

ASKED_S: Final = 60.0
"""How long a caller reports after it was asked. A page that is still open asks again before that."""

REPORT_S: Final = 5.0
"""Pause between two reports."""

INSTANCES_MAX: Final = 200
"""Maximum number of instances in a report: of those with requests in flight, or that the caller avoids."""


class CallerReports:
    """The reports of one caller about one service.

    Args:
        cell: a started client.
        service: the name of the service.
        state: returns what the caller's balancer knows.
    """

    def __init__(self, cell: Cell, service: str, state: Callable[[], Iterable[MemberStatistics]]) -> None:
        self._cell = cell
        self._path = f"{CALLERS_PATH}/{service_path(service).rpartition('/')[2]}"
        self._state = state
        self._own = ""  # the path of the present report
        self._until = 0.0
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Report when the page asks. A client that only reads cannot."""
        if not self._cell.read_only:
            self._task = self._cell.run_in_background(self._follow())

    async def close(self) -> None:
        """Report no more."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait({task})
            if self._own and not self._cell.is_closed:
                withdrawing = self._cell.run_in_background(self._withdraw_at_last())
                if self._cell.state == "connected":
                    await asyncio.wait({withdrawing}, timeout=waiting.REPLY_GRACE_S)

    async def _withdraw_at_last(self) -> None:
        """Delete the report; retry until it is gone, or the client is closed."""
        with contextlib.suppress(SynodError):
            while self._own:
                try:
                    await self._withdraw()
                except waiting.TRANSIENT_ERRORS as error:
                    await waiting.backoff(self._cell, error)

    async def _follow(self) -> None:
        loop, changes, is_first = asyncio.get_running_loop(), self._cell.watch(self._path), True
        while True:
            try:
                async with asyncio.timeout(REPORT_S if self._own else None):
                    change = await anext(changes, None)
                if change is None:
                    return  # the client is closed
                # The first state may be what the page asked long ago. The clocks need not agree well.
                age_ms = 0 if change.stat is None or not is_first else clock_here().wall_ms() - change.stat.mtime
                if change.data and abs(age_ms) < 1_000 * ASKED_S:
                    self._until = loop.time() + ASKED_S if rng_here().random() < _share(change.data) else 0.0
                is_first = False
            except TimeoutError:
                pass
            except NoAuth:
                return
            except SynodError as error:
                try:
                    await waiting.backoff(self._cell, error)
                except SynodError:
                    return  # the client is closed
                continue
            with contextlib.suppress(SynodError):  # the next report comes soon
                if loop.time() < self._until:
                    await self._report()
                elif self._own:
                    await self._withdraw()

    async def _report(self) -> None:
        instances = {
            one.endpoint.name: [one.in_flight, int(one.state is HealthState.EJECTED)]
            for one in self._state()
            if one.in_flight or one.state is HealthState.EJECTED
        }
        data = json.dumps({"instances": dict(list(instances.items())[:INSTANCES_MAX])}, separators=(",", ":")).encode()
        if self._own:
            with contextlib.suppress(NoNode):  # it went with the last session
                await self._cell.set(self._own, data)
                return
        self._own = await self._cell.create(f"{self._path}/c-", data, ephemeral=True, sequential=True)

    async def _withdraw(self) -> None:
        with contextlib.suppress(NoNode):
            await self._cell.delete(self._own)
        self._own = ""


def _share(data: bytes) -> float:
    """Return the share of the callers that shall report."""
    try:
        asked = read_json(data)
        return float(asked["share"])
    except (ValueError, KeyError, TypeError):
        return 0.0
