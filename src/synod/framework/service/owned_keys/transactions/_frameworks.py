"""Makes web frameworks clean up after a `Restart`, which they do not expect, because it is no `Exception`.

    framework   without its patch
    ----------  ---------------------------------------------------------------------------------------------------
    Django      `request_finished` is not sent, so database connections and uploaded files stay open
    Litestar    the garbage collector must close most dependencies, and no `before_send` hook closes its session
    Flask       `call_on_close` callbacks run for the attempt that was rolled back

Django and Litestar get an error response instead of the exception. `SavingResponse` drops that response, as it does when a
handler swallows a restart. The patches change nothing for a request that does not restart.
"""

# ruff: noqa: ANN401, SLF001 -- classes and objects of the frameworks

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
from collections.abc import Callable
from typing import Any, Final

from synod.system.libraries import require, require_fields, unsupported

from ._restart import Restart
from ._savepoint import CURRENT, Savepoint

_DROPPED_STATUS: Final = 503
"""Tells a hook that commits a database session after a success to roll it back."""


def adapt_frameworks() -> None:
    """Patch the frameworks that the application has imported, once for the whole process."""
    for name, kind, patch in (
        ("django.core.handlers.base", "BaseHandler", _finish_django_view),
        ("django.core.handlers.asgi", "ASGIHandler", _finish_django_stream),
        ("litestar.routes", "HTTPRoute", _finish_litestar),
        ("werkzeug.wrappers", "Response", _skip_call_on_close),
    ):
        if (module := sys.modules.get(name)) is not None:
            require(name.partition(".")[0], module, kind)
            patch(getattr(module, kind))


def _is_restart(error: BaseException | None) -> bool:
    """Return whether an error is a restart, which a task group may have wrapped."""
    return isinstance(error, Restart) or (isinstance(error, BaseExceptionGroup) and error.subgroup(Restart) is not None)


class _SuppressRestart:
    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return _is_restart(error)


def _dropped_django_response(request: Any) -> Any:
    request.close()
    return sys.modules["django.http"].HttpResponse(status=_DROPPED_STATUS)


@functools.cache
def _finish_django_view(handler: Any) -> None:
    require("django", handler, "get_response", "get_response_async")
    respond, respond_async = handler.get_response, handler.get_response_async

    @functools.wraps(respond)
    def get_response(self: object, request: object) -> Any:
        with _SuppressRestart():
            return respond(self, request)
        return _dropped_django_response(request)

    @functools.wraps(respond_async)
    async def get_response_async(self: object, request: object) -> Any:
        with _SuppressRestart():
            return await respond_async(self, request)
        return _dropped_django_response(request)

    handler.get_response, handler.get_response_async = get_response, get_response_async


@functools.cache
def _finish_django_stream(handler: Any) -> None:
    require("django", handler, "send_response")
    send = handler.send_response

    @functools.wraps(send)
    async def send_response(*args: Any, **kwargs: Any) -> None:
        with _SuppressRestart():
            await send(*args, **kwargs)

    handler.send_response = send_response


@functools.cache
def _finish_litestar(route: Any) -> None:
    try:
        group = importlib.import_module("litestar._kwargs.cleanup").DependencyCleanupGroup
    except (ImportError, AttributeError):
        raise unsupported("litestar", "DependencyCleanupGroup") from None
    require("litestar", route, "_get_response_for_request")
    require_fields("litestar", group, "_generators", "__aexit__")
    respond, close = route._get_response_for_request, group.__aexit__

    @functools.wraps(respond)
    async def get_response(*args: Any, **kwargs: Any) -> Any:
        with _SuppressRestart():
            return await respond(*args, **kwargs)
        return sys.modules["litestar.response.base"].ASGIResponse(status_code=_DROPPED_STATUS)

    @functools.wraps(close)
    async def close_each(self: Any, kind: object, error: BaseException | None, traceback: object) -> Any:
        if not _is_restart(error):
            return await close(self, kind, error, traceback)
        async with contextlib.AsyncExitStack() as stack:
            for generator in self._generators:
                stack.push_async_callback(close, group([generator]), kind, error, traceback)
        return None

    route._get_response_for_request, group.__aexit__ = get_response, close_each


@functools.cache
def _skip_call_on_close(response: Any) -> None:
    register = response.call_on_close

    @functools.wraps(register)
    def call_on_close(self: object, func: Callable[[], object]) -> object:
        if (current := CURRENT.get()) is None:
            return register(self, func)
        transaction = current.transaction if isinstance(current, Savepoint) else current
        register(self, lambda: transaction.restart_reason or func())
        return func

    response.call_on_close = call_on_close
