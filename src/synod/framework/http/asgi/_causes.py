"""Remembers which exception a request has failed with, so that operators can be told its type.

The message is never kept, because it may contain secrets. The scope holds a list, which all copies of the scope share.
"""

from typing import Final

from ._problems import Problem
from ._types import Scope

CAUSE_IN_SCOPE: Final = "synod.cause"
"""A list that is empty, or has the name of the latest exception's type."""


def note_cause(scope: Scope | None, error: BaseException | None) -> None:
    """Note an exception that may lead to a response with 5xx. A request that has not come through a service is ignored."""
    if scope is None or error is None or CAUSE_IN_SCOPE not in scope:
        return
    scope[CAUSE_IN_SCOPE][:] = [name_of_cause(error)]


def name_of_cause(error: BaseException) -> str:
    """Return the name of an exception's type. A response of synod itself that no exception has caused has its status."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, Problem):
        return error.cause or f"synod ({error.status})"
    return type(error).__name__
