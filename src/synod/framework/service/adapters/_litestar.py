"""Litestar. After a restart, it would leave dependencies to the garbage collector, and call no `before_send` hook."""

# ruff: noqa: ANN401 -- classes and objects of the framework

import contextlib
import functools
import logging
import sys
from typing import Any, Final

from synod.base import UserError
from synod.framework.http.asgi import Scope
from synod.framework.service.routes import ADMISSION_IN_SCOPE
from synod.runtime.libraries import part_of, require_fields

from ._background import gate_task
from ._bypass import mark_asgi
from ._patch import NEEDED, Patch
from ._shared import DROPPED_STATUS, MEDIA_TYPE, error_response, is_restart, views_of
from ._watch import Watch, status_by

_status_of: Final = status_by("litestar.exceptions", "HTTPException")


def _check_view(respond: Any) -> Any:
    async def guarded(self: object, scope: Scope, *args: Any, **kwargs: Any) -> Any:
        if (admission := scope.get(ADMISSION_IN_SCOPE)) is not None:
            function = kwargs["route_handler"].fn
            views = functools.partial(views_of, getattr(function, "__func__", function), scope["method"])
            admission[0].check(admission, scope["method"], scope.get("root_path", ""), scope["path"], views)
        try:
            with (watch := Watch(scope, scope.get("route_handler"), _status_of)):
                response = await respond(self, scope, *args, **kwargs)
                watch.note_status(getattr(response, "status_code", None))
                return response
        except BaseException as error:
            if not is_restart(error):
                raise
        return part_of("litestar.response.base:ASGIResponse")(status_code=DROPPED_STATUS)

    return guarded


def _watch_guards(authorize: Any) -> Any:
    async def watched(self: object, connection: Any) -> None:
        with Watch(connection.scope, self, _status_of):
            await authorize(self, connection)

    return watched


def _gate_hook(resolve: Any) -> Any:
    def resolving(self: object) -> Any:
        hook = resolve(self)
        return hook and gate_task(hook)

    return resolving


def _close_each(close: Any) -> Any:
    group = sys.modules["litestar._kwargs.cleanup"].DependencyCleanupGroup
    require_fields("litestar", group, "_generators")

    async def close_each(self: Any, kind: object, error: BaseException | None, traceback: object) -> Any:
        if not is_restart(error):
            return await close(self, kind, error, traceback)
        async with contextlib.AsyncExitStack() as stack:
            for generator in self._generators:
                stack.push_async_callback(close, group([generator]), kind, error, traceback)
        return None

    return close_each


def _refuse(respond: Any) -> Any:
    def refusing(self: object, request: Any, error: Exception) -> Any:
        if (response := error_response(error, request.method)) is None:
            if isinstance(error, UserError) and "tables" in NEEDED:  # Litestar logs exceptions only with debug=True
                logging.getLogger("synod.service").error("%s %s: %s", request.method, request.url.path, error)
            return respond(self, request, error)
        body, status, headers = response
        return sys.modules["litestar"].Response(body, status_code=status, headers=headers, media_type=MEDIA_TYPE)

    return refusing


PATCHES: Final = (
    Patch("keys", "litestar.routes:HTTPRoute._get_response_for_request", _check_view),
    Patch("state", "litestar.handlers.base:BaseRouteHandler.authorize_connection", _watch_guards),
    Patch("deferring", "litestar.background_tasks:BackgroundTask.__call__", gate_task),
    Patch("deferring", "litestar.background_tasks:BackgroundTasks.__call__", gate_task),
    Patch("deferring", "litestar.handlers:HTTPRouteHandler.resolve_after_response", _gate_hook),
    Patch("atomic", "litestar._kwargs.cleanup:DependencyCleanupGroup.__aexit__", _close_each),
    Patch(
        "errors",
        "litestar.middleware._internal.exceptions.middleware:ExceptionHandlerMiddleware.default_http_exception_handler",
        _refuse,
    ),
    Patch("tables", "litestar.app:Litestar.__call__", mark_asgi),
)
