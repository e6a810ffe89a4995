"""Corrects a response just before the server receives it, outside all middleware.

    situation                                 uvicorn alone                            with `with_true_end`
    ----------------------------------------  ---------------------------------------  ----------------------------------
    an exception after a complete response    closes the connection, which fails the   logs the exception
                                              next request
    a service aborts a response, inside       gets a clean end from the middleware     gets no end, and closes the
    Starlette's middleware                                                             connection
    the same, but an outer middleware held    gets only the start of the error         gets the whole error response
    the response and sends an error instead   response
    outer middleware sets a cookie that the   gets the old value last, so it wins      gets only the value from the
    handler has changed                                                                key's owner
    outer middleware adds a header            gets the header twice                    gets the header once

Exceptions after a response come from background tasks, and from Starlette, which sends a 500 before it raises. They
must not fail the next request on the connection: other instances, like a reverse proxy, send the writes of all their
callers over a few connections.

A forwarded write passes through the outer middleware in two instances. The forwarding instance does not know what the
handler changed in the user's session, and some middleware sets its cookie on every response.
"""

import logging
from collections import Counter
from collections.abc import Iterable
from typing import Final

from synod.framework.http.asgi import App, Message, Receive, Scope, Send

from ._access_log import is_access_logged, with_access_log
from ._supervisor import supervisor

FINALIZER_IN_SCOPE: Final = "synod.end"
"""The scope entry that holds a request's `ResponseFinalizer`."""

type Header = tuple[bytes, bytes]

_log: Final = logging.getLogger("uvicorn.error")
"""Where uvicorn logs errors of applications."""


class ResponseFinalizer:
    """The state that a service and `with_true_end` share for one request.

    It is a mutable object in the scope, because middleware between the two may copy the scope.

    Args:
        path: the raw path with which the request reached the server.
    """

    __slots__ = ("headers", "is_broken_off", "path")

    def __init__(self, path: bytes | None) -> None:
        self.path = path
        self.is_broken_off = False
        """Whether the response has started and will not be completed."""
        self.headers: list[Header] = []
        """The headers of the owner's response, if the request was forwarded."""

    @classmethod
    def of(cls, scope: Scope) -> ResponseFinalizer:
        """Return the finalizer of a request, or a detached one if the request did not pass through `with_true_end`."""
        end = scope.get(FINALIZER_IN_SCOPE)
        return end if isinstance(end, cls) else cls(None)


def with_true_end(app: App) -> App:
    """Return an application whose responses are corrected as in the table of this module.

    Both ports of an instance serve their requests through this function. Under `synod run` it also adds the access log.
    """

    async def run(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await app(scope, receive, send)
            return
        end = scope[FINALIZER_IN_SCOPE] = ResponseFinalizer(scope.get("raw_path"))
        is_complete = False
        headers: Iterable[Header] = ()

        async def send_on(message: Message) -> None:
            nonlocal is_complete, headers
            is_end = message["type"] == "http.response.body" and not message.get("more_body")
            if is_end and end.is_broken_off and not _has_length(headers):
                return
            if message["type"] == "http.response.start":
                if end.headers:
                    message["headers"] = _without_repeats(message.get("headers", ()), end.headers)
                headers = message.get("headers", ())
            await send(message)
            is_complete = is_complete or is_end

        try:
            await app(scope, receive, send_on)
        except Exception as error:
            if not is_complete:
                raise
            _log.error("Exception in ASGI application\n", exc_info=error)

    return with_access_log(run) if supervisor.is_there else run


def served_directly(service: App, otherwise: App) -> App:
    """Return what uvicorn should call for a service that has no middleware around it.

    Only the first row of the table applies to such a service. uvicorn knows whether a response is complete, so `send` needs no
    wrapper.

    Args:
        service: the service.
        otherwise: the same with `with_true_end`; it gets all but HTTP requests, and those too while there is an access log.
    """

    async def run(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or is_access_logged():
            await otherwise(scope, receive, send)
            return
        try:
            await service(scope, receive, send)
        except Exception as error:
            if not getattr(getattr(send, "__self__", None), "response_complete", False):
                raise
            _log.error("Exception in ASGI application\n", exc_info=error)

    return run


def _has_length(headers: Iterable[Header]) -> bool:
    """Whether a caller can detect a truncated body. Error responses have a length, and streams do not."""
    return any(name.lower() == b"content-length" for name, _ in headers)


def _without_repeats(headers: Iterable[Header], owners: list[Header]) -> list[Header]:
    """Drop what local middleware added if the owner's response already has it: the same header, or a newer cookie."""
    cookies = {value.partition(b"=")[0] for name, value in owners if name == b"set-cookie"}
    left = Counter(owners)
    kept = []
    for name, value in headers:
        pair = name.lower(), value
        if pair in left:
            left[pair] -= 1
            is_repeat = left[pair] < 0
        else:
            is_repeat = pair[0] == b"set-cookie" and value.partition(b"=")[0] in cookies
        if not is_repeat:
            kept.append((name, value))
    return kept
