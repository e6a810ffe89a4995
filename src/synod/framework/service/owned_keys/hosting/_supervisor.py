"""The channel between an instance and the supervisor that started it, `synod run`.

The supervisor knows for certain when the process exits, and then closes its sessions in the cell. Other instances take
over its keys immediately, instead of after the session timeout. For that, the supervisor needs the ids and passwords of
the sessions. They are sent through a socket pair that only these two processes share.

The supervisor sends only one signal: it closes its end for writing when all instances on the machine are leaving. If
the supervisor dies, the kernel closes it.
"""

from __future__ import annotations

import json
import os
import sys
from typing import Final

from synod.client import Cell, State

PIPE: Final = "SYNOD_SUPERVISOR_PIPE"
"""The environment variable with the file descriptor of the instance's socket."""


class Supervisor:
    """The supervisor of this process, if there is one.

    Args:
        pipe: the file descriptor; None if no supervisor has started this process.
    """

    def __init__(self, pipe: int | None) -> None:
        self._pipe = pipe
        self._has_ended = False
        self.listening: tuple[str, int] | None = None
        """The address of the public port that the supervisor has opened."""
        self.root_path = ""
        """The value of `synod run --root-path`."""

    @classmethod
    def of_environment(cls) -> Supervisor:
        """Find the supervisor. Processes that this one starts do not find it."""
        pipe = os.environ.pop(PIPE, "")
        if sys.platform == "win32" or not pipe.isdecimal():
            return cls(None)
        os.set_inheritable(int(pipe), False)
        os.set_blocking(int(pipe), False)  # a supervisor that is paused must not stop the event loop
        return cls(int(pipe))

    @property
    def is_there(self) -> bool:
        """Whether a supervisor has started this process, whose public port other instances may share."""
        return self._pipe is not None

    def tell(self, event: str, **details: object) -> bool:
        """Tell an event, and return whether that was possible; do nothing without a supervisor."""
        if self._pipe is None:
            return False
        try:
            os.write(self._pipe, json.dumps({"event": event, **details}).encode() + b"\n")  # atomic: below PIPE_BUF
        except BlockingIOError:
            return False  # the pipe is full
        except OSError:
            self._pipe, self._has_ended = None, True
            return False
        return True

    @property
    def is_leaving(self) -> bool:
        """Whether all instances of this machine leave, so that no other one serves the public port after this one."""
        if self._pipe is None:
            return self._has_ended
        try:
            return not os.read(self._pipe, 1)
        except OSError:
            return False  # there is nothing to read

    def follow(self, cell: Cell) -> None:
        """Tell each session of a client, and which one it replaces. A process may have several clients."""
        told = 0

        def look(_state: State | None = None) -> None:
            nonlocal told
            session = cell.session
            if session.state == "closed":
                self.tell("session over", id=told)
            elif session.id and session.id != told:
                password = session.password.hex()
                if self.tell("session", id=session.id, password=password, timeout_ms=session.timeout_ms, replaces=told):
                    told = session.id

        cell.add_listener(look)
        look()


supervisor: Final = Supervisor.of_environment()
