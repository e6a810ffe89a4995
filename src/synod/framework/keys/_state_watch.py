"""The iterator of `Service.watch`. It is a class because a generator would end when one of its steps times out."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final, Generic, Self, TypeVar, cast
from weakref import WeakSet

from synod.base import SynodError
from synod.framework.service.hosting import on_loop
from synod.framework.shards import Run, run_if_any
from synod.framework.state.changes import FeedSubscription, Subscription
from synod.framework.state.models import as_model

T = TypeVar("T")

_log = logging.getLogger("synod.state")

HELD_S: Final = 1.0
"""How long a write may wait for a change of its own key before a warning."""


class RequestWatches:
    """Releases the keys that a request has begun to watch, from this object's creation until `end`.

    Frameworks leave the generator of an aborted stream to the garbage collector, which may not run for hours. The watches
    are suspended instead of closed, so a task that outlives the request can continue to iterate.
    """

    __slots__ = ("_before", "_subscriptions")

    def __init__(self) -> None:
        self._subscriptions: WeakSet[Subscription | FeedSubscription] | None = None  # most requests have none
        self._before = _REQUEST.set(self)

    def add(self, subscription: Subscription | FeedSubscription) -> None:
        """Note a watch that has begun."""
        if self._subscriptions is None:
            self._subscriptions = WeakSet()
        self._subscriptions.add(subscription)

    def end(self) -> None:
        """Note that the request has ended."""
        subscriptions, self._subscriptions = self._subscriptions, None
        for subscription in subscriptions or ():
            subscription.suspend()
        if _REQUEST.get() is self:  # an abandoned coroutine is closed in another context
            _REQUEST.reset(self._before)
        del self._before  # it refers to the connection's previous request


_REQUEST: Final[ContextVar[RequestWatches | None]] = ContextVar("synod.watches", default=None)


def release_with_request(subscription: Subscription | FeedSubscription) -> None:
    """Suspend a subscription at the end of the current request, if there is one."""
    if (request := _REQUEST.get()) is not None:
        request.add(subscription)


class StateWatch(Generic[T]):
    """The states of one key, for a caller on any event loop. Concurrent steps are serialized.

    Args:
        subscribe: called in the first step.
        model: the class of the values; None yields dicts.
    """

    def __init__(self, subscribe: Callable[[], Awaitable[Subscription]], model: type[T] | None) -> None:
        self._subscribe = subscribe
        self._model = model
        self._subscription: Subscription | None = None
        self._seen: bytes | None = None  # kept on the caller's side, so a value lost between two loops comes again
        self._step = asyncio.Lock()
        self._is_closed = False
        self._warning: asyncio.TimerHandle | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        async with self._step:
            if self._subscription is None and not self._is_closed:
                self._subscription = await self._subscribe()
                release_with_request(self._subscription)
            subscription = self._subscription
            if subscription is None or self._is_closed or subscription.has_ended:
                raise StopAsyncIteration
            if self._warning is None and self._seen is not None and (run := run_if_any()) is not None:
                self._warning = asyncio.get_running_loop().call_later(HELD_S, _warn_if_held, run, subscription)
            try:
                self._seen = await on_loop(subscription.watchers.loop, subscription.next_state(self._seen))
            except SynodError:
                self._seen = None  # a caller that continues learns of the recovery, even if the state is the same
                raise
            if self._warning is not None:
                self._warning.cancel()
            if self._seen is None:
                raise StopAsyncIteration
            state = json.loads(self._seen)
            return cast("T", state) if self._model is None else as_model(subscription.key, state, self._model)

    async def aclose(self) -> None:
        """Stop watching. A step that is waiting ends the iteration."""
        self._is_closed = True
        if self._subscription is not None:
            self._subscription.close()
            await asyncio.sleep(0)  # the key then no longer counts toward the limit

    def __del__(self) -> None:
        if self._subscription is not None:
            self._subscription.close()


def _warn_if_held(run: Run, subscription: Subscription) -> None:
    """Warn, but do not raise: the watcher may be a task that the write has started and does not wait for."""
    if not run.loss and not subscription.has_ended and run.service + subscription.key in run.chain:
        _log.warning(
            "a write is watching the key that it holds: %.100r. Other writes cannot change the key until this write "
            "ends. Call app.watch in a GET route or a WebSocket instead.",
            subscription.key,
        )
