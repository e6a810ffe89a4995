"""Runs the background tasks of a write only after its changes are saved.

Without middleware, a failed save raises an exception before the framework reaches the tasks. Middleware can hold the response
back, catch that exception, or replace the response. It may also wait for the view to return, so a task cannot wait for the
save in its place. It is *postponed* until the application has returned.
"""

# ruff: noqa: ANN401 -- classes and objects of the frameworks

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from synod.framework.service.saving import SavingResponse, current_response
from synod.framework.shards import current_gate

from ._watch import current_watch


def gate_task(call: Any) -> Any:
    """Wrap a coroutine function that a framework calls after a response."""

    async def confirmed(target: object) -> None:
        if (gate := current_gate()) is not None:
            await gate.confirm()
        await call(target)

    async def gated(target: object) -> None:
        response, watch = current_response(), current_watch()
        if not getattr(target, "tasks", True):
            await call(target)
        elif response is None or (watch is not None and watch.is_inside_view):  # the view itself awaits it
            await confirmed(target)
        elif not response.has_ended and response.postponed is not None:
            _postpone(response, partial(confirmed, target), None if watch is None else watch.scope)
        elif not response.is_withdrawn:
            await confirmed(target)

    return gated


def _postpone(response: SavingResponse, task: Callable[[], Coroutine[Any, Any, None]], scope: Any) -> None:
    """Keep the task's context variables, and the dependencies with `yield` that FastAPI would close after it."""
    assert response.postponed is not None
    dependencies = AsyncExitStack()
    for name in ("fastapi_middleware_astack", "fastapi_inner_astack"):  # the first closes uploaded files
        if isinstance(stack := (scope or {}).get(name), AsyncExitStack):
            dependencies.push_async_exit(stack.pop_all())
    caller, variables = asyncio.current_task(), copy_context()
    assert caller is not None

    async def finish() -> None:
        async with dependencies:
            if response.is_begun and not response.is_withdrawn:
                await _in_context(variables, task)

    async def finish_as_caller() -> None:
        """A dependency can reset a context variable only in the context that has set it."""
        await (finish() if asyncio.current_task() is caller else _in_context(caller.get_context(), finish))

    response.postponed.append(finish_as_caller)


async def _in_context(context: Context, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    await asyncio.create_task(work(), context=context)


def gate_callback(callback: Callable[[], object]) -> Callable[[], object]:
    """Wrap a function that a WSGI response calls when it is closed."""
    if (response := current_response()) is None:
        return callback

    async def later(variables: Context) -> None:
        if response.is_begun and not response.is_withdrawn:
            await asyncio.to_thread(variables.run, callback)

    def gated() -> None:
        if not response.has_ended and response.postponed is not None:
            response.postponed.append(partial(later, copy_context()))
        elif not response.is_withdrawn:
            callback()

    return gated
