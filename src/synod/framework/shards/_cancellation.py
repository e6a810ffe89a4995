"""Stopping a run that was cancelled, or whose request has ended while one of its threads is still working.

Threads cannot be cancelled, so the moment at which a handler is cancelled depends on whether its run still holds the key:

    the key is     because of                       the handler is cancelled
    -------------  -------------------------------  ---------------------------------------------------------------------
    still held     a timeout, a newer request,      when none of its threads is working. Its cleanup, such as closing a
                   a shutdown                       connection, would otherwise collide with the thread
    lost           an expired lease, a broken lock  immediately, and again if it is already cleaning up. The results of
                                                    its threads are discarded, because the next owner may have written

`Cancellation._interrupt` implements the first row, and `Cancellation.abort` the second.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from synod.framework.runs import Run, shown_run

from ._threads import call_after, discard_results, shielded_tasks

LOOK_S: Final = 0.05
"""Time after which it is looked again whether a cancelled body can be ended."""

DISCONNECT_ITERATIONS: Final = 20
"""Iterations of the event loop in which a body that has lost its key can react to a disconnect. Django needs five.

Seconds would not do: the lease's margin is short, and a busy event loop makes few iterations in that time.
"""

OVERDUE_S: Final = 5.0
"""Time after which a run that has not stopped is logged."""

OVERDUE_AGAIN_S: Final = 60.0
"""Time after which it is logged again."""

_log = logging.getLogger("synod.shards")


class Cancellation:
    """Cancels a handler, and logs a run that keeps working afterward.

    Args:
        what: describes the request, for the log.
        why: the reason for the cancellation, for the log.
        task: the handler's task; None if only threads remain.
        ask_to_end: see `_key_turn.Caller`.
    """

    def __init__(
        self,
        run: Run,
        what: str,
        why: str,
        *,
        task: asyncio.Task[Any] | None = None,
        ask_to_end: Callable[[], bool] | None = None,
    ) -> None:
        self.interruptions = 0
        """How often the task was cancelled."""
        self._run = run
        self._what = what
        self._why = why
        self._task = task
        self._ask_to_end = ask_to_end
        self._known: set[Future[Any]] = set(run.works)
        self._loop = asyncio.get_running_loop()
        self._since = self._loop.time()
        self._overdue_at = self._since + OVERDUE_S
        self._look()

    def stop(self) -> None:
        """Note that the body has ended, or that none of its work is still running."""
        self._task = None
        self._timer.cancel()

    def abort(self) -> None:
        """Cancel the body whatever its threads are doing, because its key is lost."""
        discard_results(self._run)
        is_asked = self._ask_to_end is not None and self._ask_to_end()
        self._cancel_after(DISCONNECT_ITERATIONS if is_asked else 0, shielded_tasks(self._run))

    def _cancel_after(self, iterations: int, others: Sequence[asyncio.Task[Any]] = ()) -> None:
        if self._task is None:
            return
        if iterations:
            self._loop.call_soon(self._cancel_after, iterations - 1, others)
            return
        self.interruptions += 1
        self._task.cancel()
        for task in others:
            if task is not self._task:
                task.cancel()

    def _look(self) -> None:
        now = self._loop.time()
        self._interrupt()
        if now >= self._overdue_at:
            self._overdue_at = now + OVERDUE_AGAIN_S
            _log.warning(
                "%s should have stopped %.0f s ago (%s), but is still running. The key stays busy "
                "until it finishes: %s",
                shown_run(self._run.key, what=self._what),
                now - self._since,
                self._why,
                self._what,
            )
        is_waiting = self.interruptions or self._task is None
        self._timer = self._loop.call_at(self._overdue_at if is_waiting else now + LOOK_S, self._look)

    def _interrupt(self, *, is_patient: bool = True) -> None:
        """Cancel the task, unless a thread works for it.

        Args:
            is_patient: whether the task may continue with the result of a thread until the next check. That applies to threads
                that were running when it was cancelled. Otherwise a body that starts one thread after another would never stop.
        """
        if self._task is None or self.interruptions or self._run.is_key_lost:
            return
        if works := set(self._run.works):
            for work in works - self._known:
                call_after(work, partial(self._interrupt, is_patient=False))
            self._known |= works
        elif is_patient and self._known:
            self._known.clear()
        elif self._ask_to_end is None or not self._ask_to_end():
            self._cancel_after(0)
