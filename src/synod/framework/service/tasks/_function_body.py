"""Runs the application's code of a task or another function: a `def` function in a thread, and neither kind with the power to exit."""

import asyncio
import inspect
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Any

from synod.base import UserError
from synod.framework._django_connections import DJANGO_DB_MODULE, with_fresh_connections
from synod.framework.tables import Restart
from synod.framework.tables.orm import HeldSql


class FunctionExited(RuntimeError):
    """Replaces its cause, such as `SystemExit`, which would stop the event loop or pass every error handler."""


class FunctionBody:
    """One function. It has its own threads, started on demand, so that it cannot starve handlers or other functions."""

    def __init__(self, function: Callable[..., Any], threads_max: int) -> None:
        if not callable(function) or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UserError(f"{function!r} must be a `def` or `async def` function without `yield`")
        self._function = function
        is_async = inspect.iscoroutinefunction(function)
        self._threads = None if is_async else ThreadPoolExecutor(threads_max, "synod-function")

    async def run(self, bound: inspect.BoundArguments) -> Any:  # noqa: ANN401 -- what the function returns
        """Return the function's result."""
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        # Inside an attempt that holds its SQL, the connections belong to that attempt.
        has_own_connections = DJANGO_DB_MODULE in sys.modules and HeldSql.is_wanted()
        function = with_fresh_connections(self._function) if has_own_connections else self._function
        try:
            if self._threads is None:
                return await function(*bound.args, **bound.kwargs)
            in_thread = self._threads.submit(copy_context().run, self._in_thread, function, bound)
            result = await asyncio.wrap_future(in_thread)
            return await result if inspect.isawaitable(result) else result  # a `def` decorator around `async def`
        except Exception, asyncio.CancelledError, Restart:
            raise
        except BaseException as error:
            if asyncio.current_task(loop) is not task:  # an abandoned coroutine is being closed
                raise
            if isinstance(error, BaseExceptionGroup) and error.subgroup(Restart):
                raise
            raise FunctionExited(f"the function raised {error!r}") from error

    def _in_thread(self, function: Callable[..., Any], bound: inspect.BoundArguments) -> object:
        try:
            return function(*bound.args, **bound.kwargs)
        except (StopIteration, GeneratorExit) as error:  # a future cannot pass these to a coroutine
            raise FunctionExited(f"the function raised {error!r}") from error
