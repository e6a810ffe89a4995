"""Freezes the threads that still run uvloop when the program ends.

Python does not wait for daemon threads. One that runs asyncio's loop blocks forever as soon as it needs the interpreter again.
uvloop enters the interpreter from C for each timer, which crashes the process once the interpreter is gone. So such a thread
is blocked inside Python first.

That must follow all exit handlers, because a handler may still use a cell in this process, whenever it was registered. `atexit`
drops its references after the last handler has run, so the freeze is the finalizer of an object that only `atexit` refers to.
"""

import asyncio
import atexit
import os
import threading
from typing import Final

_WAIT_S: Final = 1.0
"""Longest wait for each loop to finish its current iteration."""

_pids: Final[dict[asyncio.AbstractEventLoop, int]] = {}
"""The running loops, each with the process that has its thread. A forked child inherits the entries, but not the threads."""


def freeze_at_end(loop: asyncio.AbstractEventLoop) -> None:
    """Freeze the daemon thread of a loop at the end of the program, unless the loop is asyncio's own."""
    if not isinstance(loop, asyncio.BaseEventLoop):
        _pids[loop] = os.getpid()


def forget(loop: asyncio.AbstractEventLoop) -> None:
    """Undo `freeze_at_end` for a loop that has stopped."""
    _pids.pop(loop, None)


def _freeze(loop: asyncio.AbstractEventLoop) -> None:
    is_frozen = threading.Event()

    def block_forever() -> None:
        is_frozen.set()
        threading.Event().wait()

    try:
        loop.call_soon_threadsafe(block_forever)
    except RuntimeError:  # the loop has just been closed
        return
    is_frozen.wait(_WAIT_S)


class _AfterExitHandlers:
    def __del__(self) -> None:
        if (
            threading.main_thread().is_alive()
        ):  # the program continues: `multiprocessing` clears the handlers in a child
            return
        for loop, pid in tuple(_pids.items()):
            if pid == os.getpid():
                _freeze(loop)


atexit.register(lambda _: None, _AfterExitHandlers())
