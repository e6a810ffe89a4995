"""How far a command over all keys has come. Its loops also pause here, so that its session keeps sending heartbeats."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Collection
from typing import Final

from ._rows import PAGE_ROWS

REPORT_S: Final = 5.0
"""Minimum time between two reports, and before the first, so that a short command stays silent."""


class Progress:
    """The progress of one command, which consists of steps.

    Args:
        show: gets each report, such as `copying keys: 40,000 of 250,000`; None to report nothing.
    """

    def __init__(self, show: Callable[[str], None] | None = None) -> None:
        self._show = show
        self._shown_at = time.monotonic()

    def step(self, what: str, total: int | None = None) -> Callable[[int], None]:
        """Return a function that adds to the count of a step. A running service can outgrow the total."""
        done = 0

        def advance(count: int) -> None:
            nonlocal done
            done += count
            if self._show is not None and (now := time.monotonic()) - self._shown_at >= REPORT_S:
                self._shown_at = now
                self._show(f"{what}: {done:,}" + ("" if total is None else f" of {max(done, total):,}"))

        return advance

    async def each[T](self, what: str, items: Collection[T]) -> AsyncIterator[T]:
        """Yield items that are in memory, and let the event loop run after every page."""
        advance = self.step(what, len(items))
        for number, item in enumerate(items, start=1):
            yield item
            if number % PAGE_ROWS == 0:
                advance(PAGE_ROWS)
                await asyncio.sleep(0)
