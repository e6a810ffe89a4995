"""Cooperative time slicing, so that a long scan of the tree does not block the replica's event loop."""

import asyncio
import time
from typing import Final

SLICE_S: Final = 0.002
"""How long one piece takes at most, but for what one round of a loop does."""


class TimeSlice:
    """Yields to the event loop every `SLICE_S`. Await `checkpoint` after each iteration of a long loop.

    Attributes:
        took: the CPU time used, in seconds. Pauses are excluded, so that a busy machine does not slow refreshes further.
    """

    def __init__(self) -> None:
        self.took = 0.0
        self.resume()

    async def checkpoint(self) -> None:
        """Let the replica do its other work, if it is time."""
        if time.perf_counter() - self._began > SLICE_S:
            self.pause()
            await asyncio.sleep(0)
            self.resume()

    def pause(self) -> None:
        """Count the work up to now."""
        self.took += time.thread_time() - self._used

    def resume(self) -> None:
        """Resume after a wait, which does not count as work."""
        self._began, self._used = time.perf_counter(), time.thread_time()
