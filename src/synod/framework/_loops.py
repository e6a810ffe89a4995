"""Crosses from the event loop or the thread of a caller to the event loop of its instance."""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import CancelledError
from typing import Any

from synod.base import OutcomeUnknown, UserError
from synod.runtime import platform


async def on_loop[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the instance's event loop. A `def` handler may be calling through `asyncio.run`."""
    if loop is asyncio.get_running_loop():
        return await work
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))


def wait_on[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the instance's event loop, and block this thread until it has ended."""
    future = asyncio.run_coroutine_threadsafe(work, loop)
    try:
        return platform.result_of(future)
    except CancelledError:
        raise OutcomeUnknown("the instance has stopped while this thread was waiting for it") from None
    except KeyboardInterrupt:  # an interactive shell continues
        future.cancel()
        raise


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop of this thread, if it is running one."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def refuse_event_loop(what: str, advice: str) -> None:
    """Raise `UserError` if blocking would stop an event loop."""
    if running_loop() is not None:
        raise UserError(f"{what}, and would block the event loop of `async def` code. Nothing was done. {advice}")
