"""Clients that were started before a fork belong to the parent process.

The child has copies of the connections and timers. If it used them, it would disturb the parent's session. So the
copies are disabled in the child at once, and calls there are refused. A client that was not started before the fork can
be started in the child.

Read `leave_to_parent`, which runs in the child right after the fork.
"""

from __future__ import annotations

import os
import socket
import weakref
from typing import Final, Protocol

from synod._platform import after_fork_in_child


class Owned(Protocol):
    """An object that only the process that started it may use."""

    def left_to_parent(self) -> None:
        """Disable this copy in a child process."""
        ...


REFUSAL: Final = "this client was started before a fork and belongs to the parent process; nothing was sent: make a new one in the child"

_started: Final[weakref.WeakSet[Owned]] = weakref.WeakSet()


def started(owned: Owned) -> None:
    """Register an object whose copy must be disabled in a child process."""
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
