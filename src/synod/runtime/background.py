"""Logs the failures of tasks that nobody awaits.

asyncio logs a task's exception only when the task is collected. An owner keeps its task, and finally cancels it, which turns
that report off. All records go to one logger, and a test fails if it causes one.
"""

import asyncio
import logging
from functools import partial
from typing import Any, Final

log: Final = logging.getLogger("synod.background")


def reported[T](what: str, task: asyncio.Task[T]) -> asyncio.Task[T]:
    """Have the exception of a task logged, and return the task. Do not use this if a caller takes the exception.

    `what` names the work, as in "the release of a lock".
    """
    task.add_done_callback(partial(_report, what))
    return task


def log_failure(what: str, error: BaseException) -> None:
    """Log an unexpected error of work that does not start again."""
    log.error("%s has failed, which is a bug in synod. Restart this process", what, exc_info=error)


def _report(what: str, task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log_failure(what, error)
