"""The directory `synod-local`, in which a service without a configured cell keeps its data. Only its owner can read it.

    .gitignore     keeps the directory out of git
    data/          the replica's data directory
    address        where the cell listens while any process uses it
    joining.lock   locked by the process that is joining, so that processes join one at a time
    users.lock     locked in shared mode by every process that uses the cell
    replica.lock   locked by the process that runs the replica

The operating system releases the locks of a process that dies, so a kill leaves nothing to clean up.
"""

import errno
import hashlib
import os
import time
from pathlib import Path
from typing import Final

from synod.base import DataDirError
from synod.runtime import platform
from synod.runtime.durable import edit_file, make_directory
from synod.runtime.forks import after_fork_in_child, notice_fork

PRIVATE_DIRECTORY: Final = "synod-local"
"""It differs from `synod-data`, which `synod up` and `--join` would find occupied."""

_LOCK_WAIT_S: Final = 60.0
"""Longest wait for a lock. Its holder is loading the data, which takes seconds."""

_POLL_S: Final = 0.02

_CANNOT_CREATE: Final = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EEXIST, errno.ENOTDIR)

_OTHER_CELLS: Final = "set SYNOD_CELL to the addresses of a cell, or to `local` for a temporary cell"

_descriptors: Final[set[int]] = set()


class NoPrivateDirectory(DataDirError):
    """The directory does not exist and cannot be created, so no earlier run has stored anything."""


def find_directory(home: Path, name: str = PRIVATE_DIRECTORY) -> Path:
    """Return the directory of a private cell, and create it if it is missing.

    It is in `home`. If that is read-only, it is in the user's state directory, and stays there when `home` becomes writable.

    Raises:
        NoPrivateDirectory: neither place has such a directory, or allows one.
        DataDirError: it cannot be created for another reason, such as a full disk or a broken link.
    """
    usual = home / name
    spare = _in_state_directory(usual)
    places = [usual] if spare is None else [usual, spare]
    if spare is not None and os.path.isdir(spare) and not (os.path.isdir(usual) or os.path.islink(usual)):  # noqa: PTH112, PTH114 -- `Path` can raise
        return spare
    failures = []
    for directory in places:
        try:
            make_directory(directory, mode=0o700, parents=directory == spare)
        except OSError as failure:
            failures.append(f"{directory} cannot be created: {failure.strerror}")
            if failure.errno not in _CANNOT_CREATE or os.path.islink(directory):  # noqa: PTH114 -- as above
                raise DataDirError(failures[-1]) from failure
        else:
            return directory
    raise NoPrivateDirectory(
        f"{', and '.join(failures)}. To keep the data, create {usual} for the account that runs the service, or set "
        "XDG_STATE_HOME to a writable directory, or set SYNOD_CELL to the addresses of a cell."
    )


def _in_state_directory(usual: Path) -> Path | None:
    """Return the place that stands in for a directory; None if the user has no home."""
    try:
        state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state")
    except RuntimeError:
        return None
    return state.absolute() / "synod" / f"{usual.name}-{hashlib.sha256(os.fsencode(usual)).hexdigest()[:16]}"


def prepare_directory(directory: Path) -> None:
    """Close the directory to other accounts, and to git.

    Raises:
        DataDirError: the directory cannot be used. It may hold data, so an empty cell must not take its place.
    """
    if platform.belongs_to_another_user(directory.stat()):
        raise DataDirError(
            f"{directory} belongs to another account, which could read the service's data. Nothing was started. Run "
            f"the service as that account, change the directory's owner, or {_OTHER_CELLS}."
        )
    try:
        directory.chmod(0o700)  # a copy of the directory may have lost its mode
        edit_file(directory / ".gitignore", "*\n")
    except OSError as failure:
        raise DataDirError(
            f"{directory} cannot be written: {failure.strerror}. Nothing was started. Make it writable, or {_OTHER_CELLS}."
        ) from failure


class FileLock:
    """A lock on a file in the directory. A forked child does not inherit the lock, because it may outlive its parent."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None

    def try_acquire(self, *, shared: bool = False) -> bool:
        """Take the lock if no other process holds it, and return whether that was so.

        Raises:
            DataDirError: the file cannot be opened or locked.
        """
        notice_fork()
        try:
            self._descriptor = platform.open_file(self._path, os.O_RDWR | os.O_CREAT)
            _descriptors.add(self._descriptor)
            platform.lock_file(self._descriptor, shared=shared)
        except BlockingIOError:
            self.release()
            return False
        except OSError as failure:
            self.release()
            raise DataDirError(f"{self._path} cannot be locked: {failure.strerror}") from failure
        return True

    def acquire(self, *, shared: bool = False) -> None:
        """Wait for the lock.

        Raises:
            DataDirError: the file cannot be opened or locked, or its holder makes no progress.
        """
        deadline_s = time.monotonic() + _LOCK_WAIT_S
        while not self.try_acquire(shared=shared):
            if time.monotonic() > deadline_s:
                raise DataDirError(
                    f"another process has held {self._path} for {_LOCK_WAIT_S:g} s. Nothing was started. Resume or "
                    "stop that process."
                )
            time.sleep(_POLL_S)

    @property
    def is_unlinked(self) -> bool:
        """Whether the locked file has left its path, so that the lock excludes no new process."""
        assert self._descriptor is not None
        try:
            return not os.path.samestat(os.fstat(self._descriptor), self._path.stat())
        except OSError as failure:
            return isinstance(failure, FileNotFoundError | NotADirectoryError)

    def release(self) -> None:
        """Release the lock, if it is held."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            _descriptors.remove(descriptor)
            os.close(descriptor)


def _leave_locks_to_parent() -> None:
    while _descriptors:
        os.close(_descriptors.pop())


after_fork_in_child(_leave_locks_to_parent)
