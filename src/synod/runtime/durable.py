"""Changes files *durably*: once a function has returned, a power failure cannot undo its change.

To *sync* is to force data from the operating system's cache to the disk (fsync). A file's content and its name are synced
separately, because the name is part of the directory. So replacing a file takes three steps, which `replacing` performs:

1. Write the content to a temporary file, and sync that file. Otherwise a power failure can leave an empty file.
2. Rename the temporary file. This is atomic, so nobody sees a partly written file.
3. Sync the directory. Otherwise a power failure within about half a minute can bring the old file back.

Most callers need `write_file` for synod's own files, or `edit_file` for files that users maintain too. The `sync_` functions are for
files that were written in another way. Errors are raised as `OSError`.

Outside `synod.core`, every file that must survive a power failure is written through this module, which
tests/platforms/test_durable_files.py checks.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from synod.runtime import platform
from synod.runtime.paths import path_exists

_PRIVATE_MODE: Final = 0o600
"""The mode that `platform.open_file` gives to a new file: only its owner can read and write it."""

_SYNC_UNSUPPORTED_ERRNOS: Final = (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS)
"""Errors of a file system that cannot sync, such as a shared folder of a virtual machine. They are ignored."""

_CANNOT_REPLACE_ERRNOS: Final = (errno.EBUSY, errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL)
"""Errors from replacing a file that is a mount point, lies in a read-only directory, or has an owner that cannot be copied."""

_KEEP_OWNER: Final = -1
"""The user ID for `platform.set_owner` that changes only the group."""


@contextlib.contextmanager
def replacing(path: Path, *, sync: bool = True) -> Iterator[BinaryIO]:
    """Yield a temporary file to write, which replaces `path` if the `with` block succeeds.

    Only its owner can access the new file. If `path` is a symbolic link, the link itself is replaced.

    Args:
        path: the file to replace or create. Its directory must exist.
        sync: if False, the replacement is atomic for other processes, but a power failure may leave an empty file.
    """
    temporary = path.with_name(f".{path.name}.{os.urandom(6).hex()}")
    fd = platform.open_file(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    try:
        with os.fdopen(fd, "wb") as file:
            yield file
            file.flush()
            if sync:
                _sync(fd)
        if sync:
            rename(temporary, path)  # also syncs the directory
        else:
            platform.rename(temporary, path)
    except BaseException as failure:
        temporary.unlink(missing_ok=True)
        if isinstance(failure, OSError) and failure.filename is None:  # as for a write to a full disk
            failure.filename = str(path)
        raise


def write_file(path: Path, contents: str | bytes, *, mode: int = _PRIVATE_MODE, group: int | None = None) -> None:
    """Replace or create a small file, durably and atomically.

    The new file gets `mode` and `group` before it appears at `path`. If root writes it, `inherit` chooses its owner. A
    file that already has this content, mode and group is only synced, which succeeds on a full disk too.
    """
    data = contents.encode() if isinstance(contents, str) else contents
    if _is_unchanged(path, data, mode=mode, group=group):
        sync_existing(path)  # the process that wrote the file may have been killed before it could sync
        return
    with replacing(path) as file:
        file.write(data)
        inherit(file.fileno(), path)
        if group is not None and group != os.fstat(file.fileno()).st_gid:
            platform.set_owner(file.fileno(), _KEEP_OWNER, group)
        if mode != _PRIVATE_MODE:
            platform.set_mode(file.fileno(), mode)


def edit_file(path: Path, contents: str | bytes) -> None:
    """Change a file's content durably, and preserve what a user may have set up: its links, mode and owner.

    The file is replaced atomically if that preserves them. Otherwise it is overwritten in place, which is not atomic.
    A missing file is first created empty.
    """
    data = contents.encode() if isinstance(contents, str) else contents
    path = path.resolve()  # change the target of a symbolic link, and keep the link
    if not path_exists(path):
        path.touch()
    if _is_unchanged(path, data, mode=None, group=None):
        sync_existing(path)
        return
    status = path.stat()
    has_other_hard_links = status.st_nlink != 1  # after a replacement, those would still have the old content
    if has_other_hard_links or not _try_to_replace(path, data, status):
        _overwrite_in_place(path, data)


def _try_to_replace(path: Path, data: bytes, old_status: os.stat_result) -> bool:
    """Replace a file by one with the same owner and mode. Return False if the system does not allow that."""
    try:
        with replacing(path) as file:
            file.write(data)
            _copy_owner_and_mode(old_status, file.fileno())
    except OSError as failure:
        if failure.errno in _CANNOT_REPLACE_ERRNOS:
            return False
        raise
    return True


def _overwrite_in_place(path: Path, data: bytes) -> None:
    with path.open("r+b") as file:
        file.write(data)
        file.truncate()
        _sync(file.fileno())
    sync_name(path)


def _copy_owner_and_mode(wanted: os.stat_result, fd: int) -> None:
    actual = os.fstat(fd)
    if (actual.st_uid, actual.st_gid) != (wanted.st_uid, wanted.st_gid):
        platform.set_owner(fd, wanted.st_uid, wanted.st_gid)
    if actual.st_mode != wanted.st_mode:
        platform.set_mode(fd, stat.S_IMODE(wanted.st_mode))


def _is_unchanged(path: Path, data: bytes, *, mode: int | None, group: int | None) -> bool:
    """Whether a regular file has this content, mode and group. None matches any mode or group."""
    try:
        status = path.lstat()
        if not stat.S_ISREG(status.st_mode) or status.st_size != len(data):
            return False
        if mode is not None and mode != stat.S_IMODE(status.st_mode):
            return False
        if group is not None and group != status.st_gid:
            return False
        return path.read_bytes() == data
    except OSError:
        return False


def inherit(made: int | Path, path: Path) -> None:
    """If this process runs as root, let a new file inherit its owner and group. Otherwise do nothing.

    They come from the file that is being replaced, or from the directory if there is no such file. Without this, a
    command under `sudo` would leave private files that their usual user can no longer read. Nothing is inherited from a
    file or directory that root owns.

    Args:
        made: the descriptor or current path of the new file.
        path: the path that the new file will have in the end.
    """
    if not platform.is_root():
        return
    source = path if path_exists(path) else path.parent
    status = source.stat()
    belongs_to_root = status.st_uid == 0
    if not belongs_to_root:
        platform.set_owner(made, status.st_uid, status.st_gid)


def rename(old: Path, new: Path) -> None:
    """Durably rename a file or directory whose content is already synced. A file at `new` is replaced atomically."""
    platform.rename(old, new)
    sync_name(new)


def delete_file(path: Path) -> None:
    """Durably delete a file, if it exists."""
    try:
        path.unlink()
    except FileNotFoundError:
        return
    sync_name(path)


def make_directory(path: Path, *, mode: int = 0o777, parents: bool = True) -> None:
    """Durably create a directory, if it is missing. As with `Path.mkdir`, new parents do not get `mode`."""
    missing = [directory for directory in (path, *path.parents) if not path_exists(directory)]
    path.mkdir(mode=mode, parents=parents, exist_ok=True)
    for directory in missing:
        sync_name(directory)


def sync_name(path: Path) -> None:
    """Sync the directory that contains `path`, so that the creation, renaming or deletion of `path` is durable."""
    try:
        platform.sync_directory(path.parent)
    except PermissionError:
        # Syncing a directory requires the permission to read it. Sync the file instead: on ext4, XFS and btrfs, that
        # makes its name durable too.
        with contextlib.suppress(FileNotFoundError, PermissionError):
            _sync_path(path)
    except OSError as failure:
        if failure.errno not in _SYNC_UNSUPPORTED_ERRNOS:
            raise


def sync_existing(path: Path) -> None:
    """Sync a file or directory that was not written through this module, including its name, mode and owner.

    For a symbolic link, a pipe or a device, only the name is synced.
    """
    if stat.S_IFMT(path.lstat().st_mode) in (stat.S_IFREG, stat.S_IFDIR):
        _sync_path(path)
    sync_name(path)


def sync_input(path: Path) -> None:
    """Sync a file that the user has provided, and that synod needs again after a reboot. Errors are ignored.

    The user may have copied the file a moment ago, so its content may not be on the disk yet.
    """
    with contextlib.suppress(OSError):  # the file may be on any kind of file system
        sync_existing(path.resolve())


def sync_redirected(fd: int) -> None:
    """Sync the file behind an output descriptor, as in `synod secret > file`. Skip pipes, terminals and empty files."""
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode) or not status.st_size:
        return
    _sync(fd)
    # The shell may have just created the file, so sync its name too. Only Linux reveals the path of a descriptor, and
    # the file may have been deleted.
    with contextlib.suppress(FileNotFoundError, PermissionError):
        sync_name(Path(f"/proc/self/fd/{fd}").readlink())


def _sync_path(path: Path) -> None:
    """Open a file or directory, and sync it without its name."""
    fd = platform.open_file(path, os.O_RDONLY)
    try:
        _sync(fd)
    except OSError as failure:
        if failure.errno not in platform.READ_ONLY_SYNC_ERRNOS:
            raise
    finally:
        os.close(fd)


def _sync(fd: int) -> None:
    """Sync an open file, if its file system supports that."""
    try:
        platform.sync_file(fd)
    except OSError as failure:
        if failure.errno not in _SYNC_UNSUPPORTED_ERRNOS:
            raise
