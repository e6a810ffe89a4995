"""Makes web frameworks respond with 400 to a `BadQuery` that neither a handler nor an error handler has caught.

A framework turns an unknown exception into a 500 and logs it, before the service could see it. So each patch sits at
the point where its framework has tried the application's own error handlers, and is about to give up.
"""

# ruff: noqa: ANN401 -- classes and objects of the frameworks

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Callable
from typing import Any, Final

from synod.framework.service.asgi import Message, Receive, Scope, Send
from synod.framework.state import BadQuery
from synod.system.libraries import require

_MEDIA_TYPE: Final = "application/problem+json"


def refuse_bad_queries() -> None:
    """Patch the frameworks that the application has imported, once for the whole process."""
    for name, kind, method, wrap in (
        ("flask", "Flask", "handle_user_exception", _flask),
        ("django.core.handlers.base", "BaseHandler", "process_exception_by_middleware", _django),
        ("fastapi.routing", "APIRoute", "handle", _starlette),
        ("starlette.routing", "Route", "handle", _starlette),
    ):
        if (module := sys.modules.get(name)) is not None:
            require(name.partition(".")[0], module, kind)
            require(name.partition(".")[0], getattr(module, kind), method)
            _patch(getattr(module, kind), method, wrap)


@functools.cache
def _patch(kind: Any, method: str, wrap: Callable[[Any], Any]) -> None:
    original = getattr(kind, method)
    setattr(kind, method, functools.wraps(original)(wrap(original)))


def _body(error: BadQuery) -> bytes:
    return json.dumps({"title": "Bad Request", "status": 400, "detail": str(error)}).encode()


def _flask(handle: Any) -> Any:
    def refusing(self: Any, error: Exception) -> Any:
        try:
            return handle(self, error)
        except BadQuery as bad:
            return self.response_class(_body(bad), status=400, content_type=_MEDIA_TYPE)

    return refusing


def _django(process: Any) -> Any:
    def refusing(self: object, exception: Exception, request: object) -> Any:
        response = process(self, exception, request)
        if response is None and isinstance(exception, BadQuery):
            return sys.modules["django.http"].HttpResponse(_body(exception), status=400, content_type=_MEDIA_TYPE)
        return response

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
            if has_begun:
                raise
            response = sys.modules["starlette.responses"].Response(_body(bad), 400, media_type=_MEDIA_TYPE)
            await response(scope, receive, send)

    return refusing
