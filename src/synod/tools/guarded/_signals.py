"""Signal handling for `synod lock`, `once` and `cron`: a signal interrupts the wait, and is forwarded to running commands."""

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from synod.tools.common import Report, not_ignored
from synod.tools.guarded import _guard

ENDS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)

PASSED_ON: Final = (signal.SIGTSTP, signal.SIGUSR1, signal.SIGUSR2)
"""Signals that are only forwarded to the command."""

NOT_OURS: Final = "this user has no permission to signal it"


class Signals:
    """Receives this process's signals, and forwards them to the running commands.

    The handlers are installed before anything else. Otherwise a signal that arrives just after a command has started would terminate
    this process, and the command would keep running without a lock.

    Args:
        warn: takes messages for the user.
        is_of_process: False only for `for_one_command`, whose signals come from the object that created it.

    Attributes:
        received: the first signal that asks this process to exit.
    """

    def __init__(self, warn: Report, *, is_of_process: bool = True) -> None:
        self._warn = warn
        self._loop = asyncio.get_running_loop()
        self._started: list[_guard.ProcessTree] = []
        self.received: asyncio.Future[int] = self._loop.create_future()
        self._parts: list[Signals] = []
        if is_of_process:
            for number in (signal.SIGTERM, signal.SIGINT, *not_ignored(signal.SIGHUP, signal.SIGQUIT)):
                self._loop.add_signal_handler(number, self._receive, number)

    @contextmanager
    def for_one_command(self) -> Iterator[Signals]:
        """Yield an object that receives all these signals, and whose `terminate` affects no other command."""
        part = Signals(self._warn, is_of_process=False)
        if self.received.done():
            part.received.set_result(self.received.result())
        self._parts.append(part)
        try:
            yield part
        finally:
            self._parts.remove(part)

    def terminate(self) -> None:
        """Act as if SIGTERM had arrived."""
        self._receive(signal.SIGTERM)

    @property
    def was_interrupted(self) -> bool:
        """Whether that signal was Ctrl-C."""
        return self.received.done() and self.received.result() == signal.SIGINT

    def _receive(self, number: int) -> None:
        if number in ENDS and not self.received.done():
            self.received.set_result(number)
        for started in self._started:
            self._forward(number, started)
        for part in self._parts:
            part._receive(number)  # noqa: SLF001 -- the same class

    def _forward(self, number: int, started: _guard.ProcessTree) -> None:
        started.signal_group(number)  # the command passes it on: `timeout` and `synod lock` below this one do
        if started.are_beyond_reach():
            self._warn(
                f"{signal.Signals(number).name} did not reach the command: {NOT_OURS}. The lock stays held until "
                "the command exits."
            )

    @contextmanager
    def forwarded_to(self, started: _guard.ProcessTree, *, has_terminal: bool) -> Iterator[None]:
        """Forward all signals to a command while the body runs, and also one that arrived before.

        Args:
            started: the command.
            has_terminal: whether it can be stopped from the terminal (Ctrl-Z), and gets SIGUSR1 and SIGUSR2 as well.
        """
        self._started.append(started)
        if has_terminal:
            for number in not_ignored(*PASSED_ON):
                self._loop.add_signal_handler(number, self._receive, number)
        if self.received.done():
            self._forward(self.received.result(), started)
        try:
            yield
        finally:
            self._started.remove(started)

    def stop_this_process(self, number: int, *, with_its_group: bool) -> None:
        """Stop this process like the command, so that the shell takes over; return when this process is continued."""
        was_handled = self._loop.remove_signal_handler(signal.SIGTSTP)
        if with_its_group:
            os.killpg(os.getpgrp(), number)
        else:
            os.kill(os.getpid(), number)
        if was_handled:
            self._loop.add_signal_handler(signal.SIGTSTP, self._receive, signal.SIGTSTP)
