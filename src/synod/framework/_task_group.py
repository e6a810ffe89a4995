"""Runs coroutines together for a caller that retries after their errors.

`asyncio.TaskGroup` does not suit such a caller, because it wraps an error in an `ExceptionGroup`.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any


async def run_together(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run each coroutine in a task. If one fails, cancel the others, wait for them, and raise its error.

    A cancellation of the caller also ends all tasks, and is raised instead of their errors.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in tasks:
        if task in ended:
            task.result()
