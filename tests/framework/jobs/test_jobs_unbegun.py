"""A run that is stopped before its coroutine has begun."""

import asyncio
import inspect

from synod.framework.jobs._run import _in_task


async def test_a_coroutine_that_never_began_is_closed():
    """Else Python warns that the program has forgotten to await it."""
    coroutine = asyncio.sleep(0)
    run = asyncio.create_task(_in_task(None, coroutine))
    asyncio.get_running_loop().call_soon(run.cancel)  # after the first step of the run, and before that of its work
    await asyncio.wait([run])
    assert run.cancelled()
    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED
