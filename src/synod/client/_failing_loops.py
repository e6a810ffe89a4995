"""Tells `synod doctor` of a background loop that keeps failing.

The report is an ephemeral znode, and not a part of an instance's entry. The loop that writes that entry can fail too, and a process
with only jobs or settings has no entry.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from contextvars import Context
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from synod.base import NoAuth, NoNode, SynodError
from synod.formats import FAILING_LOOP_PREFIX, FailingLoop
from synod.system.background import reported

if TYPE_CHECKING:
    from ._cell import Cell

_log = logging.getLogger("synod.client")

CHECK_S: Final = 2.0
"""Pause between two checks of a report, which is lost with its session."""

_shown_until: Final[WeakKeyDictionary[Cell, dict[str, float]]] = WeakKeyDictionary()
"""When each report of a client ends, by the name of its loop. Loops with one name, as those of the shards, share a report."""


def publish_failure(cell: Cell, what: str, kind: type[BaseException], *, seconds: float) -> None:
    """Keep a report in the cell for some seconds from now. A read-only client cannot."""
    if cell.read_only or cell.is_closed:
        return
    shown_until = _shown_until.setdefault(cell, {})
    is_new = what not in shown_until
    shown_until[what] = asyncio.get_running_loop().time() + seconds
    if is_new:
        report = FailingLoop(socket.gethostname(), os.getpid(), what, kind.__name__)
        reported("the report of a failure", Context().run(cell.run_in_background, _keep(cell, report, shown_until)))


async def _keep(cell: Cell, report: FailingLoop, shown_until: dict[str, float]) -> None:
    path, now, is_refused = FAILING_LOOP_PREFIX + cell.draw_name(), asyncio.get_running_loop().time, False
    try:
        while now() < shown_until[report.what]:
            try:
                if await cell.exists(path) is None:
                    await cell.create(path, report.encode(), ephemeral=True, makepath=True)
            except NoAuth as error:
                if not is_refused:
                    _log.warning("`synod doctor` cannot show that %s keeps failing: %s", report.what, error)
                is_refused = True
            except SynodError:
                pass  # the client logs an outage
            await asyncio.sleep(CHECK_S)
    finally:
        del shown_until[report.what]
    await _withdraw(cell, path)


async def _withdraw(cell: Cell, path: str) -> None:
    while not cell.is_closed:
        try:
            with contextlib.suppress(NoNode, NoAuth):
                await cell.delete(path)
        except SynodError:
            await asyncio.sleep(CHECK_S)
        else:
            return
