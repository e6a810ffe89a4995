"""Serves a WSGI application, such as Flask, in a pool of threads. a2wsgi translates between the two protocols.

    a2wsgi alone                                           with `WsgiAdapter`
    -----------------------------------------------------  ------------------------------------------------------------
    a slow upload holds a thread, a chunked one is empty   the body is buffered first, and has a Content-Length
    the thread runs ahead of the response                  it waits for each part, so no save sees half of a change
    a failed save or a cancellation can block the thread   the response's iterator is closed, and the thread ends
    a stream outlasts its client and its time limit        it is closed at its next part
    every response is a stream                             the part that completes a Content-Length is the last message

`synod.framework.shards` tracks the pool like any other executor, so a key stays held until its view has returned.
Start with `WsgiAdapter.__call__`. `_ThreadResponse` is the part that runs in the thread.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, cast
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from a2wsgi import WSGIMiddleware

from synod.base import UserError
from synod.framework.service.asgi import (
    SERVES_WSGI,
    UPLOAD_S,
    App,
    BodyRejected,
    Message,
    Problem,
    Receive,
    Scope,
    Send,
    Upload,
    check_application,
    is_wsgi,
    layer_with,
)
from synod.framework.service.owned_keys.transactions import Restart
from synod.framework.shards import run_if_any
from synod.system.libraries import unsupported

_log = logging.getLogger("synod.service._wsgi")

THREADS: Final = 40
"""Default size of the pool [what FastAPI has for its `def` handlers]."""

THREAD_WAIT_S: Final = 30.0
"""Maximum wait for a free thread: half of the default `run_s`."""

SEND_S: Final = 60.0
"""Maximum time for which a client that reads nothing holds a thread [nginx's `send_timeout`]."""

_RESPONSE: Final = "synod.wsgi_response"
_FRAMING: Final = (b"content-length", b"transfer-encoding")


def as_asgi(app: App | WSGIApplication, *, threads: int | None, max_body_bytes: int | None) -> App:
    """Return an ASGI application as it is, and a WSGI application in an adapter.

    Raises:
        UserError: `app` is neither, or `threads` is invalid.
    """
    if is_wsgi(app):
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
        self._max_body_bytes = max_body_bytes
        self._middleware: Any = WSGIMiddleware(_call_in_thread, workers=threads)
        # Only work in a standard executor keeps its key after a cancellation.
        if not isinstance(getattr(self._middleware, "executor", None), ThreadPoolExecutor):
            raise unsupported("a2wsgi", "a ThreadPoolExecutor as WSGIMiddleware.executor")

    @property
    def max_body_size(self) -> int | None:
        """Flask's limit, for `body_limit`. A view may raise that limit, so `max_body_bytes` replaces it."""
        config = getattr(layer_with(self.application, "view_functions"), "config", {})
        return config.get("MAX_CONTENT_LENGTH") if self._max_body_bytes is None else None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request once its whole body has arrived.

        Raises:
            Problem: the body was rejected, or no thread became free. The application was not called.
        """
        if scope["type"] != "http":
            await self._middleware(scope, receive, send)
        elif isinstance(buffered := getattr(receive, "__self__", None), Upload):  # a keyed write
            await self._serve(scope, buffered, send)
        else:
            upload = Upload(receive)
            try:
                await upload.read(UPLOAD_S, self, scope, self._max_body_bytes)
                await self._serve(scope, upload, send)
            except BodyRejected as refused:
                raise Problem(refused.status, f"{refused}. The request was not applied.") from refused.__cause__
            finally:
                upload.close()

    async def _serve(self, scope: Scope, upload: Upload, send: Send) -> None:
        """Run a2wsgi in a task of its own, which neither a failed `send` nor a cancellation can interrupt."""
        response = _ThreadResponse(self.application, scope.get("query_string", b""))
        messages = asyncio.Queue[Message | None]()
        inner = {**scope, "headers": _headers_of(scope, upload.left), "query_string": b"", _RESPONSE: response}
        task = asyncio.create_task(self._middleware(inner, upload.receive, messages.put))
        outcome = asyncio.gather(task, return_exceptions=True)
        outcome.add_done_callback(lambda _: messages.put_nowait(None))
        timer = task.get_loop().call_later(THREAD_WAIT_S, lambda: response.started.cancel() and task.cancel())
        try:
            await _relay(messages, response, upload, send)
        except (Exception, Restart):
            response.stop()
            await asyncio.wait([task])  # a generator's cleanup may still use the request's state
            raise
        finally:
            timer.cancel()
            response.stop()
        if response.started.cancelled():
            raise Problem(
                503,
                f"all {self._threads} threads were busy for {THREAD_WAIT_S:g} s. The request was not applied. Add "
                "instances, or raise `wsgi_threads`.",
                retry_after_s=1,
            )
        if not isinstance(task.exception(), _Stopped):
            task.result()


def _headers_of(scope: Scope, body_bytes: int) -> list[tuple[bytes, bytes]]:
    """Return the headers for a buffered body.

    Names with underscores are dropped, as in gunicorn: in WSGI, a client's `X_User` would pass for a proxy's `X-User`.
    """
    headers = [(name, value) for name, value in scope["headers"] if name not in _FRAMING and b"_" not in name]
    if body_bytes or any(name in _FRAMING for name, _ in scope["headers"]):
        headers.append((b"content-length", b"%d" % body_bytes))
    return headers


async def _relay(
    messages: asyncio.Queue[Message | None], response: _ThreadResponse, upload: Upload, send: Send
) -> None:
    """Send the messages of a response, and tell its thread after each part of the body whether to continue."""
    run, bytes_left, last_part, is_stream = run_if_any(), sys.maxsize, b"", False
    while (message := await messages.get()) is not None:
        async with asyncio.timeout(SEND_S):
            if message["type"] == "http.response.start":
                bytes_left = int(dict(message["headers"]).get(b"content-length", bytes_left))
                await send(message)
                continue
            if not message.get("more_body"):
                await send({**message, "body": last_part})
            elif len(message["body"]) >= bytes_left and not last_part:
                last_part, bytes_left = message["body"], 0
            elif not bytes_left and message["body"]:
                raise RuntimeError("the application's response is longer than its Content-Length")
            elif run is not None and run.loss:
                response.stop()
            else:
                bytes_left -= len(message["body"])
                await send(message)
                if not is_stream:
                    is_stream = True
                    upload.when_abandoned(response.stop)
        response.resume()


def _call_in_thread(environ: Any, start_response: Any) -> Iterable[bytes]:  # noqa: ANN401 -- a2wsgi has its own types
    response: _ThreadResponse = environ["asgi.scope"].pop(_RESPONSE)
    response.begin(environ, start_response)
    return response


class _Stopped(ConnectionError):
    """The rest of a response is not wanted."""


class _ThreadResponse:
    """Calls the application, and yields its response in step with `_relay`. The event loop calls `resume` and `stop`."""

    _start_response: StartResponse

    def __init__(self, application: WSGIApplication, query: bytes) -> None:
        self.started = Future[None]()
        """Running once a thread has the request. Cancelling it before then keeps the application from being called."""
        self._application = application
        self._query = query
        self._head: tuple[str, list[tuple[str, str]]] | None = None
        self._body: Iterable[bytes] = ()
        self._write_part: Callable[[bytes], object] | None = None
        self._sent = threading.Semaphore(0)
        self._is_stopped = False
        self._is_complete = False

    def resume(self) -> None:
        """Let the thread produce the next part."""
        self._sent.release()

    def stop(self) -> None:
        """Make the thread close the response instead of producing another part."""
        self._is_stopped = True
        self._sent.release()

    def begin(self, environ: WSGIEnvironment, start_response: StartResponse) -> None:
        """Call the application, unless the request has ended while it waited for a thread."""
        if not self.started.set_running_or_notify_cancel():
            raise _Stopped
        self._check()
        if (run := run_if_any()) is not None and run.loss:
            raise _Stopped
        self._start_response = start_response
        environ["QUERY_STRING"] = self._query.decode("latin-1")  # a2wsgi accepts only ASCII
        environ["wsgi.errors"] = sys.stderr
        self._body = self._application(environ, self._set_head)
        if isinstance(self._body, list) and self._head is not None and (size := sum(map(len, self._body))):
            headers = self._head[1]
            if all(name.lower() != "content-length" for name, _ in headers):  # a stream is not stored for a retry
                headers.append(("Content-Length", str(size)))

    def __iter__(self) -> Iterator[bytes]:
        for part in self._body:
            self._write(part)
        self._send_head()
        self._is_complete = True
        return iter(())

    def close(self) -> None:
        """Run the application's callbacks, such as Flask's `call_on_close`, after the state has been saved."""
        if self._is_complete:
            self._sent.acquire()
        if hasattr(self._body, "close"):
            self._body.close()

    def _set_head(self, status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Callable[[bytes], None]:  # noqa: ANN401 -- of `sys.exc_info`
        """The application's `start_response`. An error may replace the status until the body begins [PEP 3333]."""
        if exc_info is not None and self._write_part is not None:
            raise exc_info[1]
        self._head = status, list(headers)
        return self._write

    def _send_head(self) -> Callable[[bytes], object]:
        self._check()
        if self._head is None:
            raise RuntimeError("the WSGI application did not call start_response")
        if self._write_part is None:
            self._write_part = self._start_response(*self._head)
        return self._write_part

    def _write(self, part: bytes) -> None:
        self._send_head()(part)
        self._sent.acquire()
        self._check()

    def _check(self) -> None:
        if self._is_stopped:
            raise _Stopped("the request has ended")
