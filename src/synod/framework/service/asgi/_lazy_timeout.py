"""A timeout that starts no timer unless the operation has to wait.

`asyncio.timeout` takes several microseconds to set and cancel its timer. Most calls of a server's `receive` and `send`
return without waiting: the body of a small request arrives with its headers, and the kernel accepts a small response
immediately. So the operation is started first, and the timer is set only if the operation suspends.
"""

from __future__ import annotations

import asyncio
import types
from collections.abc import Awaitable, Generator
from typing import Any, Final, TypeVar

T = TypeVar("T")

_DONE: Final = object()


async def lazy_timeout(seconds: float, work: Awaitable[T]) -> T:
    """Await `work` for at most `seconds`.

    Raises:
        TimeoutError: `work` took longer, and was cancelled.
    """
    steps: Any = _as_coroutine(work).__await__()
    try:
        waits_for = steps.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    return await _finish(seconds, steps, waits_for)  # type: ignore[no-any-return]  # the result of `work`


def begin_with_lazy_timeout(seconds: float, work: Awaitable[None]) -> Awaitable[None] | None:
    """A cheaper `lazy_timeout` for work without a result: return None if it has finished, else the rest to await."""
    steps = _as_coroutine(work).__await__()
    waits_for = next(steps, _DONE)
    return None if waits_for is _DONE else _finish(seconds, steps, waits_for)


def _as_coroutine(work: Awaitable[T]) -> Awaitable[T]:
    """Other awaitables, such as Granian's, need not have `send` and `throw`."""
    return work if type(work) is types.CoroutineType else _awaited(work)


async def _awaited(work: Awaitable[T]) -> T:
    return await work


async def _finish(seconds: float, steps: Any, waits_for: object) -> Any:  # noqa: ANN401 -- the result of the steps
    async with asyncio.timeout(seconds):
        return await _resume(steps, waits_for)


@types.coroutine
def _resume(steps: Any, waits_for: object) -> Generator[Any, Any, Any]:  # noqa: ANN401 -- what `yield from` takes
    """Do what `yield from steps` does, after the first step has given `waits_for`."""
    while True:
        try:
            sent = yield waits_for
        except BaseException as error:  # noqa: BLE001 -- `steps` decides what becomes of it
            step, sent = steps.throw, error
        else:
            step = steps.send
        try:
            waits_for = step(sent)
        except StopIteration as done:
            return done.value
