"""Call the user's listeners and watchers, and report their errors."""

import asyncio
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from .fences._fences import call_unfenced


class Callbacks:
    """Runs the callbacks of one client. An exception in a callback is reported and does not affect the others.

    Args:
        what: names a callback in a report to the loop's exception handler.
    """

    def __init__(self, what: str) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None  # set when the client is started
        self._what = what
        self._called: set[asyncio.Task[Any]] = set()  # callbacks that are coroutine functions

    def call(self, callback: Callable[..., object], *args: object) -> None:
        """Call this, and report what it raises to the loop's exception handler."""
        try:
            call_unfenced(lambda: self.finish(callback(*args), self._what))
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the other listeners are not affected
            self._has_failed(self._what, error)

    def finish(self, result: object, what: str) -> None:
        """Run the result of a callback as a task if it is a coroutine; `what` names the callback in a report."""
        if inspect.iscoroutine(result):
            assert self.loop is not None
            task = self.loop.create_task(result)
            self._called.add(task)
            task.add_done_callback(partial(self._finished, what))

    def _finished(self, what: str, task: asyncio.Task[object]) -> None:
        self._called.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._has_failed(what, error)

    def _has_failed(self, what: str, error: BaseException) -> None:
        assert self.loop is not None
        self.loop.call_exception_handler({"message": f"{what} failed", "exception": error})
