"""The iterators that `watch` returns. They are no generators, because a generator would end silently after one error."""

from __future__ import annotations

import weakref
from collections.abc import AsyncIterator, Iterator
from typing import Any

from synod.base import NotApplied, OutcomeUnknown
from synod.framework.key_locks import Key
from synod.framework.state.changes import Subscription
from synod.framework.state.models import decode

from ._open_system import OpenSystem
from ._system_connection import SystemConnection
from .replicas import state_key, value_in


class AsyncWatch(AsyncIterator[Any]):
    """The values of one key. Create it on the system's event loop. Garbage collection ends its subscription."""

    def __init__(self, connection: SystemConnection, key: Key) -> None:
        self._connection = connection
        self._subscription = Subscription(connection.watchers(), state_key(key))
        self._seen: bytes | None = None
        self.close = weakref.finalize(self, self._subscription.close)

    async def __anext__(self) -> Any:  # noqa: ANN401 - a stored value
        self._connection.check_loop()
        self._seen = await self._subscription.next_state(self._seen)
        if self._seen is None:
            raise StopAsyncIteration
        return value_in(decode(self._seen))

    async def aclose(self) -> None:
        """End the iteration."""
        self.close()


class BlockingWatch(Iterator[Any]):
    """The values of one key, for a thread."""

    def __init__(self, system: object, opened: OpenSystem, key: Key) -> None:
        async def subscribe() -> Subscription:
            return Subscription(opened.connection.watchers(), state_key(key))

        self._system = system  # otherwise garbage collection could close it, and end the iteration
        self._opened = opened
        self._subscription = opened.loop.run(subscribe())
        self._seen: bytes | None = None
        self.close = weakref.finalize(self, self._subscription.close)

    def __next__(self) -> Any:  # noqa: ANN401 - a stored value
        try:
            self._seen = self._opened.loop.run(self._subscription.next_state(self._seen))
        except (NotApplied, OutcomeUnknown):
            if self._opened.close.alive:
                raise
            self._seen = None
        if self._seen is None:
            raise StopIteration
        return value_in(decode(self._seen))
