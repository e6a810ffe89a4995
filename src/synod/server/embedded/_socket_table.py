"""Reads Linux's table of TCP sockets, in which a client has the addresses from before any NAT. See proc_net(5)."""

import socket
import struct
from pathlib import Path
from typing import Final

from synod.runtime.paths import path_exists
from synod.runtime.socket_owners import Endpoint

_IPV4: Final = Path("/proc/net/tcp")
_IPV6: Final = Path("/proc/net/tcp6")
_REMOTE, _STATE, _UID, _INODE = 2, 3, 7, 9  # columns

_ENDED: Final = frozenset({"06", "08", "09", "0B"})
"""TIME_WAIT, CLOSE_WAIT, LAST_ACK and CLOSING. The server has closed its end of such a socket, so that is not a new connection."""


def uids_connected_to(listener: Endpoint) -> set[int]:
    """Return the accounts of all sockets that connect to a listener; no accounts if one of these sockets is closed.

    Raises:
        OSError: the table cannot be read.
    """
    host, port = listener
    ending = f"{struct.unpack('=I', socket.inet_aton(host))[0]:08X}:{port:04X}"  # also of the address mapped to IPv6
    lines = _IPV4.read_text().splitlines()[1:]
    if path_exists(_IPV6):
        lines += _IPV6.read_text().splitlines()[1:]
    rows = [row for row in map(str.split, lines) if row[_REMOTE].endswith(ending) and row[_STATE] not in _ENDED]
    if any(row[_INODE] == "0" for row in rows):  # a closed socket can seem to be root's
        return set()
    return {int(row[_UID]) for row in rows}
