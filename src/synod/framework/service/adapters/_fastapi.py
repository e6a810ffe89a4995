"""Ends FastAPI's dependencies with `yield` before a write responds, so that the write saves their changes.

FastAPI ends them after the response, in the reverse order of their start. So the response is held back until the last one has
ended. It leaves earlier in three cases:

- A stream or a file may read from a dependency. Such a response is never held.
- A background task may use a dependency, and runs right after its response. That response is not held either.
- A dependency that has yielded a database session may commit it. The response leaves before that dependency ends, so a restart
  or a failed save still reaches the dependency as an exception, and rolls the session back.

Only the view's own response is held. Middleware sends its responses with the same scope, while the view may be waiting for them.
"""

# ruff: noqa: ANN401 -- classes and objects of the framework

import importlib
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final, NamedTuple

from synod.framework.http.asgi import Receive, Scope, Send
from synod.framework.service.saving import current_response

from ._patch import Patch
from ._starlette import has_own_views
from ._watch import Watch, current_watch


class _Held(NamedTuple):
    """The view that has opened a stack of dependencies, and what sends the response that waits for the stack."""

    view: Watch | None
    waiting: list[Callable[[], Awaitable[None]]]

    def is_view_responding(self) -> bool:
        """Return whether a response that begins now is the view's. Middleware can respond inside the view's `send`."""
        return self.view is not None and self.view is current_watch() and not self.view.has_begun


_held: Final[dict[AsyncExitStack | None, _Held]] = {}
"""For each stack of a write's dependencies that is open."""


async def _release(stack: AsyncExitStack, _kind: object, error: BaseException | None, _trace: object) -> None:
    waiting = _held[stack].waiting
    while waiting:
        respond = waiting.pop()
        if error is None:
            await respond()


def _note_dependency(solve: Any) -> Any:
    async def solving(*, stack: AsyncExitStack, **arguments: Any) -> Any:
        if current_response() is None:
            return await solve(stack=stack, **arguments)
        if stack not in _held:
            _held[stack] = _Held(current_watch(), [])
            stack.callback(_held.pop, stack)
            stack.push_async_exit(partial(_release, stack))
        value = await solve(stack=stack, **arguments)
        if hasattr(type(value), "rollback") or hasattr(type(value), "execute"):  # a session, connection or cursor
            stack.push_async_exit(partial(_release, stack))
        return value

    return solving


def _hold_response(respond: Any) -> Any:
    async def holding(self: Any, scope: Scope, receive: Receive, send: Send) -> None:
        held = _held.get(scope.get("fastapi_inner_astack"))
        if held is not None and held.is_view_responding() and _may_wait(self):
            held.waiting.append(partial(respond, self, scope, receive, send))
        else:
            await respond(self, scope, receive, send)

    return holding


def _may_wait(response: Any) -> bool:
    has_tasks = response.background and getattr(response.background, "tasks", True)
    return response.status_code < 400 and not has_tasks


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
