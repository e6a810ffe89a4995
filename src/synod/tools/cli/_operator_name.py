"""How logs and histories name the person who runs a command."""

import getpass
import socket


def operator_name() -> str:
    """Return the user and the host."""
    try:
        return f"{getpass.getuser()}@{socket.gethostname()}"
    except KeyError, OSError:  # a container may run as a user without a name
        return socket.gethostname()
