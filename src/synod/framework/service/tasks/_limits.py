"""The limits of a function's stored calls, and the slots that enforce its concurrency."""

import asyncio
from collections import deque
from typing import Final, NamedTuple

from synod.base import UserError

CONCURRENCY: Final = 256
"""With a connection for each call, this is a quarter of the usual limit of open files."""


class CallLimits(NamedTuple):
    """The options `concurrency` and `attempts` of `Service.writes`."""

    concurrency: int | None = None
    attempts: int | None = None

    def checked(self) -> CallLimits:
        """Return these limits, or raise `UserError`."""
        for name, value in self._asdict().items():
            if value is not None and (type(value) is not int or value < 1):
                raise UserError(f"{name} must be a positive integer or None, got {value!r:.100}")
        return self


class Slots:
    """Unlike a semaphore, this reserves nothing for a waiter, whose key may turn out to be busy."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiters: deque[asyncio.Future[None]] = deque()

    def take(self) -> bool:
        """Take a slot if one is free."""
        if not self._free:
            return False
        self._free -= 1
        return True

    def release(self) -> None:
        """Give a slot back."""
        self._free += 1
        self._wake()

    async def wait(self) -> None:
        """Wait until a slot is free. Unless the caller takes it immediately, the next waiter wakes too."""
        if self._free:
            return
        loop = asyncio.get_running_loop()
        self._waiters.append(waiter := loop.create_future())
        try:
            await waiter
        finally:
            self._waiters.remove(waiter)
            loop.call_soon(self._wake)

    def _wake(self) -> None:
        if self._free and self._waiters and not self._waiters[0].done():
            self._waiters[0].set_result(None)
