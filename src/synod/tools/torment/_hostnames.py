"""Gives a process private host names, like its own `/etc/hosts`.

Over TLS, the proxy between replicas cannot read which replica is connecting. So each replica gets separate addresses for its peers,
and the proxy identifies the caller by the address. The file HOSTS has an address and a name on each line.
"""

import socket
from pathlib import Path
from typing import Any


def take_over(path: Path) -> None:
    """Resolve the names in the file before asking the system."""
    known = {name: address for address, name in map(str.split, path.read_text().splitlines())}
    look_up = socket.getaddrinfo

    def own_getaddrinfo(host: Any, *more: Any, **named: Any) -> Any:  # noqa: ANN401 -- as the system's
        return look_up(known.get(host, host), *more, **named)

    socket.getaddrinfo = own_getaddrinfo
