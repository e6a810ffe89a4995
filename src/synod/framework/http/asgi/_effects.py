"""Counts the writes of a request that holds no key exclusively, so that no error response denies them.

A write is a call of a keyed function, a write through `Transport`, or any write that an edge site passes to its cell. Only
writes that inherit the request's context count. The handler's other effects are unknown here.

`Run.calls` is a separate count, which decides whether one run may restart. This count covers a whole request, even one
without a run. A single count would need a context variable in every keyed write.
"""

import contextlib
from collections.abc import Awaitable, Iterator
from contextvars import ContextVar
from typing import Final

from synod.base import NotApplied
from synod.framework.runs import run_if_any
from synod.runtime.contexts import uninherited

from ._problems import Problem
from ._types import Scope

_IN_SCOPE: Final = "synod.effects"  # services that wrap each other share the count

_CURRENT: Final[ContextVar[Effects | None]] = uninherited(ContextVar("synod_effects", default=None))


class Effects:
    """The writes of one request that have begun, and are not known to be unapplied."""

    _count = 0

    @classmethod
    def current(cls) -> Effects:
        """Return those of the current request, or a detached object."""
        return _CURRENT.get() or cls()

    @staticmethod
    def are_counted() -> bool:
        """Return whether the calling code serves a request whose writes are counted."""
        return _CURRENT.get() is not None

    @classmethod
    def of(cls, scope: Scope) -> Effects:
        """Return those of a request."""
        effects: Effects = scope.setdefault(_IN_SCOPE, cls())
        return effects

    @property
    def may_be_applied(self) -> bool:
        """Whether there are any."""
        return self._count > 0

    def note(self) -> None:
        """Count a write before it begins, because the request may fail while the write is in flight."""
        self._count += 1

    def retract(self) -> None:
        """Forget a write that was certainly not applied."""
        self._count -= 1

    def corrected(self, problem: Problem) -> Problem:
        """Return the response for a problem that knows only about its own part of the request."""
        if problem.applied or not self.may_be_applied:
            return problem
        detail = f"{problem.detail.rstrip('.')}. However, an earlier part of the request may have been applied."
        return Problem(problem.status, detail, applied=True, retry_after_s=problem.retry_after_s, more=problem.more)

    async def count(self, work: Awaitable[None]) -> None:
        """Await what serves the request, and count its writes."""
        before = _CURRENT.set(self)
        try:
            await work
        finally:
            _CURRENT.reset(before)


@contextlib.contextmanager
def separate_commit(name: str) -> Iterator[None]:
    """Count the call of a function that commits by itself. The calling request must then neither restart nor deny it."""
    run, effects = run_if_any(), Effects.current()
    calls = [] if run is None else run.calls
    calls.append(name)  # beforehand, because the request may fail while this call is in flight
    effects.note()
    try:
        yield
    except NotApplied:
        calls.remove(name)
        effects.retract()
        raise
