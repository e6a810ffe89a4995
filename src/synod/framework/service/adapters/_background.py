"""Runs the background tasks of a write only after its changes are saved.

Without middleware, a failed save raises an exception before the framework reaches the tasks. Middleware can hold the response
back, catch that exception, or replace the response. It may also wait for the view to return, so a task cannot wait for the
save in its place. It is *postponed* until the application has returned.

FastAPI keeps a view's dependencies open for its tasks, and they can be closed only in the asyncio task that has opened them. So
behind middleware, a view with `BackgroundTasks` runs in an asyncio task of its own, which can wait while the middleware continues.
Any other view stays in the asyncio task of its middleware, because the two may share something by task, such as a database session.
If such a view gives its response a `background` itself, and that task is postponed, the view's dependencies end before it.
"""

# ruff: noqa: ANN401 -- classes and objects of the frameworks

import asyncio
import importlib
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AsyncExitStack
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from synod.framework.http.asgi import Scope
from synod.framework.runs import current_gate
from synod.framework.service.saving import SavingResponse, current_response
from synod.runtime.libraries import part_of

from ._watch import Watch, current_watch


def gate_task(call: Any) -> Any:
    """Wrap a coroutine function that a framework calls after a response."""

    async def confirmed(target: object) -> None:
        if (gate := current_gate()) is not None:
            await gate.confirm()
        if (response := current_response()) is not None:
            response.before_background_task()
        await call(target)

    async def gated(target: object) -> None:
        response, watch = current_response(), current_watch()
        if not getattr(target, "tasks", True):
            await call(target)
        elif response is None or (watch is not None and watch.is_inside_view):  # the view itself awaits it
            await confirmed(target)
        elif not response.has_ended and response.postponed is not None:
            task = partial(_run_if_saved, response, watch, copy_context(), partial(confirmed, target))
            if watch is not None and watch.pause is not None:
                await watch.pause()
                await task()
            elif watch is not None and response.is_begun and not watch.has_ended:  # the client has left the stream
                await task()
            else:
                response.postponed.append(task)
        elif not response.is_withdrawn(is_of_view=watch is not None):
            await confirmed(target)

    return gated


async def _run_if_saved(
    response: SavingResponse, watch: Watch | None, context: Context, task: Callable[[], Coroutine[Any, Any, None]]
) -> None:
    if response.is_accepted and not response.is_withdrawn(is_of_view=watch is not None):
        await asyncio.create_task(task(), context=context)


def may_pause(scope: Scope, response: SavingResponse) -> bool:
    """Return whether a request is for a view of FastAPI that has background tasks, and has passed through middleware."""
    app = scope.get("app")
    has_middleware = getattr(app, "user_middleware", None) or app is not response.app
    if not has_middleware or not hasattr(route := scope.get("route"), "dependant"):
        return False
    included = scope.get("fastapi", {}).get("effective_route_context")  # it has the dependencies of `include_router`
    solved: Any = included if getattr(included, "original_route", None) is route else route
    return _takes_tasks(solved.dependant, getattr(solved.dependency_overrides_provider, "dependency_overrides", {}))


def _takes_tasks(dependant: Any, overrides: Mapping[object, object]) -> bool:
    """Return whether a view or a dependency has a parameter for `BackgroundTasks`, or depends on one that has."""
    if dependant.background_tasks_param_name:
        return True
    for dependency in dependant.dependencies:
        solved = dependency
        if overrides and dependency.call in overrides:
            describe = part_of("fastapi.dependencies.utils:get_dependant")
            solved = describe(path=dependency.path, call=overrides[dependency.call])
        if _takes_tasks(solved, overrides):
            return True
    return False


async def run_pausable(view: Any, watch: Watch, response: SavingResponse) -> None:
    """Run a view until it ends or calls `watch.pause`. It then continues as a postponed task."""
    caller, resumed = asyncio.current_task(), asyncio.Event()
    assert caller is not None
    paused: asyncio.Future[None] = caller.get_loop().create_future()
    uploads = AsyncExitStack()

    async def resume() -> None:
        resumed.set()
        async with uploads:
            await task

    async def pause() -> None:
        assert response.postponed is not None
        if not paused.done():
            if isinstance(files := (watch.scope or {}).get("fastapi_middleware_astack"), AsyncExitStack):
                uploads.push_async_exit(files.pop_all())
            response.postponed.append(resume)
            paused.set_result(None)
        await resumed.wait()

    watch.pause = pause
    task = asyncio.create_task(view, context=caller.get_context())  # middleware sees the variables that the view sets
    try:
        await asyncio.wait([task, paused], return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError:
        task.cancel()
        with importlib.import_module("anyio").CancelScope(shield=True):
            await asyncio.wait([task])
        raise
    if not paused.done():
        task.result()


def gate_callback(callback: Callable[[], object]) -> Callable[[], object]:
    """Wrap a function that a WSGI response calls when it is closed."""
    if (response := current_response()) is None:
        return callback

    async def later(variables: Context) -> None:
        if response.is_accepted and not response.is_withdrawn(is_of_view=True):
            response.before_background_task()
            await asyncio.to_thread(variables.run, callback)

    def gated() -> None:
        if not response.has_ended and response.postponed is not None:
            response.postponed.append(partial(later, copy_context()))
        elif not response.is_withdrawn(is_of_view=True):
            response.before_background_task()
            callback()

    return gated
