"""Closes blocking clients when the process exits, so that their locks are released before the session times out.

`atexit` covers an ordinary process. This module handles two other cases: a child that `multiprocessing` forked, which
skips `atexit` handlers (`close_at_end`), and daemon threads that are still calling a client (`leave_at_end`).
"""

import atexit
import contextlib
import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Final

from synod.runtime.libraries import PYTHON, warn_unsupported

_program_ends: Final = threading.Event()
_children: Final[set[int]] = set()
"""Process ids of this process, if `multiprocessing` has forked it and it has something to close, and of its
ancestors."""

_to_close: Final[weakref.WeakKeyDictionary[object, Callable[[], object]]] = weakref.WeakKeyDictionary()
"""What `_end_child` closes, with the function that does it."""


def close_at_end(owner: object, close: Callable[[], object]) -> None:
    """Call `close` at the end of a process that `multiprocessing` has forked, if `owner` still exists.

    In other processes `atexit` and `weakref.finalize` do it. A forked one runs no inherited `atexit` handlers.
    It runs the finalizers of `multiprocessing`, but before it waits for its threads, which
    may still work under a lock: so `close` waits for them.
    """
    processes = sys.modules.get("multiprocessing.process")
    is_forked = (
        processes is not None
        and processes.parent_process() is not None
        and getattr(processes.current_process(), "_start_method", "")
        != "spawn"  # a spawned process ends like any program
    )
    atexit.unregister(_program_ends.set)
    atexit.register(_program_ends.set)  # registered last, so it runs first, before anything is closed
    if is_forked:
        _to_close[owner] = close
        if os.getpid() not in _children:
            _children.add(os.getpid())
            _register_end_of_child()


def _register_end_of_child() -> None:
    try:
        from multiprocessing.util import Finalize  # only here: it takes a while to load
    except ImportError:
        effect = "The locks of this child process outlast it by a session timeout, unless it closes its clients."
        warn_unsupported(PYTHON, "multiprocessing.util.Finalize", effect=effect)
    else:
        Finalize(None, _end_child, exitpriority=0)


def _end_child() -> None:
    """Close everything when all threads that Python waits for have ended."""
    _program_ends.set()
    if _to_close and _threads_to_wait_for():
        threading.Thread(target=_close_after_threads, name="synod-last", daemon=False).start()
    else:
        _close_after_threads()


def _threads_to_wait_for() -> list[threading.Thread]:
    known = (threading.main_thread(), threading.current_thread())
    return [thread for thread in threading.enumerate() if not (thread.daemon or thread in known)]


def _close_after_threads() -> None:
    while _to_close and (others := _threads_to_wait_for()):
        others[0].join()
    with contextlib.ExitStack() as closing, contextlib.suppress(KeyError):  # calls each, even if one raises
        while True:
            owner, close = _to_close.popitem()
            closing.callback(lambda _owner, close: close(), owner, close)  # the owner must exist until then


def leave_at_end() -> None:
    """End the calling thread silently if it is a daemon thread and the program is ending.

    Called before an error is raised that says that the client is closed. The thread's code does not expect that error,
    and would print a traceback at the end of the program. SystemExit prints none.
    """
    if _program_ends.is_set() and threading.current_thread().daemon:
        raise SystemExit
