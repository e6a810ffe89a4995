"""Objects with threads or sockets belong to the process that started them.

A forked child does not have the threads, and would share the sockets with its parent. So an object that the parent had
started raises in the child at once, and closes nothing there. An object that was not started yet works in the child.
"""

from __future__ import annotations

import os

from synod.base import UserError


class Home:
    """The process in which an object was started.

    Args:
        what: the name of the object in the error message, such as "this system".
    """

    __slots__ = ("_pid", "_what")

    def __init__(self, what: str) -> None:
        self._pid = os.getpid()
        self._what = what

    @property
    def is_here(self) -> bool:
        """Whether the current process is this one."""
        return self._pid == os.getpid()

    def check(self) -> None:
        """Check that the current process is this one.

        Raises:
            UserError: the current process is a forked child.
        """
        if self._pid != os.getpid():
            raise UserError(
                f"{self._what} was started before a fork and belongs to the parent process; nothing was done: "
                f"make a new one in the child"
            )
