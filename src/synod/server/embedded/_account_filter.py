"""Keeps the machine's other accounts away from a `LocalCell`, whose loopback ports need no login.

Its clients include other processes, ZooKeeper's clients and browsers, which could not send a token as the nodes of a system
require. But Linux tells which account has created the socket at the other end of a loopback connection.

    that socket                                    the connection
    ---------------------------------------------  -------------------------------------------------------------
    is root's or the program's                     is admitted
    is another account's                           is rejected, with a warning
    is closed already                              is dropped
    is unknown, for lack of descriptors or memory  is rejected, with a warning
    is unknown, because NAT changes its address    is admitted if all sockets that connect to this port would be
    is unknown, because this Linux never tells     is admitted; the process warns once

The kernel finds neither a closed socket nor one behind NAT. A test connection of the program tells these cases apart. It is
repeated for each such socket, because a firewall's rules can change at any time.

A program can change its account at any time, so the accounts with which it has created the cell count, and its current ones.
Other systems never tell, and admit everyone.
"""

import asyncio
import errno
import logging
from collections.abc import Callable
from typing import Any, Final

from synod.base import Address
from synod.runtime import platform
from synod.runtime.socket_owners import NO_PEER, SocketOwners, unmapped_uid

from ._socket_table import uids_connected_to

_log = logging.getLogger("synod.server.accounts")

_ROOT: Final = 0
_SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
"""Errors that pass, and that another account may be able to cause. They must not switch the filter off."""

_has_warned = False

type Warn = Callable[[str, str], None]
"""`Host.warn_limited`, which takes the kind of a warning and its text."""


class AccountFilter:
    """Decides about the new connections at all ports of a cell. Its methods run on the cell's event loop."""

    def __init__(self, warn: Warn) -> None:
        self._warn = warn
        self._is_on = platform.HAS_SOCKET_OWNERS
        self._owners = SocketOwners()
        self._first_uids = platform.user_ids()
        self._unmapped_uid = unmapped_uid()

    def protocol(self, admitted: Callable[[], Any]) -> asyncio.Protocol:
        """Return the protocol with which a new connection begins. This is the `gate` of a `Server`."""
        return _NewConnection(admitted, self._admits)

    def probe(self, listener: Address) -> None:
        """Switch the filter off if the kernel does not even know a socket on which this process listens."""
        if not self._is_on:
            return
        try:
            if self._owners.uid_of(local=(listener.host, listener.port), remote=NO_PEER) is None:
                self._switch_off("the kernel's sock_diag finds no TCP sockets")
        except OSError as error:
            self._switch_off_unless_shortage(error)

    def close(self) -> None:
        """Free the filter's descriptor, after the cell has stopped."""
        self._owners.close()

    def _admits(self, transport: asyncio.BaseTransport) -> bool:
        if not self._is_on:
            return True
        try:
            uids = self._possible_owners(transport)
        except OSError as error:
            self._switch_off_unless_shortage(error)
            if self._is_on:
                self._warn(
                    "unknown account", f"rejected a connection, because its account is unknown: {error.strerror}"
                )
            return not self._is_on
        if not uids:
            _log.debug("dropped a connection, because no process has its other end open")
            return False
        for uid in uids:
            if uid not in {_ROOT, *self._first_uids, *platform.user_ids()}:
                self._warn(
                    f"uid {uid}",
                    f"rejected a connection from uid {uid}: a private cell admits only its program's account and root. "
                    "Run that client under the program's account, or share a cell with `synod up`.",
                )
                return False
        if self._unmapped_uid in uids:
            _warn_once(
                f"this user namespace shows both the program and all unmapped accounts as uid {self._unmapped_uid}"
            )
        return True

    def _possible_owners(self, transport: asyncio.BaseTransport) -> set[int]:
        """Return the accounts that may have made a connection. The set is empty if its other end may be closed."""
        theirs, ours = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
        if theirs is None:
            return set()
        if (uid := self._owners.uid_of(local=theirs, remote=ours)) is not None:
            return {uid}
        if not self._owners.misses_own_connection():
            return set()
        try:
            uids = uids_connected_to(ours)
            transport.get_extra_info("socket").getpeername()  # fails after a reset, which leaves no socket in the table
        except OSError:
            return set()
        return uids

    def _switch_off_unless_shortage(self, error: OSError) -> None:
        if error.errno not in _SHORTAGES:
            self._switch_off(f"the kernel's sock_diag is unavailable ({error.strerror})")

    def _switch_off(self, reason: str) -> None:
        self._is_on = False
        _warn_once(reason)


def _warn_once(reason: str) -> None:
    global _has_warned
    if not _has_warned:
        _has_warned = True
        _log.warning(
            "other accounts on this machine can read and write the private cell of this program, because %s. Give the "
            "program a network namespace of its own, as a container has. If it has one, or you trust those accounts, "
            "set the logger %s to ERROR.",
            reason,
            _log.name,
        )


class _NewConnection(asyncio.Protocol):
    """Hands a connection to the server's protocol, or closes it before anything is read."""

    def __init__(self, admitted: Callable[[], Any], admits: Callable[[asyncio.BaseTransport], bool]) -> None:
        self._admitted, self._admits = admitted, admits

    def connection_made(self, transport: Any) -> None:  # noqa: ANN401 -- of any event loop
        """Decide about the connection."""
        if self._admits(transport):
            protocol = self._admitted()
            transport.set_protocol(protocol)
            protocol.connection_made(transport)
        else:
            transport.abort()
