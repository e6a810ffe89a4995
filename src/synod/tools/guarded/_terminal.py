"""Hand the terminal to a command that runs in a separate process group.

Ctrl-C and Ctrl-Z signal the terminal's foreground group, and only that group may read. Initially this is the group of
`synod lock`, which includes the rest of a pipeline. When the command tries to read, the kernel stops it, and `synod lock` makes
the command's group the foreground group.

Ref: tcsetpgrp(3), credentials(7); GNU C Library manual, "Implementing a Shell".
"""

import contextlib
import os
import signal
from typing import Final

from synod.runtime.platform import stop_signal

WANTS_TERMINAL: Final = (signal.SIGTTIN, signal.SIGTTOU)
"""Signals that stop a background group when it reads from the terminal or changes its settings."""


class Terminal:
    """The controlling terminal of this process, if there is one.

    Args:
        may_lend: False for a command that gets no terminal.
    """

    def __init__(self, *, may_lend: bool = True) -> None:
        self.is_lent = False
        self._fd: int | None = None
        if may_lend:
            with contextlib.suppress(OSError):
                self._fd = os.open("/dev/tty", os.O_RDWR | os.O_CLOEXEC)

    def lend(self, group: int) -> bool:
        """Make a group the foreground group; return False if this process is in the background itself."""
        if self._fd is None:
            return False
        with contextlib.suppress(OSError):  # the terminal was closed
            if os.tcgetpgrp(self._fd) == os.getpgrp():
                self._set(group)
                self.is_lent = True
                return True
        return False

    def take_back(self) -> None:
        """Make the group of this process the foreground group again."""
        if self.is_lent:
            self.is_lent = False
            with contextlib.suppress(OSError):
                self._set(os.getpgrp())

    def _set(self, group: int) -> None:
        """Set the foreground group. A background process must block SIGTTOU for this, or it would be stopped."""
        assert self._fd is not None
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            os.tcsetpgrp(self._fd, group)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


def stopped_by(pid: int) -> int | None:
    """Return the signal that has stopped a child since the last call; None if it was not stopped."""
    with contextlib.suppress(ChildProcessError):
        return stop_signal(pid)
    return None
