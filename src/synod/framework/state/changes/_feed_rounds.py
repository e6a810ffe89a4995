"""When a feed reads: in rounds, which a write, a barrier or a timer starts, and which are repeated after an outage."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final

from synod.base import NoNode, SessionExpired
from synod.client import Unavailable
from synod.client._internal import waiting

from ._change_signals import RETRY_S
from ._delay_log import DelayLog
from ._feed_location import ReadAgain

OUTAGES: Final = (*waiting.TRANSIENT_ERRORS, SessionExpired, NoNode)
"""Errors that only delay a feed. The directories of a new state are created after its location."""


class Rounds[Request]:
    """The loop of one feed, and the callers that wait for its next round. Iterate over `run` once.

    Args:
        name: of the service.
        delay_log: if the feed shares one with other feeds.
    """

    def __init__(self, name: str, delay_log: DelayLog | None = None) -> None:
        self._name = name
        self._delay_log = delay_log or DelayLog(name)
        self._clock = asyncio.get_running_loop().time
        self._waiters: dict[asyncio.Future[None], Request] = {}
        self._wakeup = asyncio.Event()
        self._has_ended = False

    async def run[Batch](
        self,
        read: Callable[[list[Request]], AsyncGenerator[Batch]],
        rest: Callable[[float], Awaitable[None]],
        is_over: Callable[[], bool] = lambda: False,
    ) -> AsyncGenerator[Batch]:
        """Yield the batches of all rounds.

        Args:
            read: runs one round, for the requests that were made before it began.
            rest: waits after a round that took so many seconds.
            is_over: ends the iteration, if it returns True between two rounds.
        """
        is_delayed = False
        try:
            while not is_over():
                self._waiters = {waiter: request for waiter, request in self._waiters.items() if not waiter.done()}
                waiters, began = self._waiters.copy(), self._clock()
                try:
                    async with contextlib.aclosing(read([*waiters.values()])) as batches:
                        async for batch in batches:
                            paused = self._clock()
                            yield batch
                            began += self._clock() - paused  # the consumer's time does not count
                except ReadAgain:
                    continue
                except OUTAGES as error:
                    self._delay_log.delayed(error)
                    is_delayed = True
                    await asyncio.sleep(RETRY_S)
                    continue
                if is_delayed:
                    self._delay_log.resumed()
                is_delayed, took_s = False, self._clock() - began
                for waiter in waiters:
                    if not waiter.done():
                        waiter.set_result(None)
                await asyncio.sleep(0)  # see `next`
                await rest(took_s)
        finally:
            self._has_ended = True
            if is_delayed:
                self._delay_log.ended()
            for waiter in self._waiters:
                if not waiter.done():
                    waiter.set_exception(self._ended())

    async def next(self, request: Request) -> None:
        """Wait for the end of a round that begins after this call. The caller resumes before another round begins.

        Raises:
            Unavailable: `run` has ended.
        """
        if self._has_ended:
            raise self._ended()
        waiter = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = request
        self.wake()
        await waiter

    def wake(self) -> None:
        """Make `rest_until` check its condition again."""
        self._wakeup.set()

    async def rest_until(self, is_ready: Callable[[], bool], timeout_s: float) -> None:
        """Wait until a condition holds, a caller waits for a round, or the time is up."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not is_ready() and all(waiter.done() for waiter in self._waiters):
                    self._wakeup.clear()
                    await self._wakeup.wait()

    def _ended(self) -> Unavailable:
        return Unavailable(f"this process has stopped following the data of {self._name}. Try again later.")
