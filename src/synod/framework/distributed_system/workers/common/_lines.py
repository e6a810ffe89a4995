"""Decides which waiting request is served next.

Under lasting overload, the oldest request is always about to time out, so strict order would only serve callers that give up
during the work. A line therefore serves the oldest request that can still finish in time. If there is none, it serves the newest.

The margin must be small. With half of the timeout, a line that is long but stable would fail requests that strict order serves.

A request without a timeout keeps its turn, unless other callers have just given up by cancellation. Its patience is then a guess.
If the request proves that guess wrong by staying, it is served next.
"""

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

DURATIONS_KEPT: Final = 8


class Patience(NamedTuple):
    """When a call began, by the event loop's clock, and how long its caller is expected to wait.

    Attributes:
        outage_s: the call's own timeout, for which it outwaits an outage of the workers; 0 without one.
    """

    began: float
    seconds: float
    outage_s: float = 0.0

    def can_finish(self, now: float, durations_s: Iterable[float]) -> bool:
        """Whether the time left covers the longest recent work, with a margin."""
        # Work that exceeds the whole patience must have been of another kind, and would make every request look late.
        comparable_s = [duration for duration in durations_s if duration < self.seconds]
        left_s, margin_s = self.began + self.seconds - now, self.seconds / 10
        return left_s >= max(comparable_s, default=0.0) + margin_s

    def is_outlived(self, now: float) -> bool:
        """Whether the caller has waited far longer than expected."""
        return now > self.began + 2 * self.seconds


UNLIMITED: Final = Patience(0.0, math.inf)


class Line[T]:
    """Tasks that wait for an item."""

    def __init__(self) -> None:
        # Both have the oldest task first. A task moves to `_late` when it can no longer finish in time.
        self._in_time: OrderedDict[asyncio.Future[T], Patience] = OrderedDict()
        self._late: OrderedDict[asyncio.Future[T], Patience] = OrderedDict()

    def __len__(self) -> int:
        return len(self._in_time) + len(self._late)

    async def wait(self, patience: Patience, give_back: Callable[[T], None], *, is_first: bool) -> T:
        """Wait at the end of the line, or at its front. `give_back` takes the item if a cancellation arrives with it."""
        turn: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._in_time[turn] = patience
        self._in_time.move_to_end(turn, last=not is_first)
        try:
            return await turn
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled() and turn.exception() is None:
                give_back(turn.result())
            raise
        finally:
            self._in_time.pop(turn, None)
            self._late.pop(turn, None)

    def serve(self, item: T, durations_s: Iterable[float]) -> bool:
        """Give an item to the next task. Return False if no task waits."""
        while self:
            turn = self._pop_next(asyncio.get_running_loop().time(), durations_s)
            if not turn.done():
                turn.set_result(item)
                return True
        return False

    def _pop_next(self, now: float, durations_s: Iterable[float]) -> asyncio.Future[T]:
        if self._late and next(iter(self._late.values())).is_outlived(now):
            return self._late.popitem(last=False)[0]
        while self._in_time:
            turn, patience = self._in_time.popitem(last=False)
            if patience.can_finish(now, durations_s) or patience.is_outlived(now):
                return turn
            self._late[turn] = patience
        return self._late.popitem()[0]

    def fail(self, make_error: Callable[[], Exception], *, outage_s: float = math.inf) -> None:
        """Raise an error in the waiting tasks, oldest first, except in those that outwait an outage of this length."""
        for turn, patience in (*self._late.items(), *self._in_time.items()):
            if not turn.done() and patience.outage_s <= outage_s:
                turn.set_exception(make_error())


class Slots:
    """A semaphore whose waiting tasks form a `Line`. Tasks with a timeout note in `durations_s` how long they held a slot."""

    def __init__(self, count: int) -> None:
        self.free = count
        self.durations_s: deque[float] = deque(maxlen=DURATIONS_KEPT)
        self._line: Line[None] = Line()

    def take_if_free(self) -> bool:
        """Take a slot without waiting, and return whether there was one."""
        if not self.free:
            return False
        self.free -= 1
        return True

    async def take(self, patience: Patience = UNLIMITED, *, is_first: bool = False) -> None:
        """Take a slot. This does not yield to the event loop if a slot is free."""
        if not self.take_if_free():
            await self._line.wait(patience, lambda _: self.give_back(), is_first=is_first)

    def give_back(self) -> None:
        """Free a slot."""
        if not self._line.serve(None, self.durations_s):
            self.free += 1
