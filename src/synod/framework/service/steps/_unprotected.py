"""Requests without a key. Writes among them are logged once for each route, or rejected if the service is strict.

Nothing is logged if the response is 404 or 405. If the application's routes cannot be read, up to 100 different paths
are logged.
"""

import logging
import re
from contextlib import nullcontext
from functools import partial
from typing import Final

from synod.framework.http.asgi import (
    App,
    Message,
    Problem,
    Receive,
    Scope,
    Send,
    Upload,
    idempotency_key_of,
    writes_by_method,
)
from synod.framework.http.peers import chain_of, propagating_chain
from synod.framework.runs import without_run
from synod.framework.service.hosting import unkeyed_request
from synod.framework.service.kinds import Write
from synod.framework.service.retries import CURRENT_CALLS, RequestCalls
from synod.framework.service.routes import Route

_log = logging.getLogger("synod.service.requests")

UNKNOWN_ROUTES_MAX: Final = 100
"""Maximum number of warnings for paths that match no known route, since callers can invent any number of them."""

CURE: Final = (
    "Add @synod.writes() or @synod.creates() to the handler, or cover its path with `key=` or `keys=`. If it needs "
    "no key, declare that with synod.unkeyed()."
)

_ID: Final = re.compile(r"(?<=/)(?!v\d+(?:/|$))[^/]*\d[^/]*")
_NOT_RUN: Final = frozenset({404, 405})
_NOT_KNOWN_TO_RUN: Final = frozenset({301, 307, 308, *range(400, 500)})


async def run_without_key(app: App, scope: Scope, receive: Receive, send: Send) -> None:
    """Run a request outside any run: asyncio reads a connection's next request in the context of the previous one."""
    chain = chain_of(scope) if scope["type"] == "http" else ()  # others still have the headers of their caller
    # If the scope has "synod", an outer service has a run for the same request.
    with nullcontext() if "synod" in scope else without_run(), propagating_chain(chain), unkeyed_request():
        if "synod" in scope:
            await app(scope, receive, send)
        elif scope["type"] == "http" and (key := idempotency_key_of(scope["headers"])) and writes_by_method(scope):
            write = Write("request", scope["path"], scope["headers"], Upload(receive), scope)
            write.needs_owner = False
            calls = RequestCalls(key, write, None)
            await calls.serve(partial(app, scope, calls.hashing(receive)), send)
        else:
            before = CURRENT_CALLS.set(None)
            try:
                await app(scope, receive, send)
            finally:
                CURRENT_CALLS.reset(before)


class UnprotectedWrites:
    """The writes without a key that one service has seen.

    Args:
        service: the name of the service.
        is_strict: whether such writes are rejected.
    """

    def __init__(self, service: str, *, is_strict: bool) -> None:
        self._service = service
        self.is_strict = is_strict
        self._reported: set[str] = set()
        self._unknown_count = 0

    def watch(self, scope: Scope, route: Route | None, send: Send) -> Send:
        """Return a `send` that warns about a write when its response shows that a handler has run.

        Args:
            scope: of the request.
            route: the route that serves the request; None if it is not known.
            send: receives the response.

        Raises:
            Problem: the service is strict.
        """
        if self.is_strict:
            what = f"{scope['method']} {scope['path']}"
            raise Problem(
                500,
                f"no key is declared for {what}, and the service {self._service} has strict=True. The request was not "
                f"applied. {CURE}",
            )
        name = f"{scope['method']} {_ID.sub('{id}', scope['path'])[:200]!r}" if route is None else str(route)
        if name in self._reported or (route is None and self._unknown_count >= UNKNOWN_ROUTES_MAX):
            return send
        if "synod.forwarded" in scope:  # a 404 matters here: the other instance has a route that this one lacks
            self._warn(name, is_known=route is not None, is_forwarded=True)
            return send
        harmless = _NOT_KNOWN_TO_RUN if route is None else _NOT_RUN

        async def send_and_warn(message: Message) -> None:
            if message["type"] == "http.response.start" and message["status"] not in harmless:
                self._warn(name, is_known=route is not None, is_forwarded=False)
            await send(message)

        return send_and_warn

    def _warn(self, name: str, *, is_known: bool, is_forwarded: bool) -> None:
        if name in self._reported:
            return
        self._reported.add(name)
        self._unknown_count += not is_known
        if is_forwarded:
            _log.warning(
                "%s: another instance has a key for %s, but this instance does not. That is normal during a rolling "
                "restart. Otherwise, check whether two applications use the same service name.",
                self._service,
                name,
            )
        else:
            _log.warning(
                "%s: no key is declared for %s, so these writes run concurrently. %s", self._service, name, CURE
            )
