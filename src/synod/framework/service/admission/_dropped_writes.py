"""Counts and logs the writes that never ran. They do not run later either, because they could overwrite a newer write."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from typing import Final

from synod.base import counted

_log = logging.getLogger("synod.service._admission")

LOG_EVERY_S: Final = 10.0
"""A route gets at most one line in this time, since an overload can drop thousands of writes."""


class DroppedWrites:
    """The dropped writes of one service. `totals` has their number for each route."""

    def __init__(self, service: str) -> None:
        self.totals: Counter[str] = Counter()
        self._service = service
        self._unlogged: Counter[str] = Counter()  # has each route with a recent line

    def note(self, route: str) -> None:
        """Count a write. The first one is logged at once."""
        has_recent_line = route in self._unlogged
        self.totals[route] += 1
        self._unlogged[route] += 1
        if not has_recent_line:
            self._log(route)

    def _log(self, route: str) -> None:
        if count := self._unlogged.pop(route):
            _log.warning(
                "%s: %s to %s did not run (%d in total), because callers gave up waiting for this overloaded instance. "
                "Add capacity, or let the callers wait longer or retry.",
                *(self._service, counted(count, "write"), route, self.totals[route]),
            )
            self._unlogged[route] = 0
            asyncio.get_running_loop().call_later(LOG_EVERY_S, self._log, route)
