"""Keeps a helper process of `multiprocessing` from serving, when it runs a module of the program again.

Under forkserver and spawn, each child imports the main module, and the module of its target. A pool's process also imports
whatever its tasks need. A worker that started there would take requests, and one that served forever would never run the task that
its parent waits for.

    during such an import    what happens
    -----------------------  ------------------------------------------------------------------------------
    a worker or jobs start   they are held back, because the rest of the program may be under the guard
    the import stays there   `limit_import` ends the process, which fails the parent's task
    a call would serve       `refuse_in_child_import` raises an error that names the guard

What was held back never starts by itself, because nothing tells a handler's helper from a child that is meant to serve. Such a child
calls `serve_forever`, or opens its system after the import.
"""

import inspect
import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Final
lazy import multiprocessing

from synod.base import UserError

IMPORT_S_MAX: Final = 20.0
"""How long such an import may continue with a worker or jobs held back. Imports of large libraries take a few seconds."""

_IMPORT_MACHINERY: Final = ("runpy", "importlib", "_frozen_importlib")
_STARTERS: Final = ("multiprocessing.spawn", "multiprocessing.forkserver")
_POOLS: Final = ("concurrent.futures.process", "multiprocessing.pool")

_log = logging.getLogger("synod.service")


def is_child_import() -> bool:
    """Whether a module is being imported to start a child of `multiprocessing`, or in a pool's process. Any thread may ask."""
    if "multiprocessing" not in sys.modules:
        return False
    importers = _STARTERS if multiprocessing.parent_process() is None else _STARTERS + _POOLS
    is_importing = False
    for module in _running_modules():
        if module in importers:
            return is_importing
        if module == "multiprocessing.process":  # it calls the child's target; further frames started the child
            break
        is_importing = is_importing or module.startswith(_IMPORT_MACHINERY)
    return False


def _running_modules() -> list[str]:
    """Return the modules of the main thread's frames, from the innermost."""
    frames = sys._current_frames()  # noqa: SLF001 -- documented
    innermost = frames.get(threading.main_thread().ident or 0) or inspect.currentframe()  # gevent has other IDs
    return [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(innermost)]


def refuse_in_child_import(action: str) -> None:
    """Raise `UserError` during such an import. `action` says what is refused, as in "serve requests"."""
    if is_child_import():
        limit_import()  # the program may catch the error in a loop
        raise UserError(_refusal(action))


def skips_in_child_import(action: str) -> bool:
    """Do the same for a call that only waits. In a `multiprocessing.Pool`, log the error and return True instead.

    Such a pool replaces a dead child forever, so its caller would never learn of the error.
    """
    if is_child_import() and "PoolWorker" in multiprocessing.current_process().name:
        _log.error("%s", _refusal(action))
        return True
    refuse_in_child_import(action)
    return False


def limit_import() -> Callable[[], None]:
    """End this process if the import still continues after `IMPORT_S_MAX`. Return a function that lifts the limit."""
    timer = threading.Timer(IMPORT_S_MAX, _exit_if_importing)
    timer.name, timer.daemon = "synod-import", True
    timer.start()
    return timer.cancel


def _exit_if_importing() -> None:
    if is_child_import():
        _log.error(
            "this child of multiprocessing exits, because it is still importing your program %g seconds after that has "
            'started a worker or jobs. Start them under `if __name__ == "__main__":`, or at the end of a slow import.',
            IMPORT_S_MAX,
        )
        os._exit(1)


def _refusal(action: str) -> str:
    return (
        f"this child of multiprocessing is only importing your program, so it refuses to {action}. Put that code under "
        '`if __name__ == "__main__":`.'
    )
