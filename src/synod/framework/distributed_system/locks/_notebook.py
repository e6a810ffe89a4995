"""Recognizes the cells of a notebook, which are one caller although the kernel runs each in a new task."""

import asyncio
import inspect
import logging
import sys
import threading
from collections.abc import Callable
from types import CodeType
from typing import Final

from synod.runtime.libraries import warn_unsupported

_log = logging.getLogger("synod.service")


class Notebook:
    """The owner of the locks that cells acquire."""

    name = "notebook"


class _PerThread(threading.local):
    """A kernel's subshells run cells concurrently, each in its own thread."""

    def __init__(self) -> None:
        self.owner = Notebook()
        self.closers: dict[str, Callable[[], object]] = {}


_thread: Final = _PerThread()


def notebook_of(task: asyncio.Task[object] | None) -> object | None:
    """Return the notebook if the caller is one of its cells. A task or thread that a cell has started is not."""
    cell_runner = _code_that_runs_cells()
    if cell_runner is None:
        return None
    # The frames beyond the task's own belong to whatever runs the event loop, which may be a cell too.
    outermost = None if task is None else getattr(task.get_coro(), "cr_frame", None)
    frame = inspect.currentframe() if task is None or outermost is not None else None
    while frame is not None:
        if frame.f_code is cell_runner:
            return _thread.owner
        frame = None if frame is outermost else frame.f_back
    return None


def _code_that_runs_cells() -> CodeType | None:
    shell = getattr(sys.modules.get("IPython.core.interactiveshell"), "InteractiveShell", None)
    code: CodeType | None = getattr(getattr(shell, "run_code", None), "__code__", None)
    if code is None and hasattr(sys.modules.get("IPython"), "start_ipython"):  # so its import has finished
        effect = "A lock belongs to the notebook cell that has acquired it, so release it in that cell."
        warn_unsupported("ipython", "InteractiveShell.run_code", effect=effect)
    return code


def _is_in_cell() -> bool:
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return notebook_of(task) is not None


def remember_system(directory: str | None, close: Callable[[], object]) -> None:
    """Note how to close the system that has opened a data directory, if a cell has opened it."""
    if directory is not None and _is_in_cell():
        _thread.closers[directory] = close


def close_earlier_system(directory: str | None, *, can_await: bool) -> object:
    """Close the system that an earlier cell has left open in this directory. The result may have to be awaited."""
    close = _thread.closers.get(directory or "")
    if close is None or not _is_in_cell() or (inspect.iscoroutinefunction(close) and not can_await):
        return None
    _log.warning("closing the system that an earlier notebook cell opened in %s. Its data is kept.", directory)
    return close()
