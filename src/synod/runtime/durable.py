"""Changes files so that a power failure cannot undo the change, or leave a part of it.

A file is durable after three steps: its content is synced under a temporary name, it is renamed, and its directory is synced.
Without the first step, the file can come back empty. Without the last one, the old file can come back for half a minute.

`replacing` takes these steps. Outside the core, every file that must last is written through it, which
tests/platforms/test_durable_files.py checks. The functions raise `OSError`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from synod.runtime import platform
from synod.runtime.paths import path_exists

_PRIVATE: Final = 0o600
"""The mode that `platform.open_file` gives to a new file."""

_CANNOT_SYNC: Final = (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS)
"""Errors of a file system that has no sync, such as a shared folder of a virtual machine."""

_CANNOT_REPLACE: Final = (errno.EBUSY, errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL)
"""Errors for a file that is a mount point, or whose directory or owner this process cannot change."""


@contextlib.contextmanager
def replacing(path: Path, *, sync: bool = True) -> Iterator[BinaryIO]:
    """Yield a new private file, which takes the place of `path` if the body succeeds. A link is replaced, not followed.

    Args:
        path: in a directory that exists.
        sync: False only keeps other processes from seeing half a file. A power failure may then leave it empty.
    """
    beside = path.with_name(f".{path.name}.{os.urandom(6).hex()}")
    fd = platform.open_file(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    try:
        with os.fdopen(fd, "wb") as file:
            yield file
            file.flush()
            if sync:
                _sync(fd)
        if sync:
            rename(beside, path)
        else:
            platform.rename(beside, path)
    except BaseException as failure:
        beside.unlink(missing_ok=True)
        if isinstance(failure, OSError) and failure.filename is None:  # a full disk names no file
            failure.filename = str(path)
        raise


def write_file(path: Path, contents: str | bytes, *, mode: int = _PRIVATE, group: int | None = None) -> None:
    """Replace a small file. A file that would not change is kept, so that case needs no disk space.

    The new file has its permissions from the start. For its owner see `inherit`.
    """
    data = contents.encode() if isinstance(contents, str) else contents
    if _is_unchanged(path, data, mode=mode, group=group):
        sync_existing(path)  # its writer may have been killed before it synced
        return
    with replacing(path) as file:
        file.write(data)
        inherit(file.fileno(), path)
        if group is not None and group != os.fstat(file.fileno()).st_gid:
            platform.set_owner(file.fileno(), -1, group)
        if mode != _PRIVATE:
            platform.set_mode(file.fileno(), mode)


def edit_file(path: Path, contents: str | bytes) -> None:
    """Change the content of a file that users may have arranged for themselves, and keep its links, mode and owner.

    A file that cannot be replaced without losing those is overwritten in place, which is durable but not atomic. A
    missing file is first created empty.
    """
    data = contents.encode() if isinstance(contents, str) else contents
    path = path.resolve()
    if not path_exists(path):
        path.touch()
    if _is_unchanged(path, data, mode=None, group=None):
        sync_existing(path)
        return
    status = path.stat()
    if status.st_nlink == 1:
        try:
            with replacing(path) as file:
                file.write(data)
                _copy_permissions(status, file.fileno())
        except OSError as failure:
            if failure.errno not in _CANNOT_REPLACE:
                raise
        else:
            return
    with path.open("r+b") as existing:
        existing.write(data)
        existing.truncate()
        _sync(existing.fileno())
    sync_name(path)


def _copy_permissions(status: os.stat_result, fd: int) -> None:
    made = os.fstat(fd)
    if (made.st_uid, made.st_gid) != (status.st_uid, status.st_gid):
        platform.set_owner(fd, status.st_uid, status.st_gid)
    if made.st_mode != status.st_mode:
        platform.set_mode(fd, stat.S_IMODE(status.st_mode))


def _is_unchanged(path: Path, data: bytes, *, mode: int | None, group: int | None) -> bool:
    """Whether a regular file has this content, mode and group. None matches any mode or group."""
    try:
        status = path.lstat()
        if not stat.S_ISREG(status.st_mode) or status.st_size != len(data):
            return False
        if mode not in (None, stat.S_IMODE(status.st_mode)) or group not in (None, status.st_gid):
            return False
        return path.read_bytes() == data
    except OSError:
        return False


def inherit(made: int | Path, path: Path) -> None:
    """Give a file that root has created to the owner of the file that it replaces, or of its directory.

    Args:
        made: descriptor or path of the new file.
        path: the final path.
    """
    if platform.is_root():
        owner = (path if path_exists(path) else path.parent).stat()
        if owner.st_uid:
            platform.set_owner(made, owner.st_uid, owner.st_gid)


def rename(old: Path, new: Path) -> None:
    """Rename a file or directory whose content is durable already. An existing file is replaced atomically."""
    platform.rename(old, new)
    sync_name(new)


def delete_file(path: Path) -> None:
    """Delete a file if it exists."""
    try:
        path.unlink()
    except FileNotFoundError:
        return
    sync_name(path)


def make_directory(path: Path, *, mode: int = 0o777, parents: bool = True) -> None:
    """Create a directory if it does not exist. As with `Path.mkdir`, new parents do not get `mode`."""
    missing = [directory for directory in (path, *path.parents) if not path_exists(directory)]
    path.mkdir(mode=mode, parents=parents, exist_ok=True)
    for directory in missing:
        sync_name(directory)


def sync_name(path: Path) -> None:
    """Make it durable that a name exists in its directory, or that it does not."""
    try:
        platform.sync_directory(path.parent)
    except PermissionError:
        # A directory that cannot be listed cannot be synced. On ext4, XFS and btrfs, a file's sync includes its name.
        with contextlib.suppress(FileNotFoundError, PermissionError):
            _sync_path(path)
    except OSError as failure:
        if failure.errno not in _CANNOT_SYNC:
            raise


def sync_existing(path: Path) -> None:
    """Make a file or directory durable that was written in another way, with its name, mode and owner.

    Of a link, a pipe or a device, only the name is synced.
    """
    if stat.S_IFMT(path.lstat().st_mode) in (stat.S_IFREG, stat.S_IFDIR):
        _sync_path(path)
    sync_name(path)


def sync_input(path: Path) -> None:
    """Make a user's file durable that the next start needs too. It may have been copied a moment ago. This never raises."""
    with contextlib.suppress(OSError):  # it may be on any kind of file system
        sync_existing(path.resolve())


def sync_redirected(fd: int) -> None:
    """Make the output durable that a shell has redirected to a file. Pipes and terminals are left alone."""
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode) or not status.st_size:
        return
    _sync(fd)
    with contextlib.suppress(FileNotFoundError, PermissionError):  # only Linux tells the name, and it may be gone
        sync_name(Path(f"/proc/self/fd/{fd}").readlink())


def _sync_path(path: Path) -> None:
    fd = platform.open_file(path, os.O_RDONLY)
    try:
        _sync(fd)
    except OSError as failure:
        if failure.errno != errno.EBADF:  # Windows syncs only what is open for writing
            raise
    finally:
        os.close(fd)


def _sync(fd: int) -> None:
    try:
        platform.sync_file(fd)
    except OSError as failure:
        if failure.errno not in _CANNOT_SYNC:
            raise
