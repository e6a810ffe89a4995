"""Ends FastAPI's dependencies with `yield` before a write responds, so that the write saves their changes.

FastAPI ends them after the response, in the reverse order of their start. So the response is held back until the last one has
ended. It leaves earlier in three cases:

- A stream or a file may read from a dependency. Such a response is never held.
- A background task may use a dependency, and runs right after its response. That response is not held either.
- A dependency that has yielded a database session may commit it. The response leaves before that dependency ends, so a restart
  or a failed save still reaches the dependency as an exception, and rolls the session back.
"""

# ruff: noqa: ANN401 -- classes and objects of the framework

import importlib
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final

from synod.framework.http.asgi import Receive, Scope, Send
from synod.framework.service.saving import current_response

from ._patch import Patch
from ._starlette import has_own_views

_held: Final[dict[AsyncExitStack | None, list[Callable[[], Awaitable[None]]]]] = {}
"""For each stack of a write's dependencies that is open, what sends the response that waits for it."""


async def _release(stack: AsyncExitStack, _kind: object, error: BaseException | None, _trace: object) -> None:
    waiting = _held[stack]
    while waiting:
        respond = waiting.pop()
        if error is None:
            await respond()


def _note_dependency(solve: Any) -> Any:
    async def solving(*, stack: AsyncExitStack, **arguments: Any) -> Any:
        if current_response() is None:
            return await solve(stack=stack, **arguments)
        if stack not in _held:
            _held[stack] = []
            stack.callback(_held.pop, stack)
            stack.push_async_exit(partial(_release, stack))
        value = await solve(stack=stack, **arguments)
        if hasattr(type(value), "rollback") or hasattr(type(value), "execute"):  # a session, connection or cursor
            stack.push_async_exit(partial(_release, stack))
        return value

    return solving


def _hold_response(respond: Any) -> Any:
    async def holding(self: Any, scope: Scope, receive: Receive, send: Send) -> None:
        waiting = _held.get(scope.get("fastapi_inner_astack"))
        if waiting is None or self.status_code >= 400 or (self.background and getattr(self.background, "tasks", True)):
            await respond(self, scope, receive, send)
        else:
            waiting.append(partial(respond, self, scope, receive, send))

    return holding


def _solves_with(*, old_name: bool) -> bool:
    return (
        has_own_views()
        and hasattr(importlib.import_module("fastapi.dependencies.utils"), "solve_generator") == old_name
    )


PATCHES: Final = (
    Patch(
        "state", "fastapi.dependencies.utils:_solve_generator", _note_dependency, partial(_solves_with, old_name=False)
    ),
    Patch(
        "state", "fastapi.dependencies.utils:solve_generator", _note_dependency, partial(_solves_with, old_name=True)
    ),
    Patch("state", "starlette.responses:Response.__call__", _hold_response),
)
