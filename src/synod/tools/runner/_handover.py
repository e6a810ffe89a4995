"""Pass connections from the supervisor to an instance: those that the supervisor accepted while no instance was ready.

Their file descriptors travel through a socket pair of their own. Nothing has been read from them, so the instance serves them like
any other connection.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from typing import Final

PIPE: Final = "SYNOD_HANDOVER_PIPE"
"""The environment variable with the file descriptor from which the instance receives."""

CONNECTIONS_MAX: Final = 128
"""Half of macOS's default limit on open files. The supervisor needs the rest for its instances and its replica."""


def send_connections(pipe: socket.socket, connections: Sequence[socket.socket]) -> None:
    """Send up to `CONNECTIONS_MAX` connections. The caller still has to close its own copies.

    Raises:
        OSError: the instance has exited.
    """
    socket.send_fds(pipe, [b"."], [connection.fileno() for connection in connections])


def handover_pipe() -> socket.socket | None:
    """Return the instance's end of the socket pair; None under a supervisor of an earlier version."""
    number = os.environ.pop(PIPE, "")
    if not number.isdecimal():
        return None
    pipe = socket.socket(fileno=int(number))
    pipe.set_inheritable(False)
    pipe.setblocking(False)
    return pipe


def receive_connections(pipe: socket.socket) -> list[socket.socket]:
    """Return the connections that have arrived, without waiting."""
    try:
        _, numbers, _, _ = socket.recv_fds(pipe, 1, CONNECTIONS_MAX)
    except OSError:
        return []
    for number in numbers:
        os.set_inheritable(number, False)
    return [socket.socket(fileno=number) for number in numbers]
