"""Serves a WSGI application, such as Flask, in a pool of threads. a2wsgi translates the request.

    a2wsgi alone                                           with `WsgiAdapter`
    -----------------------------------------------------  ------------------------------------------------------------
    a slow upload holds a thread, a chunked one is empty   the body is buffered first, and has a Content-Length
    the thread runs ahead of the response                  it waits for each save, and other parts are sent in batches
    a failed save or a cancellation can block the thread   the response's iterator is closed, and the thread ends
    a stream outlasts its client and its time limit        it is closed at its next part
    every response is a stream                             the part that completes a Content-Length is the last message

`synod.framework.shards` tracks the pool like any other executor, so a key stays held until its view has returned.
Start with `WsgiAdapter.__call__`. The response bypasses a2wsgi, and goes through `_wsgi_response`.
"""

import asyncio
import io
import logging
import os
import sys
from collections.abc import Awaitable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, cast
from wsgiref.types import WSGIApplication, WSGIEnvironment

from a2wsgi import WSGIMiddleware

from synod.base import UserError
from synod.framework.http.asgi import (
    SERVES_WSGI,
    UPLOAD_S,
    App,
    Message,
    Problem,
    Receive,
    Scope,
    Send,
    Upload,
    check_application,
    deferring_django,
    is_wsgi,
    layer_with,
    with_disk_check,
)
from synod.framework.service.transactions import Restart
from synod.runtime.libraries import unsupported

from ._exits import exit_as_error
from ._wsgi_files import FileWrapper, RawInput
from ._wsgi_response import Channel, Stopped, ThreadResponse

_log = logging.getLogger("synod.service")

THREADS: Final = 40
"""Default size of the pool [what FastAPI has for its `def` handlers]."""

THREAD_WAIT_S: Final = 30.0
"""Maximum wait for a free thread: half of the default `run_s`."""

_CALL: Final = "synod.wsgi_call"
_FRAMING: Final = (b"content-length", b"transfer-encoding")


def as_asgi(app: object, *, threads: int | None, max_body_bytes: int | None) -> App:
    """Return an ASGI application as it is, and a WSGI application in an adapter.

    Raises:
        UserError: `app` is neither, or `threads` is invalid.
    """
    if is_wsgi(app := deferring_django(app)):
        if threads is not None and (type(threads) is not int or threads < 1):
            raise UserError(f"wsgi_threads must be a positive integer, got {threads!r}")
        return WsgiAdapter(cast("WSGIApplication", app), threads=threads or THREADS, max_body_bytes=max_body_bytes)
    check_application(app)
    if threads is not None:
        raise UserError("wsgi_threads applies only to a WSGI application that is passed without an adapter. Remove it.")
    if type(layer_with(app, "wsgi_application")).__module__ == "asgiref.wsgi":
        _log.warning(
            "WsgiToAsgi runs one request at a time, whatever its key. Pass the WSGI application itself to "
            "synod.Service. Its converters and decorators then apply to keys, so compare `synod routes` first."
        )
    return cast("App", app)


class WsgiAdapter:
    """The ASGI application around a WSGI application."""

    def __init__(self, application: WSGIApplication, *, threads: int, max_body_bytes: int | None) -> None:
        self.application = application
        setattr(self, SERVES_WSGI, True)
        self._threads = threads
        self._script_name = os.environ.get("SCRIPT_NAME", "").rstrip("/")
        self._max_body_bytes = max_body_bytes
        self._middleware: Any = WSGIMiddleware(_call_in_thread, workers=threads)
        # Only work in a standard executor keeps its key after a cancellation.
        if not isinstance(getattr(self._middleware, "executor", None), ThreadPoolExecutor):
            raise unsupported("a2wsgi", "a ThreadPoolExecutor as WSGIMiddleware.executor")
        self.executor: ThreadPoolExecutor = self._middleware.executor

    @property
    def max_body_size(self) -> int | None:
        """Flask's limit, for `body_limit`. A view may raise that limit, so `max_body_bytes` replaces it."""
        config = getattr(layer_with(self.application, "view_functions"), "config", {})
        return config.get("MAX_CONTENT_LENGTH") if self._max_body_bytes is None else None

    @property
    def script_name(self) -> str:
        """The variable `SCRIPT_NAME`, for `root_of`. It is removed from paths, unless Flask's own routes begin with it."""
        if self._script_name and (flask := layer_with(self.application, "view_functions")) is not None:
            rules = flask.url_map.iter_rules()
            if any(f"{rule.rule}/".startswith(f"{self._script_name}/") for rule in rules):
                return ""
        return self._script_name

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request once its whole body has arrived.

        Raises:
            Problem: the body was rejected, or no thread became free. The application was not called.
        """
        if scope["type"] != "http":
            await self._middleware(scope, receive, send)
        elif isinstance(buffered := getattr(receive, "__self__", None), Upload):  # a keyed write
            await self._serve_buffered(scope, buffered, send)
        else:
            upload = Upload(receive)
            try:
                await upload.read(UPLOAD_S, self, scope, self._max_body_bytes)
                await self._serve_buffered(scope, upload, send)
            finally:
                upload.close()

    def _serve_buffered(self, scope: Scope, upload: Upload, send: Send) -> Awaitable[None]:
        app: App = partial(self._serve, upload)
        if upload.whole is None:
            app = with_disk_check(app, scope)
        return app(scope, upload.receive, send)

    async def _serve(self, upload: Upload, scope: Scope, receive: Receive, send: Send) -> None:
        """Run a2wsgi in a task of its own, which neither a failed `send` nor a cancellation can interrupt."""
        channel = Channel()
        started = Future[None]()  # canceling it before a thread has the request keeps the application from being called

        def call(environ: WSGIEnvironment) -> None:
            if not started.set_running_or_notify_cancel():
                raise Stopped
            _complete(environ, scope, upload)
            ThreadResponse(channel).produce(self.application, environ)

        inner = {**scope, "headers": _headers_of(scope, upload.left), "query_string": b"", _CALL: call}
        if (root := self.script_name) and f"{scope['path']}/".startswith(f"{root}/"):
            inner["root_path"] = root
        task = asyncio.create_task(self._middleware(inner, receive, _discard))
        outcome = asyncio.gather(task, return_exceptions=True)
        outcome.add_done_callback(lambda _: channel.finish())
        timer = task.get_loop().call_later(THREAD_WAIT_S, lambda: started.cancel() and task.cancel())
        try:
            await channel.relay(upload, send)
        except Exception, Restart:
            channel.stop()
            await asyncio.wait([task])  # a generator's cleanup may still use the request's state
            raise
        finally:
            timer.cancel()
            channel.stop()
        if started.cancelled():
            raise self.no_free_thread()
        if not isinstance(task.exception(), Stopped):
            task.result()

    def no_free_thread(self) -> Problem:
        """Return the response for a request that has waited for `THREAD_WAIT_S`."""
        return Problem(
            503,
            f"all {self._threads} threads were busy for {THREAD_WAIT_S:g} s. The request was not applied. Add "
            "instances, or raise `wsgi_threads`.",
            retry_after_s=1,
        )


def _headers_of(scope: Scope, body_bytes: int) -> list[tuple[bytes, bytes]]:
    """Return the headers for a buffered body.

    Names with underscores are dropped, as in gunicorn: in WSGI, a client's `X_User` would pass for a proxy's `X-User`.
    """
    headers = [(name, value) for name, value in scope["headers"] if name not in _FRAMING and b"_" not in name]
    if body_bytes or any(name in _FRAMING for name, _ in scope["headers"]):
        headers.append((b"content-length", b"%d" % body_bytes))
    return headers


def _complete(environ: WSGIEnvironment, scope: Scope, upload: Upload) -> None:
    """Correct and extend the environment that a2wsgi has built."""
    body = upload.whole
    environ["wsgi.input"] = (
        io.BufferedReader(RawInput(environ["wsgi.input"].read)) if body is None else io.BytesIO(body)
    )
    environ["wsgi.errors"] = sys.stderr
    environ["wsgi.file_wrapper"] = FileWrapper
    environ["QUERY_STRING"] = scope.get("query_string", b"").decode("latin-1")  # a2wsgi accepts only ASCII


def _call_in_thread(environ: Any, _start_response: object) -> Iterable[bytes]:  # noqa: ANN401 -- a2wsgi has its own types
    if "asgi.scope" not in environ:
        raise unsupported("a2wsgi", "asgi.scope in the WSGI environment")
    try:
        environ["asgi.scope"].pop(_CALL)(environ)
    except SystemExit as error:
        raise exit_as_error(error) from error
    return ()


async def _discard(_message: Message) -> None:
    """Drop the end of a2wsgi's own, empty response."""
