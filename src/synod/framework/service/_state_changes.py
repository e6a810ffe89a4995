"""The iterator of `Service.changes`. It is a class because a generator would end when one of its steps times out."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Self

from synod.base import UserError
from synod.framework.state import StateChange
from synod.framework.state.changes import FeedSubscription

from .hosting import on_loop, release_with_request


class StateChanges:
    """The batches of one feed, for a caller on any event loop. Concurrent steps are serialized.

    Args:
        subscribe: called in the first step.
    """

    def __init__(self, subscribe: Callable[[], Awaitable[FeedSubscription]]) -> None:
        self._subscribe = subscribe
        self._subscription: FeedSubscription | None = None
        self._received = 0  # counted on the caller's side, so a batch lost between two loops comes again
        self._step = asyncio.Lock()
        self._is_closed = False
        self._pid = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[StateChange]:
        if self._is_inherited:
            raise UserError("this feed was started before a fork, and belongs to the parent. Call app.changes again.")
        async with self._step:
            if self._subscription is None and not self._is_closed:
                self._pid = os.getpid()
                self._subscription = await self._subscribe()
                release_with_request(self._subscription)
            subscription = self._subscription
            if subscription is None or self._is_closed or subscription.has_ended:
                raise StopAsyncIteration
            batch = await on_loop(subscription.watchers.loop, subscription.next_batch(self._received))
            if batch is None:
                raise StopAsyncIteration
            self._received += 1
            return batch

    async def aclose(self) -> None:
        """Close the feed's connection. A step that is waiting ends the iteration."""
        self._is_closed = True
        if (subscription := self._subscription) is not None and not self._is_inherited:
            subscription.close()
            if subscription.watchers.loop.is_running():
                await on_loop(subscription.watchers.loop, subscription.wait_closed())

    @property
    def _is_inherited(self) -> bool:
        return self._subscription is not None and self._pid != os.getpid()

    def __del__(self) -> None:
        if self._subscription is not None and not self._is_inherited:
            self._subscription.close()


def checked_etags(known: object) -> dict[str, str]:
    """Return a copy of the argument `known`, or raise `UserError`."""
    if known is None:
        return {}
    if not isinstance(known, Mapping):
        raise UserError(f"known must be a dict from each key of your copy to its etag, got {type(known).__name__}")
    for key, etag in known.items():
        if not (isinstance(key, str) and isinstance(etag, str)):
            raise UserError(
                f"the keys and etags in known must be strings, but {key!r:.100} has the type {type(key).__name__}, and "
                f'its etag has the type {type(etag).__name__}. Decode bytes, and pass "" for an etag that you do not know.'
            )
    return dict(known)
