"""Chooses the cell of the services that a server runs without a configured cell.

    the process                                     its services use
    ----------------------------------------------  ---------------------------------------------
    is a server, or a worker of one                 the private cell of the working directory
    is a test, a script or a server that reloads    the in-process cell, which starts empty
    cannot create a directory                       the in-process cell

A process stays with the private cell until it ends, because the application's lifespan can use tables before its instance
starts, and after the instance has left.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import threading
from pathlib import Path

from synod.client import is_simulated
from synod.client._internal import is_cell_named
from synod.runtime.forks import after_fork_in_child, notice_fork

from ._servers import is_lasting_server

_log = logging.getLogger("synod.service")


class ServerCell:
    """The private cell, as this process uses it."""

    def __init__(self) -> None:
        self._reset()
        after_fork_in_child(self._reset)

    def _reset(self) -> None:
        self._mutex = threading.Lock()
        self._has_seen_server = False
        self._is_decided = False
        self._hosts: str | None = None

    def hosts_for(self, hosts: str | None) -> str | None:
        """Return the addresses to connect to, given a service's argument `cell`."""
        notice_fork()
        return hosts if self._hosts is None or is_cell_named(hosts) else self._hosts

    def notice_server(self, hosts: str | None) -> None:
        """Remember if a service without a cell runs in a server, which must be on the call stack of some thread now."""
        notice_fork()
        if not (self._has_seen_server or is_simulated() or is_cell_named(hosts)):
            self._has_seen_server = is_lasting_server()

    async def open_if_needed(self, hosts: str | None) -> None:
        """Join the private cell if no cell is named, and a server runs this process.

        Raises:
            SynodError: the cell's directory exists, but cannot be used.
        """
        self.notice_server(hosts)
        if self._has_seen_server and not self._is_decided and not is_cell_named(hosts):
            await asyncio.to_thread(self._open)

    def _open(self) -> None:
        from synod.server.embedded import PRIVATE_DIRECTORY, NoPrivateDirectory, PrivateCell

        with self._mutex:
            if self._is_decided:
                return
            directory = Path.cwd() / PRIVATE_DIRECTORY
            try:
                cell = PrivateCell(directory, may_pause=True)
            except NoPrivateDirectory as failure:
                _log.warning("the private cell is temporary, because %s", failure)
            else:
                atexit.register(cell.close)
                self._hosts = cell.hosts
                _log.warning(
                    "no cell is configured, so this server uses the private cell at %s, which other machines cannot "
                    "share. It keeps its data in %s. To start empty, stop the server and delete that directory.",
                    cell.hosts,
                    directory,
                )
            self._is_decided = True


server_cell = ServerCell()
