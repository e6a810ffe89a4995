"""Run Python's garbage collector in steps that are too short to be noticed.

A full collection would stop a replica with a million znodes for a third of a second (measured). A replica creates hardly any
cyclic garbage, and objects that survive for a moment live long. So only young objects are collected from time to time, and
the survivors are frozen: no later collection visits them.
"""

from __future__ import annotations

import asyncio
import gc
from typing import Final

CHECK_S: Final = 0.2
"""Time between two checks of the number of young objects."""

YOUNG_MAX: Final = 20_000
"""Number of young objects at which the next check collects them. A million take 70 ms, and filling a cell creates as many within
seconds."""

CHECKS_MAX: Final = 25
"""Number of checks after which fewer young objects are collected too."""


class GcScheduler:
    """The garbage collector of a process with one event loop.

    Args:
        loop: runs the checks.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._timer: asyncio.TimerHandle | None = None
        self._checks = 0

    def start(self) -> None:
        """Collect everything once, and from then on only young objects."""
        gc.collect()
        gc.freeze()
        gc.disable()
        self._timer = self._loop.call_later(CHECK_S, self._check)

    def _check(self) -> None:
        self._checks += 1
        if gc.get_count()[0] >= YOUNG_MAX or self._checks >= CHECKS_MAX:
            self._checks = 0
            gc.collect(0)
            gc.freeze()
        self._timer = self._loop.call_later(CHECK_S, self._check)

    def stop(self) -> None:
        """Switch Python's automatic collection on again."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            gc.enable()
