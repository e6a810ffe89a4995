"""Starts background work, so that none of it stops without a message.

    function        after an unexpected error  context       ends
    --------------  -------------------------  ------------  -------------------------------------------
    start_task      logs it                    empty         when it is canceled, or the client is closed
    start_loop      logs it, and starts again  empty         when it is canceled, or the client is closed
    start_own_loop  logs it, and starts again  the caller's  when it is canceled

A loop handles its expected errors itself, because an outage must not log tracebacks. So must code whose errors can quote a
record. A loop that holds something, such as a lock, gives it back before it raises.

Each function takes `what`, which names the work, as in "the scan for tasks". Other clients can read that text if the loop keeps
failing, so it must not contain a key.

A loop that keeps failing is published in a znode of its own. The loop that writes an instance's entry can fail too, and
a process with only jobs or settings has no entry. Loops that run the application's callbacks keep their caller's
context.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from typing import Any, Final
from weakref import WeakKeyDictionary

from synod.base import SynodError
from synod.runtime.background import log, log_failure, reported

from ._reports import publish_failure
lazy from ._client import Client

PAUSE_S_MIN: Final = 1.0
PAUSE_S_MAX: Final = 30.0
"""The pause before a restart doubles between these limits."""

RECOVERED_S: Final = 60.0
"""A loop has recovered when it has run for this long. The slowest loop sleeps for half of that before its first step."""

FAILURES_PUBLISHED: Final = 3
"""Failures without a recovery, from which `synod doctor` shows a loop."""

_failed_steps: Final[WeakKeyDictionary[Client, dict[str, tuple[int, float]]]] = WeakKeyDictionary()
"""For each kind of step, its failures without a recovery, and the time of the last one."""

type Run = Callable[[], Awaitable[None]]


def start_task(cell: Client, what: str, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Run work whose result nobody takes."""
    return reported(what, Context().run(cell.run_in_background, work))


def start_loop(cell: Client, what: str, run: Run) -> asyncio.Task[None]:
    """Call `run`, and again after each exception, until it returns."""
    return Context().run(cell.run_in_background, _restarting(cell, what, run))


def start_own_loop(
    cell: Client, what: str, run: Run, *, is_taken: Callable[[BaseException], bool] | None = None
) -> asyncio.Task[None]:
    """Like `start_loop`, for a loop on the application's client. `Cell.detach` does not wait for such a loop.

    `is_taken` returns whether the caller takes an exception from the task. Such an exception ends the task, and is not logged.
    """
    return asyncio.get_running_loop().create_task(_restarting(cell, what, run, is_taken))


def keep_running(
    cell: Client, what: str, run: Run, *, is_taken: Callable[[BaseException], bool] | None = None
) -> Awaitable[None]:
    """Like `start_own_loop`, in the current task."""
    return _restarting(cell, what, run, is_taken)


def report_failed_step(cell: Client, what: str, error: Exception) -> None:
    """Treat the unexpected error of a step like that of a loop. This is for a task that its loop will start again."""
    now, steps = asyncio.get_running_loop().time(), _failed_steps.setdefault(cell, {})
    failures, failed_at = steps.get(what, (0, now))
    failures = failures + 1 if now - failed_at < RECOVERED_S else 1
    steps[what] = failures, now
    log.error("%s has failed unexpectedly, and will be repeated", what, exc_info=error)
    if failures >= FAILURES_PUBLISHED:
        publish_failure(cell, what, type(error), seconds=RECOVERED_S)


async def _restarting(
    cell: Client, what: str, run: Run, is_taken: Callable[[BaseException], bool] | None = None
) -> None:
    task, now = asyncio.current_task(), asyncio.get_running_loop().time
    assert task is not None
    failures, pause_s = 0, PAUSE_S_MIN
    while True:
        began = now()
        try:
            return await run()
        except (Exception, asyncio.CancelledError) as error:
            if (
                asyncio.current_task(task.get_loop()) is not task
            ):  # its event loop has ended, and so its cleanup has failed
                raise
            # A `CancelledError` is a failure too if it only comes from something that the loop has awaited.
            if (isinstance(error, asyncio.CancelledError) and task.cancelling()) or (is_taken and is_taken(error)):
                raise
            if task.cancelling() or cell.is_closed:
                if not isinstance(error, SynodError | asyncio.CancelledError):
                    log_failure(what, error)
                if task.cancelling():
                    raise asyncio.CancelledError from error
                return None
            if now() - began >= RECOVERED_S:
                failures, pause_s = 0, PAUSE_S_MIN
            failures += 1
            log.exception("%s has failed unexpectedly, and starts again in %g s", what, pause_s)
            if failures >= FAILURES_PUBLISHED:
                publish_failure(cell, what, type(error), seconds=pause_s + RECOVERED_S)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_S_MAX)
