"""Flask and Werkzeug."""

# ruff: noqa: ANN401 -- classes and objects of the framework

import functools
import importlib
import sys
from collections.abc import Callable
from typing import Any, Final

from synod.framework.http.asgi import SAFE_METHODS
from synod.framework.runs import current_gate
from synod.framework.service.instance import test_fixtures
from synod.framework.service.routes import ADMISSION_IN_SCOPE, Route, flask_methods

from ._background import gate_callback
from ._bypass import Response, arriving, service_around, wsgi_detour
from ._patch import Patch
from ._shared import MEDIA_TYPE, REJECTIONS, error_response
from ._watch import Watch


def _status_of(error: Any) -> int | None:
    if not isinstance(error, importlib.import_module("werkzeug.exceptions").HTTPException):
        return None
    status: int | None = getattr(error.response, "status_code", error.code)  # `abort(redirect(...))` has no code
    return status


def _watch() -> Watch:
    request = sys.modules["flask"].request
    watch = Watch(request.environ.get("asgi.scope"), request.url_rule, _status_of)
    if request.url_rule is None:  # there is no view, and a handler for 404 may take its place
        watch.end()
    return watch


def _check_view(dispatch: Any) -> Any:
    request = sys.modules["flask"].request

    def guarded(self: Any, *args: Any, **kwargs: Any) -> Any:
        admission = request.environ.get("asgi.scope", {}).get(ADMISSION_IN_SCOPE)
        if admission is not None and (rule := request.url_rule) is not None:
            view = self.view_functions.get(rule.endpoint)
            views = functools.partial(flask_methods, rule, view, Route("", handler=view))
            admission[0].check(admission, request.method, request.script_root, request.path, views)
        with _watch():
            return dispatch(self, *args, **kwargs)

    return guarded


def _watch_hooks(preprocess: Any) -> Any:
    def watched(*args: Any, **kwargs: Any) -> Any:
        with _watch():
            return preprocess(*args, **kwargs)

    return watched


def _note_crash(handle: Any) -> Any:
    """Note an exception outside the view, as in a hook or for a result that is not JSON."""

    def noting(self: object, error: Exception) -> Any:
        _watch().note(error)
        return handle(self, error)

    return noting


def _defer_callback(register: Any) -> Any:
    """Run a callback only after the save, and never for a write that is not saved."""

    def call_on_close(self: object, func: Callable[[], object]) -> object:
        if (gate := current_gate()) is not None:
            gate.hold_key()
        register(self, gate_callback(func))
        return func

    return call_on_close


def _refuse(handle: Any) -> Any:
    def refusing(self: Any, error: Exception) -> Any:
        try:
            return handle(self, error)
        except Exception as uncaught:
            # Flask tries a handler for 500 later.
            has_handler = any(by_status.get(500) for by_status in self.error_handler_spec.values())
            response = error_response(uncaught, sys.modules["flask"].request.method)
            if response is None or (has_handler and not isinstance(uncaught, REJECTIONS)):
                raise
            return self.response_class(*response, content_type=MEDIA_TYPE)

    return refusing


def _mark(call: Any) -> Any:
    def marked(self: object, environ: Any, start_response: object) -> Any:
        with arriving(self, environ.get("asgi.scope")):
            return call(self, environ, start_response)

    return marked


def _take_detour(run: Any) -> Any:
    def running(app: object, environ: Any, buffered: bool = False) -> Any:
        if not test_fixtures or (service := service_around(app)) is None:
            return run(app, environ, buffered)

        def view(environ: Any) -> Response[Any]:
            is_write = environ["REQUEST_METHOD"] not in SAFE_METHODS  # the stream of a read may have no end
            parts, status, headers = native = run(app, environ, buffered or is_write)
            return Response(int(status.split()[0]), list(headers), b"".join(parts if is_write else ()), native)

        status, headers, body, native, _ = wsgi_detour(service, environ, view)
        return native or run(sys.modules["flask"].Response(body, status, headers), environ, buffered)

    return running


PATCHES: Final = (
    Patch("keys", "flask.app:Flask.dispatch_request", _check_view),
    Patch("state", "flask.app:Flask.preprocess_request", _watch_hooks),
    Patch("keys", "flask.app:Flask.handle_exception", _note_crash),
    Patch("deferring", "werkzeug.wrappers:Response.call_on_close", _defer_callback),
    Patch("errors", "flask.app:Flask.handle_user_exception", _refuse),
    Patch("tables", "flask.app:Flask.__call__", _mark),
    Patch("tests", "werkzeug.test:run_wsgi_app", _take_detour, after="flask"),
)
