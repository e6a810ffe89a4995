"""Tells a write that its view has raised, before an exception handler or middleware can turn that into a success.

Each adapter puts a `Watch` around the view, and around code that the framework runs for it, such as dependencies. A view
may send a request to another application in this process. That application's views are not watched, because the calling
view gets their errors as a response and decides for itself.
"""

import importlib
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final

from synod.framework.http.asgi import Scope, note_cause
from synod.framework.service.routes import ADMISSION_IN_SCOPE
from synod.framework.service.saving import current_response
from synod.runtime.contexts import uninherited

type StatusOf = Callable[[BaseException], int | None]
"""Returns the status of a framework's HTTP exception, and None for any other exception."""

_CURRENT: Final[ContextVar[Watch | None]] = uninherited(ContextVar("synod_watch", default=None))


class Watch:
    """A context manager that notes the exception of its body. Outside a write with state, it notes only the type.

    Args:
        scope: of the request. It is None behind a WSGI bridge that hides it.
        route: any object that is equal for the requests of one route.
        status_of: of the framework.
    """

    __slots__ = (
        "_before",
        "_is_noting",
        "_route",
        "_status_of",
        "has_begun",
        "has_ended",
        "pause",
        "response",
        "scope",
    )

    def __init__(self, scope: Scope | None, route: object, status_of: StatusOf) -> None:
        self.response, self._route, self._status_of = current_response(), route, status_of
        self.scope = scope
        self.has_begun = False
        """Whether the view has begun its response."""
        self.has_ended = False
        """Whether the view has sent the last part of its response."""
        self.pause: Callable[[], Awaitable[None]] | None = None
        """Waits until the application has returned, if the view has a task of its own."""
        if scope is not None:
            self._is_noting = ADMISSION_IN_SCOPE in scope
        else:
            self._is_noting = (outer := _CURRENT.get()) is None or outer.response is not self.response

    def note(self, error: BaseException, status_of: StatusOf | None = None) -> None:
        """Note an exception of the view."""
        if isinstance(error, Exception):  # not a restart
            note_cause(self.scope, error)
        if self._is_noting and self.response is not None:
            status = (status_of or self._status_of)(error)
            self.response.note_raised(error, status, self._route, has_begun=self.has_begun)

    def begin(self, status: int | None) -> None:
        """Note that the view sends a part of its response."""
        self.has_begun = True
        if self.response is not None:
            self.response.note_view_responds(self)
            self.note_status(status)

    def note_status(self, status: int | None) -> None:
        """Note the status of the view's own response, which middleware may replace."""
        if status is not None and self._is_noting and self.response is not None:
            self.response.view_status = status

    @property
    def is_inside_view(self) -> bool:
        """Whether the request's own view is still running, because this view has not responded, or was called by that one."""
        return not self.has_begun or (self.scope is not None and ADMISSION_IN_SCOPE not in self.scope)

    def end(self) -> None:
        """Ignore later exceptions, such as those of background tasks, because the view's response is complete."""
        self._is_noting, self.has_ended = False, True

    def __enter__(self) -> None:
        if self._is_noting and self.response is not None:
            self.response.note_view_begins(self, self._route)
        self._before = _CURRENT.set(self)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            self.note(error)
        if self.response is not None:
            self.response.note_view_responds(self)
        _CURRENT.reset(self._before)


def current_watch() -> Watch | None:
    """Return the watch around the calling code."""
    return _CURRENT.get()


def note_in_view(error: BaseException, status_of: StatusOf | None = None) -> None:
    """Note an exception that a library may handle before it reaches the `Watch` around the calling code."""
    if (watch := _CURRENT.get()) is not None:
        watch.note(error, status_of)


def status_by(module: str, name: str) -> StatusOf:
    """Return the `StatusOf` for a class with a `status_code`. In other classes, that attribute may mean anything."""

    def status_of(error: BaseException) -> int | None:
        is_http = isinstance(error, getattr(importlib.import_module(module), name))
        return getattr(error, "status_code", None) if is_http else None

    return status_of
