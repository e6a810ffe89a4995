"""Keeps the machine's other accounts away from the nodes inside a program, whose loopback ports need no login.

Linux tells which account has created the socket at the other end of a loopback connection.

    that socket                                    the connection
    ---------------------------------------------  ------------------------------------
    is root's or the program's                     is admitted
    is another account's                           is rejected, with a warning
    is closed already                              is dropped
    is unknown, for lack of descriptors or memory  is rejected, with a warning
    is unknown, because this Linux never tells     is admitted; the process warns once
    is unknown, because NAT changes its address    is admitted; the process warns once

The kernel finds neither a closed socket nor one behind NAT. A test connection of the program tells these cases apart. It is
repeated for each such socket, because a firewall's rules can change at any time.

A program can change its account at any time, so the accounts with which it has created its nodes count, and its current ones.
Other systems never tell, and admit everyone.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable
from typing import Any, Final

from synod.base import Address
from synod.runtime import platform
from synod.runtime.socket_owners import NO_PEER, SocketOwners, unmapped_uid

_log = logging.getLogger("synod.server.accounts")

_ROOT: Final = 0
_SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
"""Errors that pass, and that another account may be able to cause. They must not switch the filter off."""

_ISOLATE: Final = (
    "Give the program a network namespace of its own, as a container has. If it has one, or you trust those accounts"
)
_EXEMPT_LOOPBACK: Final = (
    "Exempt loopback from the masquerade or SNAT rule, with `! -o lo` in iptables or `oifname != lo` in nftables. If you "
    "trust those accounts"
)

_has_warned = False

Warn = Callable[[str, str], None]
"""`Host.warn_limited`, which takes the kind of a warning and its text."""


class AccountFilter:
    """Decides about the new connections of all nodes of a system. Its methods run on the nodes' event loop."""

    def __init__(self) -> None:
        self._is_on = platform.HAS_SOCKET_OWNERS
        self._owners = SocketOwners()
        self._first_uids = platform.user_ids()
        self._unmapped_uid = unmapped_uid()

    def protocol(self, client: Any, warn: Warn) -> asyncio.Protocol:  # noqa: ANN401 -- a protocol of the server, perhaps compiled
        """Return the protocol with which a new connection begins."""
        return _NewConnection(client, lambda transport: self._admits(transport, warn))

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
        """Free the filter's descriptor, after all nodes have stopped."""
        self._owners.close()

    def _admits(self, transport: asyncio.BaseTransport, warn: Warn) -> bool:
        if not self._is_on:
            return True
        theirs, ours = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
        try:
            uid = None if theirs is None else self._owners.uid_of(local=theirs, remote=ours)
        except OSError as error:
            self._switch_off_unless_shortage(error)
            if self._is_on:
                warn("unknown account", f"rejected a connection, because its account is unknown: {error.strerror}")
            return not self._is_on
        if uid is None:
            if theirs is not None and self._owners.misses_own_connection():
                _warn_once("a firewall rule changes the source of loopback connections", cure=_EXEMPT_LOOPBACK)
                return True
            _log.debug("dropped a connection from %s, because no process has its other end open", theirs)
            return False
        if uid not in {_ROOT, *self._first_uids, *platform.user_ids()}:
            warn(
                f"uid {uid}",
                f"rejected a connection from uid {uid}: nodes inside a program admit only its account and root. Run "
                "that client under the program's account, or share a cell with `synod up`.",
            )
            return False
        if uid == self._unmapped_uid:
            _warn_once(f"this user namespace shows both the program and all unmapped accounts as uid {uid}")
        return True

    def _switch_off_unless_shortage(self, error: OSError) -> None:
        if error.errno not in _SHORTAGES:
            self._switch_off(f"the kernel's sock_diag is unavailable ({error.strerror})")

    def _switch_off(self, reason: str) -> None:
        self._is_on = False
        _warn_once(reason)


def _warn_once(reason: str, *, cure: str = _ISOLATE) -> None:
    global _has_warned
    if not _has_warned:
        _has_warned = True
        _log.warning(
            "other accounts on this machine can read and write the nodes inside this program, because %s. %s, set "
            "the logger %s to ERROR.",
            reason,
            cure,
            _log.name,
        )


class _NewConnection(asyncio.Protocol):
    """Hands a connection to the server's protocol, or closes it before anything is read."""

    def __init__(self, client: Any, admits: Callable[[asyncio.BaseTransport], bool]) -> None:  # noqa: ANN401 -- as above
        self._client, self._admits = client, admits

    def connection_made(self, transport: Any) -> None:  # noqa: ANN401 -- of any event loop
        """Decide about the connection."""
        if self._admits(transport):
            transport.set_protocol(self._client)
            self._client.connection_made(transport)
        else:
            transport.abort()
