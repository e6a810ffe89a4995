"""Make a child process end when its parent does, however the parent ends.

    subprocess.Popen(command, preexec_fn=dying_with_parent(), env=os.environ | parent_environment())

On Linux, the kernel signals the child. On macOS, a thread in the child polls for the parent, which works only for children
that run the `synod` command.
"""

import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Final

from synod.runtime.platform import parent_death_signal

_PARENT: Final = "SYNOD_PARENT_PID"
_POLL_S: Final = 0.2


def dying_with_parent(number: int = signal.SIGTERM) -> Callable[[], None]:
    """Return a `preexec_fn` for a child of this process: the kernel signals the child when this process has ended.

    Call this in the parent. The child cannot tell whether its parent has already ended: the process that adopts it may
    have any id, and the parent's own id may be 1 (in a container).

    Args:
        number: of the signal. A stopped process reacts only to SIGKILL.
    """
    parent = os.getpid()
    ask_for_signal = parent_death_signal()

    def ask_the_kernel() -> None:
        if ask_for_signal is not None:
            ask_for_signal(number)
        if os.getppid() != parent:
            os._exit(0)

    return ask_the_kernel


def parent_environment() -> dict[str, str]:
    """Return the environment variables that switch on `watch_parent` in a child; none where the kernel does that job."""
    return {} if parent_death_signal() is not None else {_PARENT: str(os.getpid())}


def watch_parent() -> None:
    """If this process was started with `parent_environment()`, send it SIGTERM when its parent ends."""
    parent = os.environ.pop(_PARENT, "")
    if not parent.isdecimal():
        return

    def watch() -> None:
        while os.getppid() == int(parent):
            time.sleep(_POLL_S)  # these systems have no portable way to wait for a process that is not a child
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=watch, name="synod-parent", daemon=True).start()
