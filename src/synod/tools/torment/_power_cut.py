"""Simulate a power cut: undo writes that were not synced, and changes of names that were not durable.

SIGKILL does not clear the kernel's cache, so a killed replica finds everything that it had written. This module adds
what a power cut does beyond that. In the replica's process, `Notes` replaces the functions of `os` that change files,
and records the old contents until a change is durable. After the processes were killed, `lose_power` reads these notes
and undoes a random part of the changes. The result is a state that a power cut can leave:

- synced data is kept;
- each 512-byte sector that was written later is kept or lost independently, so writes are torn and reordered;
- of the changes of names since the last sync of the directory, the first few are kept;
- after a failed sync the kernel marks the pages clean: a later sync does not write them, only another write does.

A write through io_uring is durable once the kernel has reported it (`RWF_DSYNC`); one that was interrupted is torn like
any other. The simulator's disk (`storage/_memory.py`) has the same model.

Ref: Rebello et al. 2020 (pages are marked clean after a failed fsync).
"""

import contextlib
import json
import os
import random
import stat
import struct
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

lazy from synod.core.storage import Ring

SECTOR: Final = 512

_NOTE: Final = struct.Struct("<cQQQ")
"""Kind, offset, size, and the previous length of the file. After a WRITE, the old bytes follow, if there were any."""

WRITE: Final = b"w"
SYNCED: Final = b"s"
SYNC_FAILED: Final = b"f"
DURABLE: Final = b"d"
"""Only this range is durable."""

LOCK: Final = "lock"
"""The lock file of a data directory. It is never synced, and has no meaning after a power cut."""

NAMES: Final = "names"
KEPT: Final = ".kept"
"""Suffix of a directory that keeps files whose deletion or replacement is not durable yet."""

type AnyPath = str | os.PathLike[str]

MANY: Final = 1 << 30
"""Added to a file's number of notes if a sync must not delete them: after a failed sync, or a restart of the
process."""


class Notes:
    """Records what this process changes in its data directory, until the changes are durable.

    Several threads may change different files, but only one at a time changes a file; `synod.core.storage` guarantees this.

    Args:
        data: the data directory; files elsewhere are ignored.
        notes: a directory for the notes, which remain after the process has ended.
    """

    def __init__(self, data: Path, notes: Path) -> None:
        self._data = str(data)
        self._notes = str(notes)
        self._kept = self._data + KEPT
        self._lock = threading.Lock()
        self._lock_file = -1
        self._counts: dict[int, int] = {}
        self._open, self._close, self._pwrite = os.open, os.close, os.pwrite
        self._fdatasync, self._fsync = getattr(os, "fdatasync", os.fsync), os.fsync
        self._replace, self._unlink = os.replace, os.unlink
        for directory in (self._notes, self._kept):
            Path(directory).mkdir(exist_ok=True)
        self._counts.update((int(name), MANY) for name in os.listdir(notes) if name != NAMES)  # noqa: PTH208

    def take_over(self) -> None:
        """Replace the functions of `os` by the methods of this object."""
        for function in (self.open, self.pwrite, self.fdatasync, self.fsync, self.replace, self.unlink):
            setattr(os, function.__name__, function)

    # -- bytes ---------------------------------------------------------------------------------------------

    def pwrite(self, fd: int, data: bytes | bytearray | memoryview, offset: int) -> int:
        """See `os.pwrite`."""
        if os.fstat(fd).st_ino != self._lock_file:
            self.write_begins(fd, offset, len(data))
        return self._pwrite(fd, data, offset)

    def fdatasync(self, fd: int) -> None:
        """See `os.fdatasync`."""
        inode = os.fstat(fd).st_ino
        try:
            self._fdatasync(fd)
        except OSError:
            self.sync_failed(fd)
            raise
        if self._counts.get(inode, 0) >= MANY:
            self._add(inode, _NOTE.pack(SYNCED, 0, 0, 0))
        else:
            self._settle(inode)

    def fsync(self, fd: int) -> None:
        """See `os.fsync`; replicas use it only for directories."""
        with self._lock:
            self._fsync(fd)
            found = os.fstat(fd)
            if stat.S_ISDIR(found.st_mode) and found.st_ino == Path(self._data).stat().st_ino:
                _forget_names(Path(self._notes), Path(self._kept), self._unlink)

    def write_begins(self, fd: int, offset: int, size: int) -> None:
        """Record the old contents of all sectors that a write touches."""
        found = os.fstat(fd)
        start = offset - offset % SECTOR
        size = offset + size - start
        size += -size % SECTOR
        old = b""
        if start < found.st_size:
            # Use a new descriptor: that of a ring is write-only.
            reading = self._open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
            try:
                old = os.pread(reading, size, start)
            finally:
                self._close(reading)
        self._add(found.st_ino, _NOTE.pack(WRITE, start, size, found.st_size) + old)

    def write_durable(self, fd: int, offset: int, size: int) -> None:
        """Record that a write is durable without a sync of its file."""
        inode = os.fstat(fd).st_ino
        if self._counts[inode] == 1:
            self._settle(inode)
        else:
            self._add(inode, _NOTE.pack(DURABLE, offset, size, 0))

    def sync_failed(self, fd: int) -> None:
        """Record that unsynced writes are lost unless they are written again."""
        inode = os.fstat(fd).st_ino
        self._add(inode, _NOTE.pack(SYNC_FAILED, 0, 0, 0))
        self._counts[inode] += MANY

    def _add(self, inode: int, note: bytes) -> None:
        fd = self._open(f"{self._notes}/{inode}", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        try:
            os.write(fd, note)
        finally:
            self._close(fd)
        self._counts[inode] = self._counts.get(inode, 0) + 1

    def _settle(self, inode: int) -> None:
        """Delete the notes of a file that is durable or deleted."""
        if self._counts.pop(inode, 0):
            self._unlink(f"{self._notes}/{inode}")

    # -- names ---------------------------------------------------------------------------------------------

    def open(self, path: AnyPath, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        """See `os.open`."""
        if self._is_ours(path) and Path(path).name == LOCK:
            fd = self._open(path, flags, mode, dir_fd=dir_fd)
            self._lock_file = os.fstat(fd).st_ino
            return fd
        if not flags & os.O_CREAT or not self._is_ours(path):
            return self._open(path, flags, mode, dir_fd=dir_fd)
        if Path(path).exists():
            if not flags & os.O_TRUNC:
                return self._open(path, flags, mode, dir_fd=dir_fd)
            self.unlink(path)
        with self._lock:
            self._note_name("create", path)
            fd = self._open(path, flags, mode, dir_fd=dir_fd)
            self._settle(os.fstat(fd).st_ino)  # of a deleted file that had the same inode number
            return fd

    def replace(self, old: AnyPath, new: AnyPath) -> None:
        """See `os.replace`."""
        if not self._is_ours(new):
            self._replace(old, new)
            return
        with self._lock:
            self._note_name("rename", old, new, self._keep(new))
            self._replace(old, new)

    def unlink(self, path: AnyPath, *, dir_fd: int | None = None) -> None:
        """See `os.unlink`."""
        if not self._is_ours(path):
            self._unlink(path, dir_fd=dir_fd)
            return
        with self._lock:
            self._note_name("unlink", path, self._keep(path))
            self._unlink(path, dir_fd=dir_fd)

    def _is_ours(self, path: AnyPath) -> bool:
        return str(Path(path).parent) == self._data

    def _keep(self, path: AnyPath) -> str:
        """Give a file a second name, and return it; empty if there is no file, or the disk is full."""
        try:
            kept = f"{self._kept}/{Path(path).stat().st_ino}"
            with contextlib.suppress(FileExistsError):
                os.link(path, kept)
        except OSError:
            return ""
        return kept

    def _note_name(self, *change: AnyPath) -> None:
        note = json.dumps([os.fspath(part) for part in change]) + "\n"
        fd = self._open(f"{self._notes}/{NAMES}", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        try:
            os.write(fd, note.encode())
        finally:
            self._close(fd)

    # -- io_uring ------------------------------------------------------------------------------------------

    def take_over_ring(self, ring: type[Ring]) -> None:
        """Record the writes of a `storage.Ring` as well.

        A compiled class cannot be changed: then an interrupted write is present or absent, as the kernel leaves it.
        """
        add, start, result = ring.add, ring.start, ring.result
        waiting = 0
        under_way: tuple[int, int, int] | None = None

        def noting_add(self: Ring, data: bytes | bytearray) -> None:
            nonlocal waiting
            add(self, data)
            waiting += len(data)

        def noting_start(self: Ring, fd: int, offset: int) -> None:
            nonlocal waiting, under_way
            under_way, waiting = (fd, offset, waiting), 0
            notes.write_begins(*under_way)
            start(self, fd, offset)

        def noting_result(self: Ring) -> int | None:
            nonlocal under_way
            done = result(self)
            if done is not None and under_way is not None:
                if done == under_way[2]:
                    notes.write_durable(*under_way)
                else:
                    notes.sync_failed(under_way[0])
                under_way = None
            return done

        notes = self
        with contextlib.suppress(TypeError):
            ring.add, ring.start, ring.result = noting_add, noting_start, noting_result  # type: ignore[method-assign]


def _forget_names(notes: Path, kept: Path, unlink: Callable[[str], None]) -> None:
    """Delete the notes about names, which are durable now."""
    with contextlib.suppress(FileNotFoundError):
        unlink(f"{notes}/{NAMES}")
    for name in os.listdir(kept):  # noqa: PTH208
        unlink(f"{kept}/{name}")


# -- after the cut -----------------------------------------------------------------------------------------


def lose_power(data: Path, notes: Path, rng: random.Random) -> dict[str, int]:
    """Undo a random part of the changes that were not durable. No process may use the directory.

    Returns:
        The numbers of sectors and changes of names that were not durable, and how many of them are lost.
    """
    found = {"sectors": 0, "lost_sectors": 0, "names": 0, "lost_names": 0}
    if not notes.exists():
        return found
    # Any share, and sometimes exactly none or all.
    share = min(1.0, max(0.0, rng.uniform(-0.25, 1.25)))
    changes = [json.loads(line) for line in _lines(notes / NAMES)]
    kept = rng.randint(0, len(changes))
    for change in reversed(changes[kept:]):
        _take_back_name(*change)
    found["names"], found["lost_names"] = len(changes), len(changes) - kept
    for path in sorted(data.iterdir()):
        noted = notes / str(path.stat().st_ino)
        if noted.exists():
            old, length = unsynced(noted.read_bytes())
            lost = {offset: sector for offset, sector in sorted(old.items()) if rng.random() < share}
            found["sectors"] += len(old)
            found["lost_sectors"] += len(lost)
            if lost:
                _take_back_bytes(path, lost, length)
    forget(data, notes)
    return found


def pending(notes: Path) -> bool:
    """Whether any file has bytes that are not durable."""
    return any(name != NAMES for name in os.listdir(notes))  # noqa: PTH208


def forget(data: Path, notes: Path) -> None:
    """Delete all notes: the present contents of the directory are durable."""
    for directory in (notes, data.with_name(data.name + KEPT)):
        if directory.exists():
            for path in directory.iterdir():
                path.unlink()


def _lines(path: Path) -> list[str]:
    """Return the complete lines of a file. An incomplete last line belongs to a change that was not made."""
    text = path.read_text() if path.exists() else ""
    return text[: text.rfind("\n") + 1].splitlines()


def _take_back_name(kind: str, path: str, *more: str) -> None:
    """Undo a change of a name. The last recorded one may not have been made."""
    if kind == "create":
        Path(path).unlink(missing_ok=True)
    elif kind == "rename":
        new, kept = more
        if not Path(path).exists():
            Path(new).rename(path)
            if kept:
                Path(kept).rename(new)
    elif more[0] and not Path(path).exists():
        Path(more[0]).rename(path)


def unsynced(notes: bytes) -> tuple[dict[int, bytes], int]:
    """Return the durable contents of a file's unsynced sectors, by offset, and its durable length."""
    dirty: dict[int, bytes] = {}
    failed: dict[int, bytes] = {}
    durable_length = -1
    at = 0
    while at + _NOTE.size <= len(notes):
        kind, offset, size, length = _NOTE.unpack_from(notes, at)
        at += _NOTE.size
        if kind == WRITE:
            old = notes[at : at + min(size, max(0, length - offset))]
            if len(old) < min(size, length - offset):
                break  # the kill came before the write
            at += len(old)
            for k in range(0, size, SECTOR):
                if offset + k not in dirty:
                    dirty[offset + k] = failed.pop(offset + k, old[k : k + SECTOR])
            durable_length = length if durable_length < 0 else durable_length
        elif kind == SYNC_FAILED:
            failed |= dirty
            dirty.clear()
        elif kind == SYNCED:
            dirty.clear()
            durable_length = durable_length if failed else -1
        elif kind == DURABLE:
            for sector in range(offset, offset + size, SECTOR):
                dirty.pop(sector, None)
                failed.pop(sector, None)
    return failed | dirty, durable_length


def _take_back_bytes(path: Path, lost: dict[int, bytes], durable_length: int) -> None:
    """Write the remaining contents to a new file: the kernel may still be writing to the old one."""
    content = bytearray(path.read_bytes())
    length = len(content)
    for offset, old in lost.items():
        content[offset : offset + SECTOR] = old.ljust(min(SECTOR, max(0, length - offset)), b"\0")
    # The file ends after its last kept sector.
    while length > durable_length and (last := (length - 1) // SECTOR * SECTOR) in lost:
        length = max(durable_length, last)
    del content[length:]
    body = path.with_name(path.name + ".cut")
    body.write_bytes(content)
    body.chmod(path.stat().st_mode)
    body.replace(path)
