"""The way of a request from another instance through the applications around a service, to the service.

Such middleware may hold a place or a connection to a database for each request, here and in the instance that passes it on. Then two
instances whose places are all taken wait for each other. So a request that does not arrive in time is refused.
"""

from __future__ import annotations

import asyncio
from typing import Final

from synod.framework.service.asgi import App, Message, Problem, Receive, Scope, Send

DEADLINE_IN_SCOPE: Final = "synod.passage"
"""The name of a `MiddlewareDeadline` in the scope of a request, until it has arrived."""

ARRIVAL_S: Final = 5.0
"""Maximum time until a request arrives at its service, or has an answer from an application around it."""


class MiddlewareDeadline:
    """One request on its way.

    Args:
        service: that the request is for.
    """

    __slots__ = ("_limit", "service")

    def __init__(self, service: object) -> None:
        self.service = service
        self._limit = asyncio.timeout(ARRIVAL_S)

    async def run(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve the request with the application around the service."""
        limit = self._limit

        async def send_on(message: Message) -> None:
            if self.arrive():
                await send(message)

        scope[DEADLINE_IN_SCOPE] = self
        try:
            async with limit:
                await app(scope, receive, send_on)
        except Exception:  # middleware that was cancelled in time may raise anything
            if not limit.expired():
                raise
        if limit.expired():
            await Problem(
                503,
                f"the middleware around the service has not let the request through within {ARRIVAL_S:g} s; nothing was done",
                retry_after_s=1,
            ).respond(send)

    def arrive(self) -> bool:
        """Note that the request has arrived, or is answered. False if that is too late: it is refused already."""
        if self._limit.expired():
            return False
        if self._limit.when() is not None:
            self._limit.reschedule(None)
        return True
