"""The tokens of the nodes that run inside this process. A client sends a node's token as the first bytes of each connection.

A token never leaves the process by another way, so it keeps all other accounts out on every operating system. While a node is
stopped, any account can listen on its port, so clients do not dial that port at all.
"""

import errno
import os
from typing import Final

from synod.base import Address
from synod.runtime.forks import after_fork_in_child

port_tokens: Final[dict[Address, bytes | None]] = {}
"""By the node's address; None while the node is stopped. `LocalReplicas` keeps this table."""


def token_for(address: Address) -> bytes:
    """Return what a connection to an address must begin with. That is empty for all other servers.

    Raises:
        ConnectionRefusedError: the address is that of a stopped node.
    """
    token = port_tokens.get(address, b"")
    if token is None:
        raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
    return token


after_fork_in_child(port_tokens.clear)
