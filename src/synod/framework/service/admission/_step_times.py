"""Measures how long a request blocks the event loop: the time of each step, from one `await` that suspends to the next."""

import types
from collections.abc import Awaitable, Callable, Generator
from time import monotonic
from typing import Any, Final

from synod.framework.http.asgi import awaited

STEP_TIMER_IN_SCOPE: Final = "synod.step_timer"
"""The `StepTimer` of a request that is measured. Middleware may run the route in another task, which an adapter then measures."""


class StepTimer:
    """Calls `note` with the start and the end of each step of one request."""

    def __init__(self, note: Callable[[float, float], None]) -> None:
        self._note = note
        self._is_in_step = False

    def __deepcopy__(self, _memo: object) -> StepTimer:
        return self  # middleware may copy a scope

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(None), ()  # or pickle it

    def measured(self, work: Awaitable[Any]) -> Awaitable[Any]:
        """Return what to await instead of `work`."""
        return work if self._is_in_step else self._run(work)

    @types.coroutine
    def _run(self, work: Awaitable[Any]) -> Generator[Any, Any, Any]:
        steps = awaited(work).__await__()
        thrown: BaseException | None = None
        while True:
            began, self._is_in_step = monotonic(), True
            try:
                waits_for = steps.send(None) if thrown is None else steps.throw(thrown)
            except StopIteration as end:
                return end.value
            finally:
                thrown, self._is_in_step = None, False
                self._note(began, monotonic())
            try:
                yield waits_for
            except BaseException as error:  # noqa: BLE001 -- the work gets it, as with `await`
                thrown = error
