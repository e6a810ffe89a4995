"""Find free ports for servers that are started together on one machine: `synod up`, the demo, a cell in one process."""

import contextlib
import secrets
import socket
from typing import Final

from synod.base import UserError

PORTS: Final = range(20_000, 32_000)
"""Below the ports that Linux and others use for outgoing connections, so that a restarted server finds its port free."""


def free_ports(count: int, *, but: range = range(0), of: range = PORTS) -> range:
    """Find consecutive loopback ports that are free. The search starts at a random port, so that two callers rarely collide.

    Args:
        count: number of ports.
        but: ports to leave out.
        of: range to search.

    Raises:
        UserError: there are not as many free ports in a row.
    """
    places = max(0, len(of) - count + 1)
    first = secrets.randbelow(places) if places else 0
    for offset in range(places):
        begin = (first + offset) % places
        found = of[begin : begin + count]
        if not set(found) & set(but) and all(map(_is_free, found)):
            return found
    raise UserError(f"there are no {count} consecutive free ports on 127.0.0.1 from {of.start} to {of.stop - 1}")


def _is_free(port: int) -> bool:
    with socket.socket() as sock, contextlib.suppress(OSError):
        sock.bind(("127.0.0.1", port))
        return True
    return False
