"""What the adapters share: the response to an uncaught error, and restarts.

A framework turns an unknown exception into a 500 and logs it, before the service could see it. So each patch for errors
sits at the point where its framework has tried the application's own error handlers, and is about to give up.

`Unavailable` in a write stays an exception. An earlier part of the write may have been applied, so the response must not
invite a retry, and middleware may need the exception to roll back. Likewise, a `BadKeyArgument` gets its 404 here only in
a read. In a write, only a transaction knows whether anything was applied. At an edge site, `SiteCalls` knows it too.
"""

import logging
from collections.abc import Iterator
from typing import Final

from synod.base import OutcomeUnknown
from synod.client import Unavailable
from synod.framework._errors import UnsavedChange
from synod.framework.http.asgi import Effects, Problem, writes_by_method
from synod.framework.runs import run_if_any
from synod.framework.service.hosting import SiteCalls
from synod.framework.service.routes import WRITE_METHODS, BadKeyArgument, Route, mark_of
from synod.framework.service.saving import current_response, problem_of
from synod.framework.service.transactions import Restart
from synod.framework.state import BadQuery, TooLarge
from synod.framework.tables import Taken

MEDIA_TYPE: Final = "application/problem+json"

REJECTIONS: Final = (BadQuery, Taken, UnsavedChange)
"""The errors whose response is synod's own, with their message. An application's handler for 500 does not get them."""

DROPPED_STATUS: Final = 503
"""Of the response that stands for a restart. `SavingResponse` drops it, and a hook that sees it rolls its session back."""


def error_response(error: Exception, method: str) -> tuple[bytes, int, dict[str, str]] | None:
    """Return the body, the status and the headers for an error, or None to leave it to the framework.

    It has no `synod-applied` header, because it passes through the application's middleware like any response of a view.
    """
    if (problem := SiteCalls.current().problem_for(error) or _problem_for(error, method)) is None:
        return None
    headers = {} if problem.retry_after_s is None else {"Retry-After": str(problem.retry_after_s)}
    return problem.body, problem.status, headers


def _problem_for(error: Exception, method: str) -> Problem | None:
    is_applied = _may_be_applied(method)
    if isinstance(error, REJECTIONS):
        return problem_of("", error, is_applied=is_applied)
    if writes_by_method({"method": method}):
        return None
    if isinstance(error, Unavailable):
        return problem_of("", error, is_applied=is_applied)
    if isinstance(error, TooLarge):
        logging.getLogger("synod.state").error("%s", error)
        return Problem(500, str(error), applied=is_applied)
    if isinstance(error, BadKeyArgument):
        return Problem(404, str(error), applied=is_applied)
    return None


def _may_be_applied(method: str) -> bool:
    """Return whether the current request may have had an effect. Outside a service, nothing counts the effects of a write."""
    if (response := current_response()) is not None:
        return response.has_applied or isinstance(response.saves.failure, OutcomeUnknown)
    if (run := run_if_any()) is not None and (run.has_effects or run.has_sent_write):
        return True
    if Effects.are_counted():
        return Effects.current().may_be_applied
    return run is None and writes_by_method({"method": method})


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
