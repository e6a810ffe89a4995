"""Wraps an application's ASGI lifespan, so that the instance joins its service at startup and leaves at shutdown.

    event              order
    -----------------  ------------------------------------------------------------------------------------
    lifespan.startup   the application starts, then the instance joins, then the server is notified
    lifespan.shutdown  the jobs stop, then the instance leaves, then the application stops: each needs the next

Many applications do not support a lifespan: they raise an exception, or return silently. Others raise because their
startup failed, without notifying the server. Such an instance must not join, or a rolling restart would replace working
instances with broken ones.

    the application raises                                     the instance
    ---------------------------------------------------------  ------------------------------------------------
    because it mistakes the lifespan for a request             joins
    after it has read `lifespan.startup`                       does not start
    because Starlette or FastAPI cannot build its middleware   does not start
    for another reason                                         joins, as ASGI requires; the exception is logged

A mounted application builds its middleware on its first request, and Django imports its views then. Errors in those
places therefore do not stop a rolling restart.

Start with `Lifespan.run`.
"""

import asyncio
import concurrent.futures
import logging
import traceback
from collections.abc import Awaitable, Callable
from typing import Final

from synod.base import UserError
from synod.framework.http.asgi import App, Message, Receive, Scope, Send

_log = logging.getLogger("synod.service")

_OF_REQUESTS: Final = ("body", "client", "headers", "method", "more_body", "path", "query_string", "raw_path", "scheme")
"""Names that only the scope and the messages of a request have."""

STARTUP_S: Final = 60.0
"""Maximum time that a call waits for the application's lifespan to start."""


class _NoRequest(RuntimeError):
    """The application responded to the lifespan as if it were an HTTP request."""


class Lifespan:
    """One lifespan of an application. The callback `start` joins the service, and `close` leaves it."""

    def __init__(
        self,
        scope: Scope,
        receive: Receive,
        send: Send,
        *,
        start: Callable[[], Awaitable[object]],
        close: Callable[[], Awaitable[object]],
    ) -> None:
        self._scope = scope
        self._receive = receive
        self._send = send
        self._start = start
        self._close = close
        self._is_heard = False
        """Whether the application has read a message."""
        self._has_begun = False
        """Whether the server has heard that the start has succeeded or failed."""
        self._is_over = False
        """Whether the instance has left, or has never started."""

    async def run(self, app: App) -> None:
        """Run the application's lifespan, and complete the protocol on its behalf if it returns early."""
        failure: Exception | None = None
        try:
            await app(self._scope, self._receive_for_app, self._send_from_app)
        except Exception as error:
            if self._has_begun:
                failure = error
            elif _has_taken_for_request(error):
                pass
            elif self._is_heard or _has_broken_middleware(app):
                await self._send({"type": "lifespan.startup.failed", "message": traceback.format_exc()})
                raise
            elif not _rejects_lifespan(error):
                _log.warning(
                    "the application raised an exception in its lifespan, so the instance starts without a lifespan. "
                    "If its startup code failed, it serves requests without what that code sets up: make it send "
                    "lifespan.startup.failed, as Starlette does. If it does not support the lifespan, make it return "
                    "for that scope.",
                    exc_info=error,
                )
        if not self._is_over:
            await self._run_without_app()
            if failure is None:
                await self._send({"type": "lifespan.shutdown.complete"})
        if failure is not None:
            raise failure

    async def _run_without_app(self) -> None:
        """Join, if the application has not said that it has started, and leave when the server says so."""
        if not self._has_begun:
            await self._begin({"type": "lifespan.startup.complete"})
        while not self._is_over:
            await self._receive_for_app()

    async def _receive_for_app(self) -> Message:
        message = await self._receive()
        self._is_heard = True
        if message["type"] == "lifespan.shutdown":
            self._is_over = True
            await self._close()
        return message

    async def _send_from_app(self, message: Message) -> None:
        if not message["type"].startswith("lifespan."):
            raise _NoRequest(f"{message['type']} is not a valid response to this lifespan event, and was not sent")
        if message["type"] == "lifespan.startup.complete":
            await self._begin(message)
            return
        if message["type"] == "lifespan.startup.failed":
            self._has_begun = self._is_over = True
        await self._send(message)

    async def _begin(self, complete: Message) -> None:
        """Join the service, and tell the server."""
        self._has_begun = True
        try:
            await self._start()
        except Exception as failure:
            self._is_over = True
            await self._send({"type": "lifespan.startup.failed", "message": str(failure)})
            raise
        await self._send(complete)


def _rejects_lifespan(error: Exception) -> bool:
    """Return whether an error says that the application has no lifespan, as those of Django and WsgiToAsgi do."""
    return isinstance(error, AssertionError) or "lifespan" in str(error) or "non-HTTP scope" in str(error)


def _has_taken_for_request(error: Exception) -> bool:
    """Return whether an error shows that the application does not check the type of its scope."""
    return isinstance(error, _NoRequest) or (
        isinstance(error, KeyError) and any(name in _OF_REQUESTS for name in error.args)
    )


def _has_broken_middleware(app: object) -> bool:
    """Return whether Starlette cannot make the middleware of an application. It tries that before it reads any message."""
    while not hasattr(app, "build_middleware_stack"):
        app, outer = getattr(app, "app", None), app  # a middleware around the application
        if app is None or app is outer:
            return False
    try:
        if getattr(app, "middleware_stack", None) is None:
            app.build_middleware_stack()
    except Exception:  # noqa: BLE001 -- any error of a middleware
        return True
    return False


class StartupGate:
    """Makes calls of keyed functions wait until the instance has joined, or failed to. Create it in the lifespan's task.

    The instance joins only after the lifespan has started, since requests need what the lifespan sets up. But the
    lifespan may start jobs and other tasks, and these may call a function immediately.
    """

    def __init__(self, service: str) -> None:
        self._service = service
        self._task = asyncio.current_task()
        self._end = concurrent.futures.Future[None]()  # callers may have event loops of their own
        self._end.set_running_or_notify_cancel()  # so a caller that gives up cannot cancel it
        self.is_joining = False
        """Whether the lifespan has started. No call can delay the rest, which takes as long as the tables need to load."""

    @property
    def has_ended(self) -> bool:
        """Whether the instance has joined, or failed to."""
        return self._end.done()

    def end(self) -> None:
        """Let the waiting calls continue."""
        if not self._end.done():
            self._end.set_result(None)

    async def wait(self) -> None:
        """Wait for the end of the startup.

        Raises:
            UserError: the startup is waiting for this call, or the lifespan takes longer than `STARTUP_S`.
        """
        if not self._end.done() and asyncio.current_task() is not self._task:
            await asyncio.wait({asyncio.wrap_future(self._end)}, timeout=STARTUP_S)
            if self.is_joining:
                await asyncio.wait({asyncio.wrap_future(self._end)})
        if not self._end.done():
            raise UserError(
                f"the service {self._service} has not started, because the application's lifespan is still starting. "
                "The function was not called. Call it from a @synod.once job, or from a task that the lifespan does "
                "not wait for."
            )
