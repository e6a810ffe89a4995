"""A bounded wait for the thread that runs replicas inside a program.

A replica reads and syncs its directory on that thread while it starts. If the disk hangs then, the thread cannot end, and must not
keep the program from ending. It is a daemon thread, and finishes its shutdown by itself if the disk responds.
"""

import asyncio
import logging
import sys
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final

from synod.client._internal import threads

_log = logging.getLogger("synod.server")

END_S: Final = 20.0
"""Longest wait for the thread. A running replica gives up on its disk in half of this time, `STOP_S`."""

_POLL_S: Final = 0.005


class Ending:
    """Ends the thread of some replicas. All waits together take at most `END_S`.

    Args:
        runner: the thread.
        last: stops the replicas, on that thread.
    """

    def __init__(self, runner: threads.LoopThread, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._runner = runner
        self._last = last
        self._deadline_s: float | None = None

    def _begin(self) -> float:
        """Begin the shutdown, unless it has begun. Returns the seconds that are left for it."""
        self._runner.end(self._last)
        if self._deadline_s is None:
            self._deadline_s = time.monotonic() + END_S
        return max(0.0, self._deadline_s - time.monotonic())

    async def wait(self) -> None:
        """Wait without blocking the caller's event loop. Call `join` next, also after a cancellation."""
        while self._begin() and not self._runner.is_over:  # noqa: ASYNC110 -- no thread can wait for it while the interpreter exits
            await asyncio.sleep(_POLL_S)

    def join(self) -> None:
        """Wait for the thread. If this is interrupted, the shutdown continues, and another call waits for it."""
        if sys.is_finalizing():  # a `__del__` calls this, and daemon threads no longer run
            return
        self._runner.wait_ended(self._begin())
        if not self._runner.is_over:
            _log.error(
                "the replicas inside this program have not stopped in %g s, so it continues without waiting for them. "
                "Acknowledged writes are safe. Check the disk of their directory",
                END_S,
            )
