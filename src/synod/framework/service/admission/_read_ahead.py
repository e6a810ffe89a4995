"""Reads the body of a write while the request waits.

uvicorn discards a body when its caller leaves, but the write may still have to run. And uvicorn stops reading a connection
after 64 KiB that nobody has asked for, so it would not notice that the caller has left.
"""

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import Final

from synod.framework.http.asgi import Message, Receive, Scope

BODY_BYTES_MAX: Final = 4 << 20
TOTAL_BYTES_MAX: Final = 64 << 20
"""Reading stops at these sizes of one body and of all bodies. The rest of a body stays with its caller until the request starts."""

UNAWAITED_S: Final = 1.0
"""A caller that leaves a write within this time did not want the response, like a page that is being closed."""


def is_too_large(scope: Scope) -> bool:
    """Return whether a request declares a body that cannot be read ahead."""
    length = dict(scope["headers"]).get(b"content-length", b"")
    return bool(length.isdigit() and float(length) > BODY_BYTES_MAX)


@dataclass(slots=True)
class BodyBudget:
    """The memory that the bodies of waiting requests share."""

    free_bytes: int = TOTAL_BYTES_MAX


class ReadAhead:
    """The body of one request. It is read from this object's creation until `stop`."""

    def __init__(self, receive: Receive, budget: BodyBudget) -> None:
        self._receive = receive
        self._budget = budget
        self._messages: deque[Message] = deque()
        self._bytes = 0
        self._is_stopped = False
        self._disconnect_at = 0.0
        self._reader = asyncio.create_task(self._read())

    async def _read(self) -> None:
        while not self._is_stopped and self._bytes < BODY_BYTES_MAX and self._budget.free_bytes > 0:
            message = await self._receive()
            self._messages.append(message)
            if not self._is_stopped:
                size = len(message.get("body", b""))
                self._bytes += size
                self._budget.free_bytes -= size
            if not message.get("more_body"):
                return

    def stop(self, *, has_caller_left: bool) -> None:
        """End the wait. A read that is under way continues, because outer middleware could lose data if it were canceled."""
        self._is_stopped = True
        self._budget.free_bytes += self._bytes
        if has_caller_left:  # Django cancels a request at the disconnect, which must not come before its view starts
            self._disconnect_at = asyncio.get_running_loop().time() + UNAWAITED_S

    async def receive(self) -> Message:
        """The `receive` function for the application."""
        if not self._messages:
            await asyncio.shield(self._reader)
        if self._messages:
            return self._messages.popleft()
        if (delay_s := self._disconnect_at - asyncio.get_running_loop().time()) > 0:
            await asyncio.sleep(delay_s)
        return await self._receive()

    def close(self) -> None:
        """Note that the request has ended."""
        self._reader.cancel()
