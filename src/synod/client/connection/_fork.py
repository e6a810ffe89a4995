"""Fork safety: an object that was started before a fork belongs to the parent process.

A forked child inherits the parent's sockets and timers, but not its threads. If the child used them, it would disturb
the parent's session. An object that was not started before the fork can be started in the child.

Most objects only need to notice the fork, and use a `ForkGuard`. A client must also act on it, because an event loop
that continues in the child would read from the parent's connection. So a client registers with `started`, and
`leave_to_parent` disables it in the child. `synod.runtime.forks` says when that happens.
"""

import os
import socket
import weakref
from typing import Final, Protocol

from synod.base import UserError
from synod.runtime.forks import after_fork_in_child, notice_fork


class ForkGuard:
    """Remembers the process that started an object, so that the object can detect a call from a forked child.

    Args:
        what: names the object in the error message, such as "this system".
        advice: ends that message.
    """

    __slots__ = ("_advice", "_pid", "_what")

    def __init__(self, what: str = "this object", advice: str = "Create a new one in the child process.") -> None:
        self._pid = os.getpid()
        self._what, self._advice = what, advice

    @property
    def is_forked_child(self) -> bool:
        """Whether the current process is not the process that created this guard."""
        return self._pid != os.getpid()

    def check(self) -> None:
        """Raise `UserError` in a forked child."""
        if self._pid != os.getpid():
            raise UserError(f"{self._what} was started before a fork and belongs to the parent process. {self._advice}")


class Owned(Protocol):
    """An object that only the process that started it may use."""

    def left_to_parent(self) -> None:
        """Disable this copy in a child process."""
        ...


REFUSAL: Final = (
    "this client was started before a fork and belongs to the parent process. Nothing was sent. Create a new client "
    "in the child process, or use synod.process_cell()."
)

_started: Final[weakref.WeakSet[Owned]] = weakref.WeakSet()


def started(owned: Owned) -> None:
    """Register an object whose copy must be disabled in a child process."""
    notice_fork()
    _started.add(owned)


def leave_to_parent() -> None:
    """Disable all registered objects; runs in the child after a fork."""
    for owned in tuple(_started):
        owned.left_to_parent()
    _started.clear()


def close_copy(fileno: int) -> None:
    """Replace the child's copy of a connection by a closed one, with the same file descriptor.

    Otherwise an event loop that goes on in the child would read the parent's answers. The descriptor stays open,
    because the event loop closes it later: by then it might belong to another file of the child.
    """
    ended, other = socket.socketpair()
    other.close()
    with ended:
        os.dup2(ended.fileno(), fileno, inheritable=False)


after_fork_in_child(leave_to_parent)
