"""A timeout that starts no timer unless the operation has to wait.

`asyncio.timeout` takes several microseconds to set and cancel its timer. Most calls of a server's `receive` and `send`
return without waiting: the body of a small request arrives with its headers, and the kernel accepts a small response
immediately. So the operation is started first, and the timer is set only if the operation suspends.

A keyed write takes the first step itself, which saves a coroutine for each message, and then calls `finish_within`.
"""

import asyncio
import types
from collections.abc import Awaitable, Generator
from typing import Any, Final

DONE: Final = sentinel("DONE")
"""The default for `next(steps, DONE)`, which tells that an operation without a result has finished."""


async def lazy_timeout[T](seconds: float, work: Awaitable[T]) -> T:
    """Await `work` for at most `seconds`.

    Raises:
        TimeoutError: `work` took longer, and was cancelled.
    """
    steps: Any = (work if type(work) is types.CoroutineType else awaited(work)).__await__()
    try:
        waits_for = steps.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    return await finish_within(seconds, steps, waits_for)  # type: ignore[no-any-return]  # the result of `work`


async def awaited[T](work: Awaitable[T]) -> T:
    """Turn an awaitable into a coroutine. Others, such as Granian's, need not have `send` and `throw`."""
    return await work


async def finish_within(seconds: float, steps: Any, waits_for: object) -> Any:  # noqa: ANN401 -- the result of the steps
    """Await the rest of a coroutine's `steps`, of which the first has suspended with `waits_for`."""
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
