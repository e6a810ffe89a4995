"""The iterator of `Service.watch`. It is a class because a generator would end when one of its steps times out.

It adds no route or wire format, so the application controls authentication. A watcher holds no key, so the move of a
shard does not interrupt it.
"""

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from typing import Final, Self, cast

from synod.base import SynodError
from synod.framework.runs import Run, run_if_any
from synod.framework.state.changes import Subscription
from synod.framework.state.models import as_model

from .hosting import on_loop, release_with_request

_log = logging.getLogger("synod.state")

HELD_S: Final = 1.0
"""How long a write may wait for a change of its own key before a warning."""


class StateWatch[T]:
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
