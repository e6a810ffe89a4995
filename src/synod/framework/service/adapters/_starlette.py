"""Starlette and FastAPI. A view's exception may be handled inside its route, so `Route.handle` is too far out to watch it."""

# ruff: noqa: ANN401 -- classes and objects of the framework

import functools
import importlib
from types import FunctionType
from typing import Any, Final

from synod.framework.http.asgi import App, Message, Receive, Scope, Send
from synod.framework.service.admission import STEP_TIMER_IN_SCOPE
from synod.framework.service.hosting import expected
from synod.framework.service.routes import ADMISSION_IN_SCOPE
from synod.framework.service.saving import current_response
from synod.runtime.libraries import part_of

from ._background import gate_task, may_pause, run_pausable
from ._bypass import mark_asgi
from ._patch import NEEDED, Patch
from ._shared import MEDIA_TYPE, REJECTIONS, error_response, views_of
from ._watch import Watch, note_in_view, status_by

_status_of: Final = status_by("starlette.exceptions", "HTTPException")


def _watch(scope: Scope, send: Send) -> tuple[Watch, Send]:
    """Return a watch, and the `send` that ends it. Middleware may still hold the response when a background task raises."""
    watch = Watch(scope, (scope.get("route"), scope.get("endpoint")), _status_of)

    def send_and_end(message: Message) -> Any:
        watch.begin(message.get("status"))
        if message["type"] in ("http.response.body", "http.response.pathsend") and not message.get("more_body"):
            watch.end()
        return send(message)

    return watch, send_and_end


def _watch_function(with_handlers: Any) -> Any:
    """Watch a function view and its response, inside the application's exception handlers."""

    def watching(app: App, connection: object) -> Any:
        async def watched(scope: Scope, receive: Receive, send: Send) -> None:
            watch, send = _watch(scope, send)
            with watch:
                if watch.response is not None and may_pause(scope, watch.response):
                    await run_pausable(app(scope, receive, send), watch, watch.response)
                else:
                    await app(scope, receive, send)

        return with_handlers(app if current_response() is None else watched, connection)

    return watching


def _watch_class(dispatch: Any) -> Any:
    async def watched(self: Any) -> None:
        watch, self.send = _watch(self.scope, self.send)
        with watch:
            await dispatch(self)

    return watched


async def _watch_application(handle: Any, route: object, scope: Scope, receive: Receive, send: Send) -> None:
    """Watch a plain ASGI application that stands for a view. It may lead to other views, so the watch is not entered."""
    watch, send = _watch(scope, send)
    try:
        await handle(route, scope, receive, send)
    except BaseException as error:
        watch.note(error)
        raise


def _watch_mount(handle: Any) -> Any:
    def watching(self: Any, scope: Scope, receive: Receive, send: Send) -> Any:
        if current_response() is None or self.routes:
            return handle(self, scope, receive, send)
        return _watch_application(handle, self, scope, receive, send)

    return watching


def _note_early(run: Any) -> Any:
    """Note an exception before a dependency with `yield`, or a subclass of `APIRoute`, can catch it."""

    async def noting(*args: Any, **kwargs: Any) -> Any:
        try:
            return await run(*args, **kwargs)
        except BaseException as error:
            note_in_view(error)
            raise

    return noting


def has_own_views() -> bool:
    """Return whether FastAPI runs its views itself. Before version 0.118, it leaves that to Starlette."""
    return bool(part_of("fastapi.routing:request_response").__module__ != "starlette.routing")


def _check_view(handle: Any) -> Any:
    def guarded(self: Any, scope: Scope, receive: Receive, send: Send) -> Any:
        if (admission := scope.get(ADMISSION_IN_SCOPE)) is not None:
            method, path, root = seen = scope["method"], scope["path"], scope.get("root_path", "")
            is_known = admission[5] or (admission[4] is not None and admission[4].route.handler is self.endpoint)
            is_unchanged_write = is_known and seen == admission[1:4]
            if not is_unchanged_write and (not self.methods or method in self.methods):
                if "app_root_path" in scope:  # the mounts inside the service are a part of the route
                    root = max(scope["app_root_path"], admission[3], key=len)
                local = path.removeprefix(root) if path.startswith(f"{root}/") else path
                admission[0].check(admission, method, root, local, functools.partial(views_of, self.endpoint, method))
        serve = handle if type(self.endpoint) is FunctionType else functools.partial(_watch_application, handle)
        if "views" in NEEDED:
            work = _refusing_query(serve, self, scope, receive, send)
        else:
            work = serve(self, scope, receive, send)
        return scope[STEP_TIMER_IN_SCOPE].measured(work) if STEP_TIMER_IN_SCOPE in scope else work

    return guarded


def _refuse(respond: Any) -> Any:
    """Replace the 500 of an application that has no handler for it. Starlette then raises the error to the server."""

    def refusing(self: object, request: Any, error: Exception) -> Any:
        if (response := error_response(error, request.method)) is None:
            return respond(self, request, error)
        expected(error)
        return importlib.import_module("starlette.responses").Response(*response, MEDIA_TYPE)

    return refusing


async def _refusing_query(handle: Any, route: object, scope: Scope, receive: Receive, send: Send) -> None:
    has_begun = False

    def note_and_send(message: Message) -> Any:
        nonlocal has_begun
        has_begun = True
        return send(message)

    try:
        await handle(route, scope, receive, note_and_send)
    except REJECTIONS as bad:
        if has_begun or (response := error_response(bad, scope["method"])) is None:
            raise
        await importlib.import_module("starlette.responses").Response(*response, MEDIA_TYPE)(scope, receive, send)


PATCHES: Final = (
    Patch("keys", "fastapi.routing:APIRoute.handle", _check_view),
    Patch("keys", "starlette.routing:Route.handle", _check_view),
    Patch("state", "starlette.routing:wrap_app_handling_exceptions", _watch_function),
    Patch("state", "starlette.routing:Mount.handle", _watch_mount),
    Patch("state", "starlette.endpoints:HTTPEndpoint.dispatch", _watch_class),
    Patch("state", "fastapi.routing:wrap_app_handling_exceptions", _watch_function, has_own_views),
    Patch("state", "fastapi.routing:solve_dependencies", _note_early),
    Patch("state", "fastapi.routing:run_endpoint_function", _note_early),
    Patch("deferring", "starlette.background:BackgroundTask.__call__", gate_task),
    Patch("deferring", "starlette.background:BackgroundTasks.__call__", gate_task),
    Patch("errors", "starlette.middleware.errors:ServerErrorMiddleware.error_response", _refuse),
    Patch("tables", "starlette.applications:Starlette.__call__", mark_asgi),
)
