"""Starts a service with state when its first request is a WebSocket, on a server without a lifespan.

A test client without a lifespan has an event loop for each request. The store then belongs to the loop of the WebSocket, so
HTTP requests run on that loop for as long as the WebSocket is open.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

from synod.base import UserError
from synod.framework.http.asgi import App, Problem, Receive, Scope, Send
from synod.framework.service.hosting import on_loop

from ._lifecycle import InstanceLifecycle


class WebSocketStart:
    """Knows the event loop of the open WebSocket that has started the instance, if there is one."""

    def __init__(self, lifecycle: InstanceLifecycle, *, has_state: bool) -> None:
        self._lifecycle = lifecycle
        self._has_state = has_state
        self.loop: asyncio.AbstractEventLoop | None = None

    @contextlib.asynccontextmanager
    async def joined(self) -> AsyncIterator[None]:
        """Surround the handler of a WebSocket."""
        instance = self._lifecycle.instance
        starts = self._has_state and (instance is None or instance.is_stranded)
        if starts:
            with contextlib.suppress(Problem, UserError):  # a WebSocket that reads no state works nevertheless
                self.loop = (await self._lifecycle.joined()).loop
        try:
            yield
        finally:
            if starts:
                self.loop = None

    def serve(self, app: App, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
        """Serve an HTTP request where it can use the store."""
        loop = self.loop
        if loop is None or loop is (own := asyncio.get_running_loop()):
            return app(scope, receive, send)
        return _call_on(loop, app, scope, partial(_call_on, own, receive), partial(_call_on, own, send))


async def _call_on[T](loop: asyncio.AbstractEventLoop, function: Callable[..., Awaitable[T]], *arguments: object) -> T:
    async def call() -> T:
        return await function(*arguments)

    return await on_loop(loop, call())
