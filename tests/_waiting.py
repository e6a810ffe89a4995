"""Waiting for a condition that nothing announces, such as the state of another process."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

PATIENCE_S = 60.0
"""Longest wait for anything; a test that waits so long has failed."""


def wait_for[T](condition: Callable[[], T], what: str = "", patience_s: float = PATIENCE_S) -> T:
    """Block until `condition` returns a true value, and return that value.

    Raises:
        AssertionError: `patience_s` has passed. The message names `what`, or else the line that defines the condition.
    """
    began = time.monotonic()
    while not (found := condition()):
        passed_s = time.monotonic() - began
        if passed_s >= patience_s:
            raise _timed_out(condition, what, patience_s, found)
        time.sleep(min(0.01 + passed_s / 10, 0.1))  # polling costs each replica some milliseconds of CPU
    return found


async def wait_until(
    condition: Callable[[], Any], what: str = "", patience_s: float = PATIENCE_S, *, every_s: float = 0.005
) -> Any:
    """Like `wait_for`, on the event loop's clock, which may be virtual. `condition` may return an awaitable."""
    clock = asyncio.get_running_loop().time
    began = clock()
    while True:
        found = condition()
        if inspect.isawaitable(found):
            found = await found
        if found:
            return found
        if clock() - began >= patience_s:
            raise _timed_out(condition, what, patience_s, found)
        await asyncio.sleep(every_s)


def _timed_out(condition: Callable[[], object], what: str, patience_s: float, found: object) -> AssertionError:
    code = getattr(condition, "__code__", None)
    what = what or (f"the condition at {code.co_filename}:{code.co_firstlineno}" if code else repr(condition))
    return AssertionError(f"timed out after {patience_s:g} s waiting for {what}; the last result was {found!r}")


async def cancel_after(task: asyncio.Task[Any], steps: int) -> bool:
    """Cancel a task once, after so many steps of the event loop. Return whether that has ended it."""
    for _ in range(steps):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task], timeout=PATIENCE_S)
    has_ended = task.cancelled()
    await wait_until(lambda: not task.cancel(), "the end of the task")  # or the event loop could not be closed
    return has_ended
