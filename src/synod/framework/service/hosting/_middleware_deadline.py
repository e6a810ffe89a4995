"""Limits the time that a forwarded request may spend in the middleware around a service.

Such middleware may hold a request slot or a database connection for each request, both in the forwarding instance and
in the owner. If both instances run out, they deadlock. So a request that does not reach the service in time gets a 503.
"""

import asyncio
from typing import Final

from synod.framework.http.asgi import App, Message, Problem, Receive, Scope, Send

DEADLINE_IN_SCOPE: Final = "synod.passage"
"""The scope entry that holds a request's `MiddlewareDeadline` until the request reaches its service."""

ARRIVAL_S: Final = 5.0
"""Maximum time until a request arrives at its service, or gets a response from the outer application."""


class MiddlewareDeadline:
    """The deadline for one forwarded request to reach `service` through the outer application."""

    __slots__ = ("_limit", "service")

    def __init__(self, service: object) -> None:
        self.service = service
        self._limit = asyncio.timeout(ARRIVAL_S)

    async def run(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve the request with the outer application, and respond with 503 if the deadline passes."""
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
                f"the middleware around the service did not let the request through within {ARRIVAL_S:g} s. The "
                "request was not applied.",
                retry_after_s=1,
            ).respond(send)

    def arrive(self) -> bool:
        """Clear the deadline, because the request has arrived or has a response. Return False if it has already passed."""
        if self._limit.expired():
            return False
        if self._limit.when() is not None:
            self._limit.reschedule(None)
        return True
