"""What synod does with the clients that it creates itself, as for a service or a command.

Programs need none of this, so these are functions and not methods of `Cell`.
"""

# ruff: noqa: SLF001 - a public method of `Cell` for each of these would be part of its API

import contextlib
import copy
from collections.abc import Iterator
from typing import Any

from synod.runtime.forks import notice_fork

from ._cell import Cell
from ._connect import connect
from .connection import _in_process
from .connection._credentials import find_credentials
from .connection._driver import Connect
from .protocol._hosts import LOCAL
from .protocol._session import Session


class InnerCell(Cell):
    """A client that connects to a replica in this process without using the network.

    Args:
        connect: connects a protocol to the replica, and is responsible for authentication.
        chroot: the znode that the client sees as `/`.
    """

    def __init__(self, connect: Connect, chroot: str = "") -> None:
        super().__init__(f"127.0.0.1{chroot}", tls=False)  # the address is only a name here
        self._connect = connect


def connect_or_local(hosts: str | None = None, **options: Any) -> Cell:  # noqa: ANN401 -- those of `connect`
    """Create a client like `connect`, but use the in-process cell if no cell is named.

    This is for objects with a lifespan, such as a service. Unlike with `connect`, the in-process cell stops when its
    last client is closed.

    Args:
        hosts: as for `connect`.
        options: as for `connect`.

    Returns:
        A client that is not started yet.

    Raises:
        ConfigError: `hosts` is malformed, or the user's login cannot be used.
    """
    cell = connect(hosts if is_cell_named(hosts) else LOCAL, **options)
    cell._keeps_in_process_cell = False
    return cell


def is_cell_named(hosts: str | None = None) -> bool:
    """Return whether this argument, `SYNOD_CELL` or the user's `client.toml` names a cell; `local` counts as a name.

    Raises:
        ConfigError: the user's login cannot be used.
    """
    return hosts is not None or find_credentials().named is not None


def is_hosted_here(cell: Cell) -> bool:
    """Return whether a client's cell lives in this process's memory, as that of `local` or of a test's fixture does."""
    notice_fork()
    return cell.is_in_process or all(str(address) in _in_process.hosted_here for address in cell.hosts)


def replace_hosts(cell: Cell, hosts: str) -> None:
    """Give a client other addresses of the same cell. It keeps its session and its open connection."""
    cell._replace_hosts(hosts)


def another_client(cell: Cell) -> Cell:
    """Return a client that is not started, with the credentials of this one. It follows `replace_hosts` on this one.

    In a forked child, it connects to the parent's in-process cell, instead of starting an empty one.
    """
    hosts = LOCAL if cell.is_in_process and not cell.is_forked_child else ",".join(map(str, cell.hosts))
    other = connect_or_local(hosts + cell.chroot, tls=False, timeout=cell.timeout, read_only=cell.read_only)
    other._login = copy.copy(cell._login)
    cell._others.add(other)
    return other


def closing_at_revocation(cell: Cell) -> Cell:
    """Let a client that is not started close when its token is revoked, so that a command exits instead of waiting."""
    cell._login.token_file = None
    return cell


def without_outage_log(cell: Cell) -> Cell:
    """Keep a client from logging that it has lost the cell. A client of one chosen replica cannot know that."""
    cell._outage_log.is_muted = True
    return cell


@contextlib.contextmanager
def lent(cell: Cell) -> Iterator[None]:
    """Let a program use a client that it does not own. During the block, `close` does nothing."""
    cell._is_lent = True
    try:
        yield
    finally:
        cell._is_lent = False


def session_of(cell: Cell) -> Session:
    """Return the session of a client, for the other modules of this package."""
    return cell._session
