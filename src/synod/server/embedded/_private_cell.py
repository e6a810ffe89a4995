"""The private cell of a directory, which `synod run` and the workers of a server use if no cell is configured.

All processes that start in one directory share its cell, so they never keep separate records, and never own the same key.
One of them runs the replica. The others are its clients, and wait to take over:

    a process joins, and            it
    ------------------------------  ---------------------------------------------------------------------------------
    no other process uses the cell  starts the replica on a new port, and ends the earlier run's pausable sessions
    others use the cell             connects to their address
    the replica's process ends      starts the replica at the same address, where the clients resume their sessions
    the directory is deleted        stops the replica for good, because its writes would reach no file

A database may have seen the fencing tokens of a temporary cell since the last run. So each start of the replica raises the
zxid by the wall clock: see `BY_CLOCK_AT_EACH_START`. Start with `PrivateCell._join`.
"""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from synod.base import SynodError, split_address
from synod.client import Unavailable
from synod.core.storage import LOCK
from synod.runtime.durable import edit_file
from synod.runtime.files import read_file
from synod.runtime.forks import after_fork_in_child, notice_fork

from ._private_directory import FileLock, prepare_directory
from ._private_replica import PrivateReplica

_log = logging.getLogger("synod.server")

_RECONNECT_S: Final = 4.0
"""How long a pausable session lasts without a connection. It is the default session timeout of an instance, so the keys of
a killed process move as soon as in any other cell. Other sessions last for their timeout, on which their clients' leases rely."""

_POLL_S: Final = 0.1

_RETRY_S: Final = 5.0
"""Pause after a takeover has failed."""

_replicas: Final[set[PrivateReplica]] = set()
"""The replicas that this process runs."""


class PrivateCell:
    """This process's use of the cell in a directory. Creating it blocks until the cell has an address.

    Args:
        directory: holds the data; see `find_directory`.
        edit: that of `Server`. With it, the replica of this process has a dashboard.

    Attributes:
        hosts: the cell's address, which stays the same while any process uses the cell.

    Raises:
        SynodError: the directory cannot be used, or its data is damaged.
    """

    def __init__(self, directory: Path, *, edit: Callable[..., Any] | None = None) -> None:
        self._directory = directory
        self._edit = edit
        self._pid = os.getpid()
        self._users_lock = FileLock(directory / "users.lock")
        self._replica_lock = FileLock(directory / "replica.lock")
        self._replica: PrivateReplica | None = None
        self._disconnected_at_s: dict[int, float] = {}
        self._closed = threading.Event()
        prepare_directory(directory)
        joining = FileLock(directory / "joining.lock")
        joining.acquire()
        try:
            self.hosts = self._join()
        except BaseException:
            self._leave()
            raise
        finally:
            joining.release()
        self._watcher = threading.Thread(target=self._watch, name="synod-private-cell", daemon=True)
        self._watcher.start()

    def _join(self) -> str:
        """Become a user of the cell, and return its address. The caller keeps other processes from joining."""
        is_first = self._users_lock.try_acquire()
        self._users_lock.release()
        self._users_lock.acquire(shared=True)
        address_file = self._directory / "address"
        if not is_first:
            return read_file(address_file).decode()
        self._replica_lock.acquire()
        replica = self._start_replica(port=None)
        try:
            with replica.connect_blocking():  # a new session shows that the log is replayed
                self.expire_disconnected()
        except Unavailable:
            if (reason := replica.why_not_ready()) is None:
                raise
            raise Unavailable(f"the private cell in {self._directory} cannot start, because {reason}") from None
        edit_file(address_file, replica.hosts)
        return replica.hosts

    def _start_replica(self, *, port: int | None) -> PrivateReplica:
        data = self._directory / "data"
        # Our own lock keeps other replicas out. The storage's lock may have stayed with a forked child of a killed process.
        (data / LOCK).unlink(missing_ok=True)
        self._replica = PrivateReplica(str(data), self._edit, port=port)
        notice_fork()
        _replicas.add(self._replica)
        return self._replica

    @property
    def runs_replica(self) -> bool:
        """Whether this process runs the replica."""
        return self._replica is not None

    @property
    def dashboard(self) -> str | None:
        """The dashboard's URL, if this process runs the replica. It needs `edit`."""
        return None if self._replica is None else self._replica.dashboard

    def _watch(self) -> None:
        while not self._closed.wait(_POLL_S):
            if self._is_deleted():
                self._stop_without_directory()
                return
            if self._replica is None:
                self._take_over_if_free()
            else:
                self._expire_dead_sessions(self._replica)

    def _is_deleted(self) -> bool:
        """Return whether the directory or its data is gone. A new directory of that name belongs to another cell."""
        try:
            (self._directory / "data").stat()
        except OSError as failure:
            return isinstance(failure, FileNotFoundError | NotADirectoryError)
        return self._users_lock.is_unlinked

    def _stop_without_directory(self) -> None:
        _log.error(
            "%s was deleted or moved while in use, so its private cell has stopped. Requests that need the cell fail. "
            "Restart every server that used that directory.",
            self._directory,
        )
        with contextlib.suppress(SynodError, OSError):  # the replica misses its files
            self._leave()

    def _take_over_if_free(self) -> None:
        try:
            if self._replica_lock.try_acquire():
                self._start_replica(port=int(split_address(self.hosts)[1]))
        except (SynodError, OSError) as failure:
            self._replica_lock.release()
            _log.error("this process cannot take over the private cell in %s; retrying: %s", self._directory, failure)
            self._closed.wait(_RETRY_S)

    def _expire_dead_sessions(self, replica: PrivateReplica) -> None:
        now_s = time.monotonic()
        sessions = replica.disconnected_pausable_sessions()
        self._disconnected_at_s = {session: self._disconnected_at_s.get(session, now_s) for session in sessions}
        for session, since_s in self._disconnected_at_s.items():
            if now_s - since_s >= _RECONNECT_S:
                replica.expire(session)

    def expire_disconnected(self) -> None:
        """Expire the pausable sessions of dead processes now, if this process runs the replica."""
        if (replica := self._replica) is not None:
            for session in replica.disconnected_pausable_sessions():
                replica.expire(session)

    def close(self) -> None:
        """Stop using the cell. Another process takes the replica over. In a forked child, this does nothing."""
        if os.getpid() == self._pid:
            self._closed.set()
            self._watcher.join(_RETRY_S)
            if not self._watcher.is_alive():  # otherwise its disk hangs, and the locks stay until the process ends
                self._leave()

    def _leave(self) -> None:
        replica, self._replica = self._replica, None
        with contextlib.ExitStack() as leaving:
            leaving.callback(self._users_lock.release)
            leaving.callback(self._replica_lock.release)
            if replica is not None:
                _replicas.discard(replica)
                replica.close()


def _leave_sockets_to_parent() -> None:
    """A forked child that outlives its parent must neither keep the port, nor keep clients waiting on dead connections."""
    while _replicas:
        with open(os.devnull, "rb") as null:  # noqa: PTH123 -- a device
            for descriptor in _replicas.pop().socket_descriptors():
                os.dup2(null.fileno(), descriptor, inheritable=False)  # its owner will still close that number


after_fork_in_child(_leave_sockets_to_parent)
