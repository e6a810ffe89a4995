"""Runs a `Feed` in a task, one batch at a time, so that a consumer whose step is cancelled loses nothing."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from typing import Any

from synod.framework.state import StateChange

from ._change_signals import RETRY_S
from ._feed import Feed
from ._feed_rounds import OUTAGES
from ._watchers import Watchers

_log = logging.getLogger("synod.state")


class FeedSubscription:
    """One consumer of a feed. Call `next_batch` on the event loop of `watchers`, and everything else in any thread.

    Args:
        watchers: of the instance, whose end also ends the feed.
        connect: returns a context manager that opens the feed's client.
        make_feed: creates a feed from that client and the etags of the copy.
        known: the etags at the start.
    """

    def __init__[Client](
        self,
        watchers: Watchers,
        connect: Callable[[], contextlib.AbstractAsyncContextManager[Client]],
        make_feed: Callable[[Client, Mapping[str, str]], Feed],
        known: Mapping[str, str],
    ) -> None:
        self.watchers = watchers
        self._connect: Callable[[], contextlib.AbstractAsyncContextManager[Any]] = connect
        self._make_feed: Callable[[Any, Mapping[str, str]], Feed] = make_feed
        self._known = known
        self._task: asyncio.Task[None] | None = None
        self._batch: list[StateChange] = []
        self._produced = 0
        self._has_caught_up = self._is_closed = False
        self._is_wanted = asyncio.Event()
        self._wakeup = asyncio.Event()

    @property
    def has_ended(self) -> bool:
        """Whether the subscription or its instance was closed."""
        return self._is_closed or self.watchers.is_closed or self.watchers.loop.is_closed()

    async def next_batch(self, received: int) -> list[StateChange] | None:
        """Return the batch that follows the first `received` batches, or None at the end.

        Raises:
            SynodError: the feed has failed. The next call starts another one.
        """
        while not self.has_ended:
            if self._produced > received:
                return self._batch
            if self._task is not None and self._task.done():
                task, self._task = self._task, None
                if not task.cancelled():
                    task.result()
            if self._task is None:
                self._task = self.watchers.run_feed(self._run())
                self._task.add_done_callback(self._on_done)
            self._is_wanted.set()
            self._wakeup.clear()
            await self._wakeup.wait()
        return None

    def close(self) -> None:
        """End the subscription."""
        self._is_closed = True
        self.suspend()

    def suspend(self) -> None:
        """Disconnect until `next_batch` needs more. This is deferred, because the garbage collector may call it."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self.watchers.loop.call_soon_threadsafe(self._cancel)

    async def wait_closed(self) -> None:
        """Wait until the feed has left its client, after `close`."""
        if self._task is not None:
            await asyncio.wait([self._task])

    def _cancel(self) -> None:
        if self._task is not None and not self._task.cancelling():
            self._task.cancel()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            task.exception()  # `next_batch` raises it, unless the consumer has left
        self._wakeup.set()

    async def _run(self) -> None:
        while True:
            try:
                await self.watchers.wait_for_token()
                async with self._connect() as client:
                    await self._follow(self._make_feed(client, self._known))
            except OUTAGES as error:
                _log.warning("a feed of changes cannot connect; retrying: %s", error)
                await asyncio.sleep(RETRY_S)

    async def _follow(self, feed: Feed) -> None:
        self._known = feed.known
        async with contextlib.aclosing(feed.batches()) as batches:
            async for batch in batches:
                if batch or not self._has_caught_up:
                    self._has_caught_up |= not batch
                    self._batch, self._produced = batch, self._produced + 1
                    self._is_wanted.clear()
                    self._wakeup.set()
                    await self._is_wanted.wait()
