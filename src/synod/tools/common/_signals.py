"""Treat SIGTERM and SIGHUP like Ctrl-C in blocking code, so that interrupted work deletes its unfinished files."""

import contextlib
import signal
import sys
import threading
from collections.abc import Iterator
from typing import Final

from synod.runtime import platform


def not_ignored(*numbers: signal.Signals) -> list[signal.Signals]:
    """Return the signals that this process does not ignore; `nohup` and a shell's `&` make it ignore some."""
    return [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]


SIGNAL_AGAIN_S: Final = 0.05
"""Time in seconds after which a signal is repeated whose exception was dropped: the finalizer has ended by then."""

SIGNAL_DELAY_S_MAX: Final = 0.5
"""Maximum time in seconds for which a blocking call delays the handler of a signal. A person at a terminal waits that long."""


@contextlib.contextmanager
def raise_on_signals() -> Iterator[None]:
    """Let SIGTERM and SIGHUP raise an exception in the body, as Ctrl-C does, so that it can clean up its files.

    Raises:
        SystemExit: one of these signals arrived; the code is 128 plus its number.
    """

    def end(number: int, _frame: object) -> None:
        raise SystemExit(128 + number)

    def repeat(ignored: sys.UnraisableHookArgs) -> None:
        """Send a signal again whose handler has run in a finalizer, where Python drops exceptions."""
        error = ignored.exc_value
        if isinstance(error, KeyboardInterrupt):
            number: int = signal.SIGINT
        elif isinstance(error, SystemExit) and isinstance(error.code, int) and error.code - 128 in before:
            number = error.code - 128
        else:
            report(ignored)
            return
        again = threading.Timer(SIGNAL_AGAIN_S, platform.signal_main_thread, (number,))
        again.daemon = True
        again.start()

    before = {number: signal.signal(number, end) for number in not_ignored(signal.SIGTERM, platform.SIGHUP)}
    report, sys.unraisablehook = sys.unraisablehook, repeat
    try:
        with platform.waking_up(SIGNAL_DELAY_S_MAX):
            yield
    finally:
        sys.unraisablehook = report
        for number, handler in before.items():
            signal.signal(number, handler)
