"""The iterators that `watch` returns. They are no generators, because a generator would end silently after one error.

An iterator passes its latest result back to its source. So a result that an interrupt has kept from the caller is returned again.
"""

import asyncio
import contextlib
import weakref
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any, Final, cast

from synod.base import BadArguments, NotApplied, OutcomeUnknown, SessionExpired
from synod.client import Unavailable
from synod.client._internal import arguments
from synod.framework.key_locks import Key
from synod.framework.state import StateChange
from synod.framework.state.changes import Feed, FeedSubscription, Shared, Subscription
from synod.framework.state.models import decode

from ._open_system import OpenSystem
from .replicas import key_of, state_key, value_in
lazy from ._system_connection import SystemConnection

_RETRY_S: Final = 0.5


class _KeySource:
    """The states of one key."""

    def __init__(self, system: SystemConnection, key: Key, *, retry: bool) -> None:
        if not retry:
            system.backend.check_majority()
        self._subscription, self._retry = Subscription(system.watchers(), state_key(key)), retry
        self.close = self._subscription.close

    async def after(self, seen: bytes | None) -> bytes | None:
        while self._retry:
            with contextlib.suppress(Unavailable, SessionExpired, OutcomeUnknown):  # the client logs the outage
                return await self._subscription.next_state(seen)
            await asyncio.sleep(_RETRY_S)
        return await self._subscription.next_state(seen)

    def item_of(self, state: bytes) -> object:
        return value_in(decode(state))


class _PrefixSource:
    """The changes of the keys with a prefix. All such sources of a system share one more connection."""

    def __init__(self, system: SystemConnection, prefix: str) -> None:
        watchers, options = system.watchers(), system.options

        def make_feed(shared: Shared, known: Mapping[str, str]) -> Feed:
            assert options.state is not None
            tree = shared.tree
            return Feed(tree.cell, tree.connect, options.state, options.state_name, state_key(prefix), known, shared)

        self._feed = FeedSubscription(watchers, watchers.shared_client.use, make_feed, {})
        self._changes: deque[StateChange] = deque()
        self._batches = 0
        self.close = self._feed.close

    async def after(self, seen: StateChange | None) -> StateChange | None:
        if self._changes and self._changes[0] is seen:
            self._changes.popleft()
        while not self._changes and not self._feed.has_ended:
            received = self._batches
            batch = await self._feed.next_batch(received)
            self._changes, self._batches = deque(batch or ()), received + 1
        return None if self._feed.has_ended else self._changes[0]

    def item_of(self, change: StateChange) -> object:
        return key_of(change.key), value_in(change.state)


def _source(
    system: SystemConnection, key: Key | None, prefix: str | None, *, retry: bool
) -> _KeySource | _PrefixSource:
    system.check_names("watch")
    if key is not None and prefix is None:
        return _KeySource(system, key, retry=retry)
    if key is None and prefix is not None:
        return _PrefixSource(system, arguments.text(prefix, "a prefix"))
    raise BadArguments('watch needs either a key or a prefix, as in watch("mode") or watch(prefix="workers/")')


class AsyncWatch[T](AsyncIterator[T]):
    """The changes of a key or prefix. Create it on the system's event loop. Garbage collection ends its subscription."""

    def __init__(self, connection: SystemConnection, key: Key | None, prefix: str | None, *, retry: bool) -> None:
        self._connection = connection
        self._source = _source(connection, key, prefix, retry=retry)
        self._seen: Any = None
        self.close = weakref.finalize(self, self._source.close)

    async def __anext__(self) -> T:
        self._connection.check_loop()
        self._seen = await self._source.after(self._seen)
        if self._seen is None:
            raise StopAsyncIteration
        return cast("T", self._source.item_of(self._seen))

    async def aclose(self) -> None:
        """End the iteration."""
        self.close()


class BlockingWatch[T](Iterator[T]):
    """The changes of a key or prefix, for a thread."""

    def __init__(self, system: object, opened: OpenSystem, key: Key | None, prefix: str | None, *, retry: bool) -> None:
        async def subscribe() -> _KeySource | _PrefixSource:
            return _source(opened.connection, key, prefix, retry=retry)

        self._system = system  # otherwise garbage collection could close it, and end the iteration
        self._opened = opened
        self._source = opened.loop.run(subscribe())
        self._seen: Any = None
        self.close = weakref.finalize(self, self._source.close)

    def __next__(self) -> T:
        try:
            self._seen = self._opened.loop.run(self._source.after(self._seen))
        except NotApplied, OutcomeUnknown:
            if self._opened.close.alive:
                raise
            self._seen = None
        if self._seen is None:
            raise StopIteration
        return cast("T", self._source.item_of(self._seen))
