"""Watches settings in a forked child, which inherits their values but not their thread or their connection.

The watch starts at the child's first read. A hook at the fork would also start it in children that only run another
program, or that close all inherited files as a daemon does.
"""

import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final

from synod.client._internal import threads

FIRST_READ_S: Final = 1.0
"""How long a child's first reads wait for the current version. During an outage, they then get the inherited values."""


class WatchThread:
    """Runs a watch in a thread, and holds back the readers until the watch has its first version."""

    def __init__(self) -> None:
        self._runner: threads.LoopThread | None = None
        self._is_current = threading.Event()
        self._deadline = time.monotonic() + FIRST_READ_S

    def start(self, begin: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `begin`, which starts the watch, and returns when the watch has its first version."""

        async def run() -> None:
            await begin()
            self._is_current.set()

        self._runner = threads.LoopThread("synod-settings")
        self._runner.finish(run)

    def wait_current(self) -> None:
        """Wait for the first version. The watch's own thread does not wait, because `on_change` may read the settings."""
        if not self._is_current.is_set() and not (self._runner is not None and self._runner.is_current):
            self._is_current.wait(self._deadline - time.monotonic())

    def stop(self, leave: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `leave`, which ends the watch, and then end the thread. Do not wait for either."""

        async def last() -> None:
            await leave()
            await threads.end_other_tasks()

        if self._runner is not None:
            self._runner.end(last)
