"""Decides whether the private cell takes the place of the in-process cell, in a process with a service that names no cell.

    the process                                     `local`, and a missing address, mean
    ----------------------------------------------  -----------------------------------------------
    is a server, or a worker of one                 the private cell of the working directory
    is an instance of `synod run` on its own cell   that private cell
    is a test, a script or a server that reloads    the in-process cell, which starts empty
    cannot create a directory for the cell          the in-process cell

The first client that starts joins the cell, whether it belongs to the service or to a job of the lifespan. The process stays
with the cell until it ends, because the lifespan can use tables after the instance has left.
"""

import atexit
import contextlib
import logging
import os
import threading
from pathlib import Path
from typing import Final

from synod.client import Cell
from synod.client._internal import allow_pauses, is_cell_named, is_simulated, offer_replacement
from synod.runtime.forks import after_fork_in_child, notice_fork
lazy from synod.server.embedded import NoPrivateDirectory, PrivateCell, find_directory

from ._servers import is_lasting_server

_log = logging.getLogger("synod.service")

SUPERVISOR_CELL: Final = "SYNOD_SUPERVISOR_CELL"
"""The address of the cell that `synod run` has started or joined, if none is configured."""

SUPERVISOR_DATA: Final = "SYNOD_SUPERVISOR_DATA"
"""The directory of that cell; empty if the cell is temporary."""


class ServerCell:
    """The private cell, as this process uses it.

    Attributes:
        failure: why no directory could be created for the cell, with the cures; empty otherwise.
    """

    def __init__(self) -> None:
        self._is_expected = False
        self._joined = contextlib.ExitStack()
        atexit.register(self._joined.close)  # early, so that the exit handlers of the application still have the cell
        self._reset()
        after_fork_in_child(self._reset)

    def _reset(self) -> None:
        self._mutex = threading.Lock()
        self._has_seen_server = False
        self._hosts: str | None = None
        self._directory = ""
        self.failure = ""

    def expect(self) -> None:
        """Note that this process has a service without the argument `cell`."""
        self._is_expected = True
        offer_replacement(self)

    def notice_server(self, *, in_request: bool = False) -> bool:
        """Return whether a server runs such a service, and no cell is configured.

        The answer is remembered, because a task that the caller starts later may not show the server on its stack.

        Args:
            in_request: see `is_lasting_server`.
        """
        notice_fork()
        is_open = self._is_expected and not (self._has_seen_server or is_simulated())
        if is_open and is_lasting_server(in_request=in_request) and not is_cell_named():
            self._has_seen_server = True
        return self._has_seen_server

    def is_needed(self) -> bool:
        """Return whether the clients that start now belong in the private cell."""
        return _supervisors_cell() is not None or self.notice_server()

    @property
    def hosts(self) -> str | None:
        """The address of the private cell, if this process has joined it."""
        return _supervisors_cell() or self._hosts

    def open(self) -> str | None:
        """Join the private cell, and return its address; None if no directory can be created.

        Raises:
            SynodError: the cell's directory exists, but cannot be used.
        """
        with self._mutex:
            if self.hosts is None and not self.failure:
                self._join()
            return self.hosts

    def _join(self) -> None:
        try:
            directory = find_directory(Path.cwd())
        except NoPrivateDirectory as failure:
            self.failure = str(failure)
            _log.warning("the private cell is temporary, because %s", failure)
            return
        cell = PrivateCell(directory)
        self._joined.callback(cell.close)
        if cell.runs_replica:
            allow_pauses(cell.hosts)
        self._hosts, self._directory = cell.hosts, str(directory)
        _log.warning(
            "no cell is configured, so this server uses the private cell at %s, which other machines cannot "
            "share. It keeps its data in %s. To start empty, stop the server and delete that directory.",
            cell.hosts,
            directory,
        )

    def directory_of(self, cell: Cell) -> str:
        """Return the directory of the private cell if this is a client of that cell, and otherwise an empty string."""
        hosts = ",".join(map(str, cell.hosts))
        if hosts == _supervisors_cell():
            return os.environ[SUPERVISOR_DATA]
        return self._directory if hosts == self._hosts else ""

    def explain_outage(self, cell: Cell) -> str:
        """Return sentences to append to a message that the cell does not respond; empty for a cell that is not private."""
        directory = self.directory_of(cell)
        return directory and (
            f" This is the private cell in {directory}, which runs inside one of the servers that use that directory. If "
            "one of them is paused, as by Ctrl-Z or a debugger, resume or end it. If the directory was deleted, restart "
            "all of them."
        )


def _supervisors_cell() -> str | None:
    """Return the address of the private cell on disk that `synod run` has given this process, or None."""
    hosts = os.environ.get(SUPERVISOR_CELL)
    return hosts if os.environ.get(SUPERVISOR_DATA) and hosts == os.environ.get("SYNOD_CELL") else None


server_cell = ServerCell()
