"""Report a run that takes too long while it is still running: a hung run blocks its job in every process."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

INTERVAL_MAX_S: Final = 3_600.0
"""Maximum time in seconds between two reports about one run."""


@contextlib.contextmanager
def overdue(after: float, report: Callable[[float], object]) -> Iterator[None]:
    """Call `report` with the elapsed seconds if the block outlasts `after`, and again each time that duration doubles."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    timer: asyncio.TimerHandle

    def remind() -> None:
        nonlocal timer
        elapsed = loop.time() - began
        timer = loop.call_later(min(max(elapsed, 1.0), INTERVAL_MAX_S), remind)
        report(elapsed)

    timer = loop.call_later(after, remind)
    try:
        yield
    finally:
        timer.cancel()
