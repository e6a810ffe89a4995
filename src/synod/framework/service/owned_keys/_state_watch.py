"""The iterator of `Service.watch`. It is a class because a generator would end when one of its steps times out."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Generic, Self, TypeVar, cast

from synod.base import SynodError
from synod.framework.state import Subscription, as_model

from ._stateful import on_loop

T = TypeVar("T")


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

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        async with self._step:
            if self._subscription is None and not self._is_closed:
                self._subscription = await self._subscribe()
            subscription = self._subscription
            if subscription is None or self._is_closed or subscription.has_ended:
                raise StopAsyncIteration
            try:
                self._seen = await on_loop(subscription.watchers.loop, subscription.next_state(self._seen))
            except SynodError:
                self._seen = None  # a caller that continues learns of the recovery, even if the state is the same
                raise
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
