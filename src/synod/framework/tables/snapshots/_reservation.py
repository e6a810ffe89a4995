"""Keeps two calls in one process from changing the same part of a caller's dict, list or set at the same time.

A call checks for a conflict before its commit, and merges its changes after the commit (see `_collections`). Another call that changed
the same part in between would go unnoticed. So each call *reserves* its parts from the check until the merge, and other calls wait.

The calls may run in different threads and event loops. So the state is global, and a call waits for a thread-safe future.
"""

import asyncio
import threading
from collections.abc import Hashable
from concurrent.futures import Future
from typing import Final

type Part = tuple[int, Hashable]
"""The `id` of a collection, and a key of that dict or a member of that set. A list is one part, with None in place of a key."""

_lock: Final = threading.RLock()
"""Guards the two variables below. It is reentrant, because the garbage collector may end a call, and so `release`, at any moment."""

_reserved: Final[set[Part]] = set()
"""The parts that any reservation holds."""

_waiting: Final[dict[Reservation, tuple[set[Part], Future[None]]]] = {}
"""The reservations that wait, with the oldest first. Each has the parts that it wants, and a future that is done once it has them."""


class Reservation:
    """The parts that one call holds. Always `release` it, even if `take` was canceled."""

    def __init__(self) -> None:
        self._parts: set[Part] = set()

    async def take(self, parts: set[Part]) -> None:
        """Reserve all parts at once, and wait for that if another call holds any of them."""
        with _lock:
            if _reserved.isdisjoint(parts - self._parts):
                self._hold(parts)
                return
            self.release()  # hold nothing while waiting, so that two calls cannot wait for each other
            granted = Future[None]()
            _waiting[self] = (parts, granted)
        # Without the shield, a cancellation would cancel `granted`, and the `release` of another call could not set it.
        await asyncio.shield(asyncio.wrap_future(granted))

    def _hold(self, parts: set[Part]) -> None:
        self._parts |= parts
        _reserved.update(parts)

    def release(self) -> None:
        """Stop waiting, and hand the parts that this call holds to the calls that have waited longest.

        Only those calls wake up. Waking all waiting calls to let them compete would take quadratic time.
        """
        with _lock:
            _waiting.pop(self, None)
            if not self._parts:
                return
            _reserved.difference_update(self._parts)
            self._parts = set()
            for waiter, (wanted, granted) in _waiting.copy().items():
                if not _reserved.isdisjoint(wanted):
                    continue
                is_still_waiting = _waiting.pop(waiter, None) is not None  # the garbage collector may have ended it
                if is_still_waiting:
                    waiter._hold(wanted)  # noqa: SLF001 -- the same class
                    granted.set_result(None)
