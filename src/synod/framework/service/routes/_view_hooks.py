"""Keeps a view from running without its key, mostly by `ViewGuard.check` after routing. ASGI and WSGI have no hook there."""

# ruff: noqa: ANN401 -- classes and objects of the frameworks

from __future__ import annotations

import asyncio
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

from synod.framework.service.asgi import Receive, Scope, Send
from synod.framework.shards import CURRENT_RUN
from synod.system.libraries import require

from ._decorators import mark_of
from ._django_routes import django_methods
from ._flask_routes import flask_methods
from ._route import WRITE_METHODS, Route
from ._view_guard import ADMISSION_IN_SCOPE


def guard_views() -> None:
    """Patch the frameworks that the application has imported, once for the whole process."""
    for name, kind, method, wrap in (
        ("flask", "Flask", "dispatch_request", _flask),
        ("django.core.handlers.base", "BaseHandler", "resolve_request", _django),
        ("django.core.handlers.base", "BaseHandler", "get_response_async", _django_task),
        ("fastapi.routing", "APIRoute", "handle", _starlette),
        ("starlette.routing", "Route", "handle", _starlette),
        ("litestar.routes", "HTTPRoute", "_get_response_for_request", _litestar),
    ):
        if (module := sys.modules.get(name)) is not None:
            require(name.partition(".")[0], module, kind)
            require(name.partition(".")[0], getattr(module, kind), method)
            _patch(getattr(module, kind), method, wrap)


@functools.cache
def _patch(kind: Any, method: str, wrap: Callable[[Any], Any]) -> None:
    original = getattr(kind, method)
    setattr(kind, method, functools.wraps(original)(wrap(original)))


def _flask(dispatch: Any) -> Any:
    request = sys.modules["flask"].request

    def guarded(self: Any, *args: Any, **kwargs: Any) -> Any:
        admission = request.environ.get("asgi.scope", {}).get(ADMISSION_IN_SCOPE)
        if admission is not None and (rule := request.url_rule) is not None:
            view = self.view_functions.get(rule.endpoint)
            views = functools.partial(flask_methods, rule, view, Route("", handler=view))
            admission[0].check(admission, request.method, request.script_root, request.path, views)
        return dispatch(self, *args, **kwargs)

    return guarded


def _django(resolve: Any) -> Any:
    def guarded(self: object, request: Any) -> Any:
        match = resolve(self, request)
        scope = request.META.get("asgi.scope") or getattr(request, "scope", None)
        if isinstance(scope, dict) and (admission := scope.get(ADMISSION_IN_SCOPE)) is not None:
            views = functools.partial(django_methods, match.func, Route(""))
            admission[0].check(admission, request.method, request.META.get("SCRIPT_NAME", ""), request.path_info, views)
        return match

    return guarded


def _django_task(respond: Any) -> Any:
    """End Django's task for a request if the run was cancelled just before that task began.

    Django did not listen for a disconnect yet, so nothing else would end the task. Its view would run without the key.
    """

    async def guarded(self: object, request: Any) -> Any:
        run = CURRENT_RUN.get()
        if run is not None and run.turn is not None and run.turn.is_interrupted:
            raise asyncio.CancelledError
        return await respond(self, request)

    return guarded


def _starlette(handle: Any) -> Any:
    def guarded(self: Any, scope: Scope, receive: Receive, send: Send) -> Any:
        if (admission := scope.get(ADMISSION_IN_SCOPE)) is not None:
            method, path, root = seen = scope["method"], scope["path"], scope.get("root_path", "")
            is_unchanged_write = admission[5] and seen == admission[1:4]
            if not is_unchanged_write and (not self.methods or method in self.methods):
                if "app_root_path" in scope:  # the mounts inside the service are a part of the route
                    root = max(scope["app_root_path"], admission[3], key=len)
                local = path.removeprefix(root) if path.startswith(f"{root}/") else path
                admission[0].check(admission, method, root, local, functools.partial(_views, self.endpoint, method))
        return handle(self, scope, receive, send)

    return guarded


def _litestar(respond: Any) -> Any:
    async def guarded(self: object, scope: Scope, *args: Any, **kwargs: Any) -> Any:
        if (admission := scope.get(ADMISSION_IN_SCOPE)) is not None:
            function = kwargs["route_handler"].fn
            views = functools.partial(_views, getattr(function, "__func__", function), scope["method"])
            admission[0].check(admission, scope["method"], scope.get("root_path", ""), scope["path"], views)
        return await respond(self, scope, *args, **kwargs)

    return guarded


def _views(handler: object, method: str) -> Iterator[Route]:
    method = "GET" if method == "HEAD" else method
    if not isinstance(handler, type):
        yield Route(method, mark=mark_of(handler), handler=handler)
    elif (function := getattr(handler, method.lower(), None)) is not None:
        yield Route(method, mark=mark_of(function, handler if method in WRITE_METHODS else None), handler=handler)
