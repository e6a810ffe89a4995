"""Lets the sessions of a process in development outlast a breakpoint.

A private cell ends such a session early if its client has no connection, because that shows that the process has died. A
client that has only missed a takeover would still trust its lease, beside the next holder of its lock. So these sessions are
only for the process that has started the replica, and for the instance that dies with such a `synod run`.
"""

from collections.abc import Iterable
from typing import Final

from synod.runtime.forks import after_fork_in_child, notice_fork

PAUSABLE_SESSION_MS: Final = 86_400_000
"""A session timeout that outlasts any pause in a debugger."""

_addresses: Final[set[str]] = set()


def allow_pauses(address: str) -> None:
    """Let the clients that this process starts at an address ask for `PAUSABLE_SESSION_MS`."""
    notice_fork()
    _addresses.add(address)


def may_pause(hosts: Iterable[object]) -> bool:
    """Return whether a client of these addresses should ask for `PAUSABLE_SESSION_MS`."""
    notice_fork()
    return not _addresses.isdisjoint(map(str, hosts))


after_fork_in_child(_addresses.clear)
