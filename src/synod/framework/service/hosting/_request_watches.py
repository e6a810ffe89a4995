"""Ends the watches of `Service.watch` and `Service.changes` with the request that has begun them."""

from contextvars import ContextVar
from typing import Final
from weakref import WeakSet

from synod.framework.state.changes import FeedSubscription, Subscription
from synod.runtime.contexts import uninherited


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


_REQUEST: Final[ContextVar[RequestWatches | None]] = uninherited(ContextVar("synod.watches", default=None))


def release_with_request(subscription: Subscription | FeedSubscription) -> None:
    """Suspend a subscription at the end of the current request, if there is one."""
    if (request := _REQUEST.get()) is not None:
        request.add(subscription)
