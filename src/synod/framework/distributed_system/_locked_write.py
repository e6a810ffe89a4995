"""Keeps a key locked for as long as a server may still be running a write to that key.

A server usually continues a write whose caller has timed out or was canceled. Such a write is *abandoned*. If the caller unlocked
the key at once, the key's next write could overlap with the abandoned one. So a `LockedWrite` sends the write in a task of its own,
which keeps waiting for the response after the caller has left.

`_sender` creates the `LockedWrite`, and keeps the key's lock until the future `ended` is done. That is when one of these happens:

    the server responds, or closes the connection
    the write is canceled before a server has received it
    the write is abandoned, and its time limit passes
    the system is closed, which lets its session expire

The task itself can be canceled too, because `asyncio.run` cancels all tasks at its end. No response can arrive after that, but the
server may still be running the write. So the key then stays locked until the time limit.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

_log = logging.getLogger("synod.service")


class LockedWrite:
    """One write, which starts when this object is created.

    Args:
        sending: sends the write, and returns its response.
        abandon: is called when nobody waits for the response any more. It prevents further requests, such as that of a redirect.
            It returns the end of the time limit on the event loop's clock, or None if no server is running the write.
        address: the server's URL, for the log.
        write_s_max: the length of the time limit, for the log.

    Attributes:
        task: runs `sending`.
        ended: done when the key may be unlocked.
    """

    def __init__(
        self, sending: Coroutine[Any, Any, Any], abandon: Callable[[], float | None], address: str, write_s_max: float
    ) -> None:
        self.task = asyncio.create_task(sending)
        self.ended: asyncio.Future[None] = self.task.get_loop().create_future()
        self._abandon = abandon
        self._address = address
        self._write_s_max = write_s_max
        self._time_limit: asyncio.TimerHandle | None = None  # starts when the write is abandoned
        self.task.add_done_callback(self._on_task_done)

    async def response(self) -> Any:  # noqa: ANN401 -- httpx's type or httpx2's
        """Return the response. If the caller stops waiting while a server has the write, the task continues."""
        try:
            await asyncio.wait([self.task])  # unlike `await self.task`, this does not pass a cancellation on
        except asyncio.CancelledError:
            self._stop_waiting()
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

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        if task.cancelled():
            self._stop_waiting()
            return
        # Keep asyncio from logging an error that nobody has read. A caller that has left knows that the outcome is unknown.
        task.exception()
        self.end()

    def _stop_waiting(self) -> None:
        """Abandon the write. It ends now if no server is running it, and otherwise at the time limit at the latest."""
        if self.ended.done():
            self.end()  # the task may have survived its first cancellation
            return
        if self._time_limit is not None:  # it was abandoned before
            return
        deadline = self._abandon()
        if deadline is None:
            self.end()
        else:
            self._time_limit = self.task.get_loop().call_at(deadline, self._give_up)

    def _give_up(self) -> None:
        """End an abandoned write whose time limit has passed, so that a hung server cannot block the key forever."""
        self.end()
        _log.warning(
            "%s has not responded to a write within %g s, so the key is unlocked, and its next write may overlap. "
            "If writes take that long, set request_timeout above the longest one.",
            self._address,
            self._write_s_max,
        )
