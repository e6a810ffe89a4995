"""Counts and logs the writes that never ran. They do not run later either, because they could overwrite a newer write."""

import asyncio
import logging
from collections import Counter
from typing import Final

from synod.base import counted

_log = logging.getLogger("synod.service")

LOG_EVERY_S: Final = 10.0
"""A route gets at most one line in this time, since an overload can drop thousands of writes."""


class DroppedWrites:
    """The dropped writes of one service. `totals` has their number for each route."""

    def __init__(self, service: str) -> None:
        self.totals: Counter[str] = Counter()
        self._service = service
        self._unlogged: Counter[str] = Counter()
        self._pauses: dict[str, asyncio.Task[None]] = {}  # of each route with a recent line

    def note(self, route: str) -> None:
        """Count a write. The first one is logged at once."""
        self.totals[route] += 1
        self._unlogged[route] += 1
        if route not in self._pauses:
            self._log(route)

    def _log(self, route: str, *, is_last: bool = False) -> None:
        self._pauses.pop(route, None)
        if count := self._unlogged.pop(route, 0):
            _log.warning(
                "%s: %s to %s did not run (%d in total), because callers gave up waiting for this overloaded instance. "
                "Add capacity, or let the callers wait longer or retry.",
                *(self._service, counted(count, "write"), route, self.totals[route]),
            )
            if not is_last:  # unlike a timer, a task learns that the instance ends
                self._pauses[route] = asyncio.create_task(asyncio.sleep(LOG_EVERY_S))
                self._pauses[route].add_done_callback(lambda pause: self._log(route, is_last=pause.cancelled()))
