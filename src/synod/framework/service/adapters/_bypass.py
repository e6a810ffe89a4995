"""Requests that reach the application of a service with tables, but have not passed through the service.

Nothing would save their changes. So a table refuses them, as under `manage.py runserver` or `uvicorn shop:api`.

While a test's cell is open, the requests of Django's and Flask's test clients take a detour instead. The service gets each as a
`Detour`, and calls that in place of its application. The views still run in the test's thread, which has the test's database
transaction, and whose client collects templates and contexts.
"""

import asyncio
import contextlib
import queue
import weakref
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextvars import Context, ContextVar, copy_context
from io import BytesIO
from typing import Any, Final, NamedTuple, Protocol
from wsgiref.types import WSGIEnvironment

from synod.framework.http.asgi import App, Message, Receive, Scope, Send
from synod.framework.service.routes import ADMISSION_IN_SCOPE
from synod.framework.service.saving import current_response
from synod.framework.state.saves import Saves
from synod.runtime.contexts import uninherited

from ._shared import is_restart

APP_IN_SCOPE: Final = "synod.app"
"""What the service calls in place of its application."""

BYPASSING: Final[ContextVar[object]] = uninherited(ContextVar("synod_bypassing", default=None))
"""The application whose request the calling code serves, if no service has passed that request on."""

_ADMITTED: Final = contextlib.nullcontext()


class TableService(Protocol):
    """A service with tables."""

    def wraps(self, app: object) -> bool:
        """Return whether this is the service's application."""
        ...

    def serve_test(self, scope: Scope, receive: Receive, send: Send) -> Future[None]:
        """Serve a request from another thread."""
        ...


table_services: Final[weakref.WeakValueDictionary[int, TableService]] = weakref.WeakValueDictionary()


def service_around(app: object) -> TableService | None:
    """Return the newest service with tables that wraps an application."""
    return next((service for service in reversed(list(table_services.values())) if service.wraps(app)), None)


def arriving(app: object, scope: Scope | None) -> contextlib.AbstractContextManager[None]:
    """Surround a request of an application."""
    return _ADMITTED if scope is not None and ADMISSION_IN_SCOPE in scope else _bypassing(app)


@contextlib.contextmanager
def _bypassing(app: object) -> Iterator[None]:
    before = BYPASSING.set(app)
    try:
        yield
    finally:
        BYPASSING.reset(before)


def mark_asgi(call: Any) -> Any:  # noqa: ANN401 -- the `__call__` of a framework
    """Wrap an ASGI application."""

    async def marked(self: App, scope: Scope, receive: Receive, send: Send) -> None:
        with arriving(self if scope["type"] == "http" else None, scope):
            await call(self, scope, receive, send)

    return marked


class Response[T](NamedTuple):
    """A response, with the framework's object for it. That is None if the service has made the response.

    `error` is the reason for a 500 of the service, such as a record that the commit could not save.
    """

    status: int
    headers: list[tuple[str, str]]
    body: bytes
    native: T | None = None
    error: BaseException | None = None


class _Attempt(NamedTuple):
    scope: Scope
    context: Context
    outcome: Future[Response[Any]]


class Detour[T]:
    """One request of a test client on its way through a service."""

    def __init__(self, service: TableService, scope: Scope, body: bytes) -> None:
        self._body: bytes | None = body
        self._attempts = queue.SimpleQueue[_Attempt | None]()
        self._latest: Response[T] | None = None
        self._saves: Saves | None = None
        self._messages: list[Message] = []
        self._served = service.serve_test({**scope, APP_IN_SCOPE: self._app}, self._receive, self._send)
        self._served.add_done_callback(lambda _: self._attempts.put(None))

    def run(self, view: Callable[[Scope], Response[T]]) -> Response[T]:
        """Call `view` in this thread as often as the service asks for that, and return the response of the service."""
        while (attempt := self._attempts.get()) is not None:
            with self._reporting(attempt):
                attempt.outcome.set_result(attempt.context.run(view, attempt.scope))
        return self._response()

    async def run_async(self, view: Callable[[Scope], Awaitable[Response[T]]]) -> Response[T]:
        """Do that on this event loop."""
        while (attempt := await asyncio.to_thread(self._attempts.get)) is not None:
            with self._reporting(attempt):
                attempt.outcome.set_result(await attempt.context.run(asyncio.ensure_future, view(attempt.scope)))
        return self._response()

    @contextlib.contextmanager
    def _reporting(self, attempt: _Attempt) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            if not isinstance(error, Exception) and not is_restart(error):  # such as Ctrl-C
                self._served.cancel()
                raise
            attempt.outcome.set_exception(error)

    async def _app(self, scope: Scope, _receive: Receive, send: Send) -> None:
        self._saves = saving.saves if (saving := current_response()) else None
        attempt = _Attempt(scope, copy_context(), Future())
        attempt.outcome.set_running_or_notify_cancel()
        self._attempts.put(attempt)
        response = await asyncio.wrap_future(attempt.outcome)
        self._latest, (status, headers, body, *_) = response, response
        encoded = [(name.lower().encode("latin-1"), value.encode("latin-1")) for name, value in headers]
        await send({"type": "http.response.start", "status": status, "headers": encoded})
        await send({"type": "http.response.body", "body": body})

    async def _receive(self) -> Message:
        body, self._body = self._body, None
        if body is None:
            await asyncio.Event().wait()  # a test client does not disconnect
        return {"type": "http.request", "body": body}

    async def _send(self, message: Message) -> None:
        self._messages.append(message)

    def _response(self) -> Response[T]:
        self._served.result()
        start, body = self._messages[0], b"".join(message.get("body", b"") for message in self._messages)
        if (latest := self._latest) is not None and (latest.status, latest.body) == (start["status"], body):
            return latest
        headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in start["headers"]]
        error = self._saves.failure if self._saves is not None and start["status"] == 500 else None
        return Response(start["status"], headers, body, error=error)


def wsgi_detour[T](service: TableService, environ: WSGIEnvironment, view: Callable[[Any], Response[T]]) -> Response[T]:
    """Take the request of a WSGI test client through a service. `view` gets a new environment for each attempt."""
    body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
    root, path = (environ.get(name, "").encode("latin-1") for name in ("SCRIPT_NAME", "PATH_INFO"))
    scope = {
        "type": "http",
        "method": environ["REQUEST_METHOD"],
        "root_path": root.decode(errors="replace"),
        "path": (root + path).decode(errors="replace"),
        "query_string": environ.get("QUERY_STRING", "").encode("latin-1"),
        "headers": [
            (name.removeprefix("HTTP_").replace("_", "-").lower().encode(), str(value).encode("latin-1", "replace"))
            for name, value in environ.items()
            if name.startswith(("HTTP_", "CONTENT_"))
        ],
    }
    detour = Detour[T](service, scope, body)
    return detour.run(lambda inner: view({**environ, "wsgi.input": BytesIO(body), "asgi.scope": inner}))
