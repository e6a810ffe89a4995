"""What the adapters share: the response to an uncaught error, restarts, and the gate of background tasks.

A framework turns an unknown exception into a 500 and logs it, before the service could see it. So each patch for errors
sits at the point where its framework has tried the application's own error handlers, and is about to give up.

`Unavailable` in a write stays an exception. An earlier part of the write may have been applied, so the response must not
invite a retry, and middleware may need the exception to roll back. Likewise, a `BadKeyArgument` gets its 404 here only in
a read. In a write, only a transaction knows whether anything was applied. At an edge site, `SiteCalls` knows it too.
"""

# ruff: noqa: ANN401 -- classes and objects of the framework

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any, Final

from synod.client import Unavailable
from synod.framework.service.asgi import writes_by_method
from synod.framework.service.hosting import RETRY_AFTER_S, SiteCalls
from synod.framework.service.routes import WRITE_METHODS, BadKeyArgument, Route, mark_of
from synod.framework.service.transactions import Restart
from synod.framework.shards import current_gate
from synod.framework.state import BadQuery, TooLarge
from synod.framework.tables import Taken

MEDIA_TYPE: Final = "application/problem+json"

REJECTIONS: Final = (BadQuery, Taken)
"""The errors that the client has caused. An application's handler for 500 does not get them."""

DROPPED_STATUS: Final = 503
"""Of the response that stands for a restart. `SavingResponse` drops it, and a hook that sees it rolls its session back."""


def error_response(error: Exception, method: str) -> tuple[bytes, int, dict[str, str]] | None:
    """Return the body, the status and the headers for an error, or None to leave it to the framework."""
    if (problem := SiteCalls.current().problem_for(error)) is not None:
        return problem.body, problem.status, {"Retry-After": str(RETRY_AFTER_S)}
    headers: dict[str, str]
    if isinstance(error, BadQuery):
        status, headers = HTTPStatus.BAD_REQUEST, {}
    elif isinstance(error, Taken):
        status, headers = HTTPStatus.CONFLICT, {}
    elif writes_by_method({"method": method}):
        return None
    elif isinstance(error, Unavailable):
        status, headers = HTTPStatus.SERVICE_UNAVAILABLE, {"Retry-After": "1"}
    elif isinstance(error, TooLarge):
        logging.getLogger("synod.state").error("%s", error)
        status, headers = HTTPStatus.INTERNAL_SERVER_ERROR, {}
    elif isinstance(error, BadKeyArgument):
        status, headers = HTTPStatus.NOT_FOUND, {}
    else:
        return None
    body = json.dumps({"title": status.phrase, "status": status.value, "detail": str(error)})
    return body.encode(), status.value, headers


def views_of(handler: object, method: str) -> Iterator[Route]:
    """Yield the route that a function or a class-based view has for a method."""
    method = "GET" if method == "HEAD" else method
    if not isinstance(handler, type):
        yield Route(method, mark=mark_of(handler), handler=handler)
    elif (function := getattr(handler, method.lower(), None)) is not None:
        yield Route(method, mark=mark_of(function, handler if method in WRITE_METHODS else None), handler=handler)


def is_restart(error: BaseException | None) -> bool:
    """Return whether an error is a restart, which a task group may have wrapped. Frameworks expect only an `Exception`."""
    return isinstance(error, Restart) or (isinstance(error, BaseExceptionGroup) and error.subgroup(Restart) is not None)


def gate_task(call: Any) -> Any:
    """Make the background tasks of a pipelined write wait until its state is saved."""

    async def gated(self: object) -> None:
        if getattr(self, "tasks", True) and (gate := current_gate()) is not None:
            await gate.confirm()
        await call(self)

    return gated
