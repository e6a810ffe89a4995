"""The channel between an instance and the supervisor that started it, `synod run`.

The supervisor knows for certain when the process exits, and then closes its sessions in the cell. Other instances take
over its keys immediately, instead of after the session timeout. For that, the supervisor needs the ids and passwords of
the sessions. They are sent through a socket pair that only these two processes share.

The supervisor sends only one signal: it closes its end for writing when all instances on the machine are leaving. If
the supervisor dies, the kernel closes it.
"""

import json
import os
from collections.abc import Callable
from typing import Final, Literal

from synod.client import Cell
from synod.client._internal import State
from synod.processes import inherited_channel, read_channel, write_channel

PIPE: Final = "SYNOD_SUPERVISOR_PIPE"
"""The environment variable with the file descriptor of the instance's socket."""

PORT_SERVED: Final = "SYNOD_SUPERVISOR_PORT_SERVED"
"""The environment variable that is `1` if another instance serves the public port when this one is started, else `0`."""

HAS_REPLICA: Final = "SYNOD_SUPERVISOR_HAS_REPLICA"
"""The environment variable that is `1` if the supervisor also runs a replica of the cell."""


class Supervisor:
    """The supervisor of this process, if there is one.

    Args:
        pipe: the file descriptor; None if no supervisor has started this process.
        is_port_served: whether another instance served the public port when this one was started, as in a rolling
            restart.
        has_replica: whether the supervisor also runs a replica.
    """

    def __init__(self, pipe: int | None, *, is_port_served: bool = False, has_replica: bool = False) -> None:
        self.has_replica = has_replica
        self._pipe = pipe
        self.is_port_served = is_port_served
        self._has_ended = False
        self._has_result = False
        self.listening: tuple[str, int] | None = None
        """The address of the public port that the supervisor has opened."""
        self.root_path = ""
        """The value of `synod run --root-path`."""
        self.restart_instances: Callable[[], None] | None = None
        """Asks `synod run` for a rolling restart of this machine's instances."""

    @classmethod
    def of_environment(cls) -> Supervisor:
        """Find the supervisor. Processes that this one starts do not find it."""
        pipe, served = os.environ.pop(PIPE, ""), os.environ.pop(PORT_SERVED, "")
        has_replica = os.environ.pop(HAS_REPLICA, "") == "1"
        if not pipe.isdecimal():
            return cls(None)
        channel = inherited_channel(int(pipe))  # non-blocking: a supervisor that is paused must not stop the event loop
        return cls(channel, is_port_served=served == "1", has_replica=has_replica)

    @property
    def is_there(self) -> bool:
        """Whether a supervisor has started this process, whose public port other instances may share."""
        return self._pipe is not None

    @property
    def is_waiting(self) -> bool:
        """Whether a supervisor waits for the result of this instance's start."""
        return self.is_there and not self._has_result

    def tell_result(self, event: Literal["ready", "failed"], **details: object) -> None:
        """Tell the result of the start, unless that is done. The first reason for a failure is the most exact one."""
        if not self._has_result:
            self._has_result = True
            self.tell(event, **details)

    def tell(self, event: str, **details: object) -> bool:
        """Tell an event, and return whether that was possible; do nothing without a supervisor."""
        if self._pipe is None:
            return False
        try:
            write_channel(self._pipe, json.dumps({"event": event, **details}).encode() + b"\n")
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
            return not read_channel(self._pipe, 1)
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
