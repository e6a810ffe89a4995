"""Django, and the two libraries that handle the exceptions of their views themselves: Django REST framework and Ninja.

Without a response, Django leaves database connections and uploaded files open, so exits and restarts get one.
"""

# ruff: noqa: ANN401 -- classes and objects of the framework

import asyncio
import functools
import importlib
import logging
from typing import Any, Final

from synod.framework.http.asgi import SAFE_METHODS, Scope, note_cause
from synod.framework.runs import CURRENT_RUN
from synod.framework.service.admission import STEP_TIMER_IN_SCOPE
from synod.framework.service.hosting import exit_as_error, is_in_request
from synod.framework.service.instance import test_fixtures
from synod.framework.service.routes import ADMISSION_IN_SCOPE, Route, django_methods
from synod.framework.service.saving import current_response
from synod.runtime.libraries import part_of

from ._bypass import Detour, Response, TableService, arriving, service_around, wsgi_detour
from ._patch import Patch
from ._shared import DROPPED_STATUS, MEDIA_TYPE, error_response, is_restart
from ._watch import Watch, note_in_view, status_by


def _scope_of(request: Any) -> Scope | None:
    scope = request.META.get("asgi.scope") or getattr(request, "scope", None)
    return scope if isinstance(scope, dict) else None


def _watch(request: Any) -> Watch:
    return Watch(_scope_of(request), getattr(request.resolver_match, "route", None), lambda _: None)


def _check_view(resolve: Any) -> Any:
    def guarded(self: object, request: Any) -> Any:
        match = resolve(self, request)
        if (admission := (_scope_of(request) or {}).get(ADMISSION_IN_SCOPE)) is not None:
            views = functools.partial(django_methods, match.func, Route(""))
            admission[0].check(admission, request.method, request.META.get("SCRIPT_NAME", ""), request.path_info, views)
        return match

    return guarded


def _watch_view(make_atomic: Any) -> Any:
    """Django calls the result of this method in place of the view."""

    def watching(self: object, view: Any) -> Any:
        view = make_atomic(self, view)
        if current_response() is None:
            return view

        def watched(request: Any, /, *args: Any, **kwargs: Any) -> Any:
            with _watch(request):
                return view(request, *args, **kwargs)

        async def watched_async(request: Any, /, *args: Any, **kwargs: Any) -> Any:
            with _watch(request):
                return await view(request, *args, **kwargs)

        is_async = importlib.import_module("asgiref.sync").iscoroutinefunction(view)
        return functools.wraps(view)(watched_async if is_async else watched)

    return watching


def _note_handled(module: str, name: str, handle: Any) -> Any:
    """Wrap a library's method whose last argument is the exception. `name` is the library's HTTP exception."""
    status_of = status_by(module, name)

    def noting(*args: Any, **kwargs: Any) -> Any:
        note_in_view((*args, *kwargs.values())[-1], status_of)
        return handle(*args, **kwargs)

    return noting


def _response_for(request: Any, error: BaseException) -> Any:
    if is_restart(error):
        status = DROPPED_STATUS
    elif isinstance(error, SystemExit) and is_in_request():
        logging.getLogger("synod.service").error("%s", exit_as_error(error), exc_info=error)
        status = 500
    else:
        return None
    request.close()
    return importlib.import_module("django.http").HttpResponse(status=status)


def _finish(respond: Any) -> Any:
    def finishing(self: object, request: object) -> Any:
        try:
            with arriving(self, _scope_of(request)):
                return respond(self, request)
        except BaseException as error:
            if (response := _response_for(request, error)) is None:
                raise
            return response

    return finishing


def _finish_task(respond: Any) -> Any:
    """Also end Django's task for a request if the run was canceled just before that task began.

    Django did not listen for a disconnect yet, so nothing else would end the task. Its view would run without the key.
    """

    async def finishing(self: object, request: object) -> Any:
        run = CURRENT_RUN.get()
        if run is not None and run.execution is not None and run.execution.is_interrupted:
            raise asyncio.CancelledError
        try:
            with arriving(self, scope := _scope_of(request)):
                work, timer = respond(self, request), (scope or {}).get(STEP_TIMER_IN_SCOPE)
                return await (work if timer is None else timer.measured(work))
        except BaseException as error:
            if (response := _response_for(request, error)) is None:
                raise
            return response

    return finishing


def _finish_stream(send: Any) -> Any:
    async def finishing(*args: Any, **kwargs: Any) -> None:
        try:
            await send(*args, **kwargs)
        except BaseException as error:
            if not is_restart(error):
                raise

    return finishing


def _refuse(process: Any) -> Any:
    def refusing(self: object, exception: Exception, request: Any) -> Any:
        _watch(request).note(exception)  # it may come from the view's template
        own = process(self, exception, request)
        if own is not None or (response := error_response(exception, request.method)) is None:
            return own
        body, status, headers = response
        return importlib.import_module("django.http").HttpResponse(body, MEDIA_TYPE, status, headers=headers)

    return refusing


def _note_cause(respond: Any) -> Any:
    def noting(request: Any, exc: Exception) -> Any:
        note_cause(_scope_of(request), exc)
        return respond(request, exc)

    return noting


def _tested_service(handler: object) -> TableService | None:
    """Return the service for a test client. Perhaps only the views import it."""
    if not test_fixtures:
        return None
    if isinstance(name := getattr(importlib.import_module("django.conf").settings, "ROOT_URLCONF", None), str):
        importlib.import_module(name)
    return service_around(handler)


def _described(response: Any, method: str) -> Response[Any]:
    if not response.streaming:
        body = response.content
    elif method in SAFE_METHODS or response.is_async:  # it may have no end
        body = b""
    else:
        response.streaming_content = [body := response.getvalue()]
    cookies = [("Set-Cookie", cookie.OutputString()) for cookie in response.cookies.values()]
    return Response(response.status_code, [*response.items(), *cookies], body, response)


def _report(error: BaseException, request: object) -> None:
    """Announce an error as Django announces that of a view. The test client raises it, unless it was told not to."""
    try:
        raise error  # the receivers read `sys.exc_info`
    except type(error):
        importlib.import_module("django.core.signals").got_request_exception.send(sender=None, request=request)


def _native(response: Response[Any], **request: object) -> Any:
    """Return the response for a test client, which expects the request as an attribute."""
    if response.native is not None:
        return response.native
    if response.error is not None:
        _report(response.error, *request.values())
    native = importlib.import_module("django.http").HttpResponse(response.body, status=response.status)
    vars(native).update(request)
    for name, value in response.headers:
        if name == "set-cookie":
            native.cookies.load(value)
        else:
            native[name] = value
    return native


def _take_detour(call: Any) -> Any:
    def calling(self: object, environ: Any) -> Any:
        if (service := _tested_service(self)) is None:
            return call(self, environ)
        method = environ["REQUEST_METHOD"]
        response = wsgi_detour(service, environ, lambda environ: _described(call(self, environ), method))
        return _native(response, wsgi_request=part_of("django.test.client:WSGIRequest")(environ))

    return calling


def _take_async_detour(call: Any) -> Any:
    async def calling(self: object, scope: Any) -> Any:
        if (service := _tested_service(self)) is None:
            return await call(self, scope)
        payload = part_of("django.test.client:FakePayload")
        body = scope.pop("_body_file").read() if "_body_file" in scope else b""

        async def view(inner: Scope) -> Response[Any]:
            return _described(await call(self, {**inner, "_body_file": payload(body)}), scope["method"])

        query = scope.get("query_string", b"")
        encoded = {**scope, "query_string": query.encode() if isinstance(query, str) else query}
        response = await Detour[Any](service, encoded, body).run_async(view)
        return _native(response, asgi_request=part_of("django.test.client:ASGIRequest")(scope, payload(body)))

    return calling


_note_for_rest_framework: Final = functools.partial(_note_handled, "rest_framework.exceptions", "APIException")
_note_for_ninja: Final = functools.partial(_note_handled, "ninja.errors", "HttpError")

PATCHES: Final = (
    Patch("keys", "django.core.handlers.base:BaseHandler.resolve_request", _check_view),
    Patch("keys", "django.core.handlers.base:BaseHandler.get_response", _finish),
    Patch("keys", "django.core.handlers.base:BaseHandler.get_response_async", _finish_task),
    Patch("state", "django.core.handlers.base:BaseHandler.make_view_atomic", _watch_view),
    # These two modules cannot be imported before Django has its settings.
    Patch(
        "state", "rest_framework.views:APIView.handle_exception", _note_for_rest_framework, after="rest_framework.views"
    ),
    Patch("state", "ninja.main:NinjaAPI.on_exception", _note_for_ninja, after="ninja.main"),
    Patch("atomic", "django.core.handlers.asgi:ASGIHandler.send_response", _finish_stream),
    Patch("errors", "django.core.handlers.base:BaseHandler.process_exception_by_middleware", _refuse),
    Patch("causes", "django.core.handlers.exception:response_for_exception", _note_cause),
    Patch("tests", "django.test.client:ClientHandler.__call__", _take_detour),
    Patch("tests", "django.test.client:AsyncClientHandler.__call__", _take_async_detour),
)
