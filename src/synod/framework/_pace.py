"""Spreads work on many records over turns of the event loop, so that requests and the session's pings run in between.

Work is estimated in bytes of JSON to convert. A clock would make simulations differ from run to run.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

TURN_BYTES: Final = 100_000
"""The work of one turn: some tens of milliseconds with the slowest models."""

RECORD_BYTES: Final = 500
KEY_BYTES: Final = 50
"""What a record costs beyond its state, and what a key without a record costs."""


class Pace:
    """The work of one operation or transaction. Its tasks share each turn."""

    __slots__ = ("_spent", "_turns", "total")

    def __init__(self) -> None:
        self.total = 0
        self._spent = 0  # in the latest turn
        self._turns: deque[asyncio.Event] = deque()  # those that have not begun

    async def spend(self, size: int) -> None:
        """Wait for a turn that is not full, and add some work to it."""
        if self._spent >= TURN_BYTES:
            if not self._turns:
                asyncio.get_running_loop().call_soon(self._begin_turn)
            self._turns.append(asyncio.Event())
            self._spent = 0
        self._spent += size
        self.total += size
        if self._turns:
            await self._turns[-1].wait()

    def _begin_turn(self) -> None:
        self._turns.popleft().set()
        if self._turns:
            asyncio.get_running_loop().call_soon(self._begin_turn)


async def map_keys[T, R](function: Callable[[T], R], keys: Sequence[T]) -> list[R]:
    """Call a cheap function for each of many keys."""
    results: list[R] = []
    step = TURN_BYTES // KEY_BYTES
    for start in range(0, len(keys), step):
        if start:
            await asyncio.sleep(0)
        results += map(function, keys[start : start + step])
    return results


async def gather_in_parts[T, R](request: Callable[[T], Awaitable[R]], items: Sequence[T], at_once: int) -> list[R]:
    """Make a request for each item. All at once would block the event loop, and could exceed their own time limit."""
    results: list[R] = []
    for start in range(0, len(items), at_once):
        results += await asyncio.gather(*map(request, items[start : start + at_once]))
    return results
