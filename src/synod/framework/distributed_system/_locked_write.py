"""A write to a server under a lock, which lasts for as long as the server may run it.

A server usually continues a write whose caller has timed out or was canceled. So the write stays connected in a task of its own,
and its key stays locked until one of these happens:

    the server responds, or closes the connection
    the write is canceled before a server has received it
    the time limit of the write passes
    the system is closed, which lets its session expire

Canceling the task of a sent write does not end it. `asyncio.run` cancels all tasks, and the server does not notice that.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

_log = logging.getLogger("synod.service")


class LockedWrite:
    """Starts the write.

    Args:
        sending: sends the write, and returns its response.
        abandon: prevents further requests, and returns until when a server may run the write; None if no server does.
        address: the server's URL, for the log.
        write_s_max: the time limit, for the log.

    Attributes:
        ended: done when the key may be unlocked.
    """

    def __init__(
        self, sending: Coroutine[Any, Any, Any], abandon: Callable[[], float | None], address: str, write_s_max: float
    ) -> None:
        self.task = asyncio.create_task(sending)
        self.ended: asyncio.Future[None] = self.task.get_loop().create_future()
        self._abandon, self._address, self._write_s_max = abandon, address, write_s_max
        self._time_limit: asyncio.TimerHandle | None = None
        self.task.add_done_callback(self._on_task_done)

    async def response(self) -> Any:  # noqa: ANN401 - of either library
        """Return the response. If the caller stops waiting while a server has the write, the task continues."""
        try:
            await asyncio.wait([self.task])
        except asyncio.CancelledError:
            if not self._leave_to_server():
                self.end()
            raise
        if self.task.cancelled():
            raise ConnectionAbortedError("this system was closed")
        return self.task.result()

    def end(self) -> None:
        """Close the write's connection, and let its key be unlocked."""
        self.task.cancel()
        if self._time_limit is not None:
            self._time_limit.cancel()
        if not self.ended.done():
            self.ended.set_result(None)

    def _leave_to_server(self) -> bool:
        """Return whether a server may still run the write. If so, start the time limit."""
        if self.ended.done():
            return False
        if self._time_limit is None and (end := self._abandon()) is not None:
            self._time_limit = self.task.get_loop().call_at(end, self._give_up)
        return self._time_limit is not None

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            task.exception()  # a caller that has stopped waiting already knows that the outcome is unknown
        elif self._leave_to_server():
            return
        self.end()

    def _give_up(self) -> None:
        self.end()
        _log.warning(
            "%s has not responded to a write within %g s, so the key is unlocked, and its next write may overlap. "
            "If writes take that long, set request_timeout above the longest one.",
            self._address,
            self._write_s_max,
        )
