"""Reports for the dashboard, which callers and instances write only while someone is looking.

When a user opens the list of services, the replica writes `/callers/SERVICE`. All callers and instances of the service
watch that znode, and for one minute they keep an ephemeral report below it. Once Prometheus has scraped the
replica, instances keep their reports for as long as they run. Start with `Reports._follow`.
"""

import abc
import asyncio
import contextlib
from typing import Final

from synod.base import CALLERS_PATH, NoAuth, NoNode, SynodError
from synod.client import Cell
from synod.client._internal import clock_here, start_loop, start_task, waiting
from synod.formats.services import (
    ReportRequest,
)

from ._paths import service_path

ASKED_S: Final = 60.0
"""How long a process reports after it was asked. A page that is still open asks again before that."""


class Reports(abc.ABC):
    """The reports of one process about one service.

    Args:
        cell: a started client.
        service: the name of the service.
    """

    def __init__(self, cell: Cell, service: str) -> None:
        self._cell = cell
        self._path = f"{CALLERS_PATH}/{service_path(service).rpartition('/')[2]}"
        self._own = ""  # the path of the present report
        self._until = 0.0
        self._task: asyncio.Task[None] | None = None

    @abc.abstractmethod
    def _pause_for(self, request: ReportRequest) -> float | None:
        """Return the seconds between two reports, given what the replica has written; None to write no reports."""

    def _lasting_pause_for(self, request: ReportRequest) -> float | None:  # noqa: ARG002 -- for subclasses
        """Return the seconds between two reports after `ASKED_S`; None to stop then."""
        return None

    @abc.abstractmethod
    async def _report(self) -> None:
        """Write the report, and set `_own` to its path."""

    def start(self) -> None:
        """Report when the page asks. A client that only reads cannot."""
        if not self._cell.read_only:
            self._task = start_loop(self._cell, "the report for the dashboard", self._follow)

    async def close(self) -> None:
        """Report no more."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait({task})
            if self._own and not self._cell.is_closed:
                withdrawing = start_task(self._cell, "the removal of a report", self._withdraw_at_last())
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
        pause = ASKED_S
        lasting: float | None = None
        while True:
            try:
                wait_s = pause if loop.time() < self._until else lasting or (pause if self._own else None)
                async with asyncio.timeout(wait_s):
                    change = await anext(changes, None)
                if change is None:
                    return  # the client is closed
                # The first state may be what the page asked long ago. The clocks need not agree well.
                age_ms = 0 if change.stat is None or not is_first else clock_here().wall_ms() - change.stat.mtime
                if change.data and abs(age_ms) < 1_000 * ASKED_S:
                    wanted = self._pause_for(ReportRequest.decode(change.data))
                    pause, self._until = (pause, 0.0) if wanted is None else (wanted, loop.time() + ASKED_S)
                lasting, is_first = self._lasting_pause_for(ReportRequest.decode(change.data or b"")), False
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
                if lasting or loop.time() < self._until:
                    await self._report()
                elif self._own:
                    await self._withdraw()

    async def _withdraw(self) -> None:
        with contextlib.suppress(NoNode):
            await self._cell.delete(self._own)
        self._own = ""
