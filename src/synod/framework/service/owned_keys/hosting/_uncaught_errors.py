"""Makes web frameworks respond with 400 to an uncaught `BadQuery`, and with 503 to an uncaught `Unavailable` in a read.

A framework turns an unknown exception into a 500 and logs it, before the service could see it. So each patch sits at
the point where its framework has tried the application's own error handlers, and is about to give up.

`Unavailable` in a write stays an exception. An earlier part of the write may have been applied, so the response must not
invite a retry, and middleware may need the exception to roll back. Likewise, a `BadKeyArgument` gets its 404 here only in
a read. In a write, only a transaction knows whether anything was applied. At an edge site, `SiteCalls` knows it too.
"""

# ruff: noqa: ANN401 -- classes and objects of the frameworks

from __future__ import annotations

import functools
import json
import logging
import sys
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final

from synod.client import Unavailable
from synod.framework.service.asgi import Message, Receive, Scope, Send, writes_by_method
from synod.framework.service.routes import BadKeyArgument
from synod.framework.state import BadQuery
from synod.system.libraries import unsupported

from ._expected_errors import expected
from ._site_calls import RETRY_AFTER_S, SiteCalls

_log: Final = logging.getLogger("synod.service")

_MEDIA_TYPE: Final = "application/problem+json"
_LITESTAR_ERRORS: Final = "litestar.middleware._internal.exceptions.middleware"


def respond_to_uncaught_errors(*, has_views: bool) -> None:
    """Patch the frameworks that the application has imported, once for the whole process."""
    # These two give a 400 the headers of middleware, such as CORS. Unlike the others, they cost every request a call.
    routes = ("fastapi.routing", "APIRoute", "handle", _starlette), ("starlette.routing", "Route", "handle", _starlette)
    for name, kind, method, wrap in (
        ("flask", "Flask", "handle_user_exception", _flask),
        ("django.core.handlers.base", "BaseHandler", "process_exception_by_middleware", _django),
        ("starlette.middleware.errors", "ServerErrorMiddleware", "error_response", _starlette_server_error),
        (_LITESTAR_ERRORS, "ExceptionHandlerMiddleware", "default_http_exception_handler", _litestar),
        *(routes if has_views else ()),
    ):
        if (module := sys.modules.get(name)) is None:
            continue
        if hasattr(getattr(module, kind, None), method):
            _patch(getattr(module, kind), method, wrap)
        else:  # no data is at risk, so the service still starts
            lack = unsupported(name.partition(".")[0], f"{kind}.{method}")
            _log.warning("bad queries and outages get status 500 instead of 400 or 503, because %s", lack)


@functools.cache
def _patch(kind: Any, method: str, wrap: Callable[[Any], Any]) -> None:
    original = getattr(kind, method)
    setattr(kind, method, functools.wraps(original)(wrap(original)))


def _response(error: Exception, method: str) -> tuple[bytes, int, dict[str, str]] | None:
    """Return the body, the status and the headers for an error, or None to leave it to the framework."""
    if (problem := SiteCalls.current().problem_for(error)) is not None:
        return problem.body, problem.status, {"Retry-After": str(RETRY_AFTER_S)}
    if isinstance(error, BadQuery):
        status, headers = HTTPStatus.BAD_REQUEST, {}
    elif writes_by_method({"method": method}):
        return None
    elif isinstance(error, Unavailable):
        status, headers = HTTPStatus.SERVICE_UNAVAILABLE, {"Retry-After": "1"}
    elif isinstance(error, BadKeyArgument):
        status, headers = HTTPStatus.NOT_FOUND, {}
    else:
        return None
    body = json.dumps({"title": status.phrase, "status": status.value, "detail": str(error)})
    return body.encode(), status.value, headers


def _flask(handle: Any) -> Any:
    def refusing(self: Any, error: Exception) -> Any:
        try:
            return handle(self, error)
        except Exception as uncaught:
            has_handler = any(
                by_status.get(500) for by_status in self.error_handler_spec.values()
            )  # Flask tries it later
            response = _response(uncaught, sys.modules["flask"].request.method)
            if response is None or (has_handler and not isinstance(uncaught, BadQuery)):
                raise
            return self.response_class(*response, content_type=_MEDIA_TYPE)

    return refusing


def _django(process: Any) -> Any:
    def refusing(self: object, exception: Exception, request: Any) -> Any:
        own = process(self, exception, request)
        if own is not None or (response := _response(exception, request.method)) is None:
            return own
        body, status, headers = response
        return sys.modules["django.http"].HttpResponse(body, _MEDIA_TYPE, status, headers=headers)

    return refusing


def _litestar(respond: Any) -> Any:
    def refusing(self: object, request: Any, error: Exception) -> Any:
        if (response := _response(error, request.method)) is None:
            return respond(self, request, error)
        body, status, headers = response
        return sys.modules["litestar"].Response(body, status_code=status, headers=headers, media_type=_MEDIA_TYPE)

    return refusing


def _starlette_server_error(respond: Any) -> Any:
    """Replace the 500 of an application that has no handler for it. Starlette then raises the error to the server."""

    def refusing(self: object, request: Any, error: Exception) -> Any:
        if (response := _response(error, request.method)) is None:
            return respond(self, request, error)
        expected(error)
        return sys.modules["starlette.responses"].Response(*response, _MEDIA_TYPE)

    return refusing


def _starlette(handle: Any) -> Any:
    async def refusing(self: object, scope: Scope, receive: Receive, send: Send) -> None:
        has_begun = False

        def note_and_send(message: Message) -> Any:
            nonlocal has_begun
            has_begun = True
            return send(message)

        try:
            await handle(self, scope, receive, note_and_send)
        except BadQuery as bad:
            if has_begun or (response := _response(bad, scope["method"])) is None:
                raise
            await sys.modules["starlette.responses"].Response(*response, _MEDIA_TYPE)(scope, receive, send)

    return refusing
