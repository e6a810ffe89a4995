"""Lets calls of a service's functions wait while the application's lifespan is still starting.

The instance joins only after the lifespan has started, since requests need what the lifespan sets up. But the lifespan may
start jobs and other tasks, and these may call a function immediately.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from typing import Final

from synod.base import UserError

STARTUP_S: Final = 60.0
"""Maximum time that a call waits for the instance to join."""


class StartupGate:
    """The time from the beginning of a lifespan until its instance has joined, or has failed to. Create it in that task.

    Args:
        service: the name of the service.
    """

    def __init__(self, service: str) -> None:
        self._service = service
        self._task = asyncio.current_task()
        self._end = concurrent.futures.Future[None]()  # callers may have event loops of their own
        self._end.set_running_or_notify_cancel()  # so a caller that gives up cannot cancel it

    def end(self) -> None:
        """Let the waiting calls continue."""
        if not self._end.done():
            self._end.set_result(None)

    async def wait(self) -> None:
        """Wait for the end of the startup.

        Raises:
            UserError: the startup is waiting for this call, or takes longer than `STARTUP_S`.
        """
        if not self._end.done() and asyncio.current_task() is not self._task:
            await asyncio.wait({asyncio.wrap_future(self._end)}, timeout=STARTUP_S)
        if not self._end.done():
            raise UserError(
                f"the service {self._service} has not started, because the application's lifespan is still starting; "
                "nothing was done: do not wait for one of its functions in the lifespan, call it from a task or a job"
            )
