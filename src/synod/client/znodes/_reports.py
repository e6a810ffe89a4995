"""Tells `synod doctor` of a background loop that keeps failing, and of a wrong clock.

The report is an ephemeral znode, and not a part of an instance's entry. The loop that writes that entry can fail too, and a process
with only jobs or settings has no entry.
"""

import asyncio
import contextlib
import logging
import os
import socket
from contextvars import Context
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from synod.base import NoAuth, NoNode, SynodError
from synod.client.connection._agreed_time import agreed_time
from synod.formats import FAILING_LOOP_PREFIX, WRONG_CLOCK_PREFIX, FailingLoop, WrongClock
from synod.runtime.background import reported

lazy from ._client import Client

_log = logging.getLogger("synod.client")

CHECK_S: Final = 2.0
"""Pause between two checks of a report, which is lost with its session."""

CLOCK_SHOWN_S: Final = 20.0
"""Longer than the pause between two pings, each of which renews the report."""

_clock_reporters: Final[WeakSet[Client]] = WeakSet()

_shown_until: Final[WeakKeyDictionary[Client, dict[str, float]]] = WeakKeyDictionary()
"""When each report of a client ends, by its problem. Loops with one name, as those of the shards, share a report."""


def publish_failure(cell: Client, what: str, kind: type[BaseException], *, seconds: float) -> None:
    """Report a loop for some seconds from now."""
    report = FailingLoop(socket.gethostname(), os.getpid(), what, kind.__name__)
    _publish(cell, f"{what} keeps failing", report.encode(), prefix=FAILING_LOOP_PREFIX, seconds=seconds)


def report_wrong_clock(cell: Client) -> None:
    """From now on, report this machine's clock while it is wrong. A plain client writes nothing by itself."""
    _clock_reporters.add(cell)
    renew_clock_report(cell)


def renew_clock_report(cell: Client) -> None:
    """Keep the report of `report_wrong_clock` for `CLOCK_SHOWN_S`, if the agreed time overrules this machine's clock."""
    if cell in _clock_reporters and (error_ms := agreed_time.error_ms()):
        report = WrongClock(socket.gethostname(), round(error_ms / 1_000))
        _publish(cell, "this clock is wrong", report.encode(), prefix=WRONG_CLOCK_PREFIX, seconds=CLOCK_SHOWN_S)


def _publish(cell: Client, problem: str, report: bytes, *, prefix: str, seconds: float) -> None:
    """Keep a report in the cell for some seconds from now. A read-only client cannot."""
    if cell.read_only or cell.is_closed:
        return
    shown_until = _shown_until.setdefault(cell, {})
    is_new = problem not in shown_until
    shown_until[problem] = asyncio.get_running_loop().time() + seconds
    if is_new:
        keeping = _keep(cell, problem, report, prefix=prefix)
        reported("the report of a failure", Context().run(cell.run_in_background, keeping))


async def _keep(cell: Client, problem: str, report: bytes, *, prefix: str) -> None:
    path, now, is_refused = prefix + cell.draw_name(), asyncio.get_running_loop().time, False
    shown_until = _shown_until[cell]
    try:
        while now() < shown_until[problem]:
            try:
                if await cell.exists(path) is None:
                    await cell.create(path, report, ephemeral=True, makepath=True)
            except NoAuth as error:
                if not is_refused:
                    _log.warning("`synod doctor` cannot show that %s: %s", problem, error)
                is_refused = True
            except SynodError:
                pass  # the client logs an outage
            await asyncio.sleep(CHECK_S)
    finally:
        del shown_until[problem]
    await _withdraw(cell, path)


async def _withdraw(cell: Client, path: str) -> None:
    while not cell.is_closed:
        try:
            with contextlib.suppress(NoNode, NoAuth):
                await cell.delete(path)
        except SynodError:
            await asyncio.sleep(CHECK_S)
        else:
            return
