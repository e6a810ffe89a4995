"""Pass connections from the supervisor to an instance: those that the supervisor accepted while no instance was ready.

Their file descriptors travel through a socket pair of their own. Nothing has been read from them, so the instance serves them like
any other connection.
"""

import os
import socket
from typing import Final

from synod.processes import inherited_socket, receive_sockets

PIPE: Final = "SYNOD_HANDOVER_PIPE"
"""The environment variable with the file descriptor from which the instance receives."""

CONNECTIONS_MAX: Final = 128
"""Half of macOS's default limit on open files. The supervisor needs the rest for its instances and its replica."""


def handover_pipe() -> socket.socket | None:
    """Return the instance's end of the socket pair; None without a supervisor."""
    number = os.environ.pop(PIPE, "")
    if not number.isdecimal():
        return None
    pipe = inherited_socket(int(number))
    pipe.setblocking(False)
    return pipe


def receive_connections(pipe: socket.socket) -> list[socket.socket]:
    """Return the connections that have arrived, without waiting."""
    try:
        return receive_sockets(pipe, CONNECTIONS_MAX)
    except OSError:
        return []
