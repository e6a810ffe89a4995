"""The threads of a simulated process: real threads that take turns with the simulator, so that the seed decides their order.

Exactly one of them, or the simulator, runs at any time. A thread runs until it returns or calls `sleep`, and its process's event
loop resumes it after that much simulated time. So it stops while the process is paused, and forever when the process is killed.

Start with `AppThread.resume`.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from synod.base import UserError

BLOCKED_S: Final = 120.0
"""Real seconds after which a thread that has neither returned nor called `sleep` is reported."""

_here: Final = threading.local()


class AppThread:
    """One call of `run_in_executor`. It uses a real executor, because `synod.Service` observes those."""

    def __init__(self, loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
        self._loop = loop
        self._function = function
        self._may_run = threading.Semaphore(0)
        self._has_stopped = threading.Semaphore(0)
        self._interruption: BaseException | None = None
        self.is_done = False
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="synod-sim")
        self.future = self._executor.submit(self._main)
        self._has_stopped.acquire()
        loop.call_soon(self.resume)

    def resume(self) -> None:
        """Let the thread run until it sleeps or returns.

        Raises:
            UserError: it is waiting for something that is not simulated.
        """
        self._may_run.release()
        if not self._has_stopped.acquire(timeout=BLOCKED_S):
            raise UserError("a simulated thread is blocked; it may wait only with Simulation.sleep")
        if self.is_done:
            self._executor.shutdown()  # waits for the callbacks of the future, which run in the thread

    def end(self, interruption: BaseException) -> None:
        """Raise an exception wherever the thread waits, until it has ended."""
        self._interruption = interruption
        while not self.is_done:
            self.resume()

    def sleep(self, seconds: float) -> None:
        """Stop for this much simulated time. Only the thread itself calls this."""
        self._loop.call_later(seconds, self.resume)
        self._stop()

    def _main(self) -> object:
        _here.thread = self
        try:
            self._stop()
            return self._function()
        finally:
            self.is_done = True
            self._has_stopped.release()

    def _stop(self) -> None:
        self._has_stopped.release()
        self._may_run.acquire()
        if self._interruption is not None:
            raise self._interruption


def sleep(seconds: float) -> None:
    """Stop the calling simulated thread for this much simulated time.

    Raises:
        UserError: the caller is not such a thread.
    """
    thread: AppThread | None = getattr(_here, "thread", None)
    if thread is None:
        raise UserError("Simulation.sleep is for functions in asyncio.to_thread; in a coroutine, use asyncio.sleep")
    thread.sleep(seconds)
