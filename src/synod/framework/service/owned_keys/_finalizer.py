"""Corrects an application's answer just before the server gets it.

    what happens                              uvicorn by itself                       here
    ----------------------------------------  --------------------------------------  ------------------------------------
    an error after a complete answer          closes the connection, and with it the  logs the error
                                              next request
    a service breaks an answer off, inside    gets a proper end from the middleware   gets none, and closes the connection
    of Starlette's middleware
    the same, and an outer middleware, which  gets the beginning of the error         gets the error
    held it back, answers with an error
    middleware around a service sets a        gets the old value last, which counts   gets the value from the owner of the
    cookie that the handler has changed                                               key only
    middleware around a service adds a        gets it twice                           gets it once
    header

Errors after an answer come from background tasks, and from Starlette, which answers with 500 before it raises the error. The next
request on the connection has nothing to do with them: other instances send the writes of all their callers over a few connections, and
so does a reverse proxy.

A write that is passed on goes through the middleware around the service in two instances. The first one does not know what the handler
has changed in the user's session, and some middleware sets its cookie with each answer.

Read `with_true_end`.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable
from typing import Final

from synod.framework.service.asgi import App, Message, Receive, Scope, Send

from ._access_log import with_access_log
from ._supervisor import supervisor

FINALIZER_IN_SCOPE: Final = "synod.end"
"""The name of an `ResponseFinalizer` in the scope of a request."""

Header = tuple[bytes, bytes]

_log: Final = logging.getLogger("uvicorn.error")
"""Where uvicorn logs errors of applications."""


class ResponseFinalizer:
    """What a service and `with_true_end` tell each other of a request, whatever middleware is between them. That may copy the scope.

    Args:
        path: the path with which the request has come to the server, encoded.
    """

    __slots__ = ("headers", "is_broken_off", "path")

    def __init__(self, path: bytes | None) -> None:
        self.path = path
        self.is_broken_off = False
        """Whether the answer has begun and will not be complete."""
        self.headers: list[Header] = []
        """Of the answer from the owner of the key, if the request was passed on."""

    @classmethod
    def of(cls, scope: Scope) -> ResponseFinalizer:
        """Return that of a request."""
        end = scope.get(FINALIZER_IN_SCOPE)
        return end if isinstance(end, cls) else cls(None)


def with_true_end(app: App) -> App:
    """Return an application whose answers are corrected as the table above says.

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


def _has_length(headers: Iterable[Header]) -> bool:
    """Whether a caller can tell a part of the answer from the whole. Answers to errors have a length, and streams have none."""
    return any(name.lower() == b"content-length" for name, _ in headers)


def _without_repeats(headers: Iterable[Header], owners: list[Header]) -> list[Header]:
    """Remove what middleware has added here, if the owner's answer has it already: the same header, or a newer cookie."""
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
