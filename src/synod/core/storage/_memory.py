"""A file system in memory that models crashes and disk faults: for the simulator, tests and `local`.

The crash model:

- Synced data survives a crash.
- Of the writes since the last sync, each 512-byte sector is kept or lost independently. So a write may be torn, and
  writes may reach the disk in any order.
- Of the changed names since the last `sync_dir`, a prefix is kept.
- When only the process ends, unsynced writes stay in the kernel's cache. The next process reads them, and a power loss
  can still remove them.
- After a failed sync the kernel marks the written pages as clean. They can be read until the machine stops, and never
  reach the disk.
"""

from collections.abc import Callable

from synod.base import DataDirError, NoSpace, Rng, StorageError

SECTOR = 512


class _Inode:
    """A file's bytes as readers see them, its bytes on disk, the unsynced writes, and its current name."""

    __slots__ = ("data", "durable", "path", "unsynced")

    def __init__(self, size: int, path: str, *, models_crashes: bool = True) -> None:
        self.path = path
        self.data = bytearray(size)
        self.durable = bytearray(size if models_crashes else 0)
        self.unsynced: list[tuple[int, bytes]] = []


class MemoryFile:
    """A file of a `MemoryFileSystem`."""

    __slots__ = ("_fs", "_inode", "_life")

    def __init__(self, fs: MemoryFileSystem, inode: _Inode) -> None:
        self._fs = fs
        self._inode = inode
        self._life = fs.life

    @property
    def _path(self) -> str:
        # Faults are injected by name, and a segment is renamed while it is open.
        return self._inode.path

    def _require_alive(self) -> None:
        if self._life != self._fs.life:
            raise StorageError(f"{self._path}: this handle is from before the crash")

    def pread(self, offset: int, size: int) -> bytes:
        """See `File`."""
        self._require_alive()
        self._fs.inject("read", self._path)
        return bytes(self._inode.data[offset : offset + size])

    def pwrite(self, offset: int, data: bytes | bytearray) -> None:
        """See `File`."""
        self._require_alive()
        self._fs.inject("write", self._path)
        inode = self._inode
        end = offset + len(data)
        if end > len(inode.data):
            self._fs.grow(end - len(inode.data), self._path)
            inode.data.extend(bytes(end - len(inode.data)))
        inode.data[offset:end] = data
        if self._fs.models_crashes:
            inode.unsynced.append((offset, bytes(data)))
        self._fs.count()

    def sync(self) -> None:
        """See `File`."""
        self._require_alive()
        inode = self._inode
        try:
            self._fs.inject("sync", self._path)
        except StorageError:
            # As on ext4 and XFS (Rebello 2020): the pages are marked as clean, and are not on the disk.
            inode.unsynced.clear()
            raise
        for meant, data in inode.unsynced:
            offset = meant if self._fs.misdirect is None else self._fs.misdirect(self._path, meant, len(data))
            end = offset + len(data)
            if end > len(inode.durable):
                inode.durable.extend(bytes(end - len(inode.durable)))
            inode.durable[offset:end] = data
        inode.unsynced.clear()
        self._fs.count()

    def direct(self) -> int:
        """See `File`."""
        self._require_alive()
        return -1

    def uncache(self, offset: int, size: int) -> None:  # noqa: ARG002 -- memory is all there is
        """See `File`."""
        self._require_alive()

    def size(self) -> int:
        """See `File`."""
        return len(self._inode.data)

    def close(self) -> None:
        """See `File`."""
        if self._life == self._fs.life:
            self._fs.unlock(self._path)


class MemoryFileSystem:
    """A tree of files in memory.

    Args:
        bytes_max: size of the device; creating or growing a file beyond it raises NoSpace. None is unlimited.
        models_crashes: whether each file has a second copy, with the bytes that survive a crash. False halves the
            memory, and rules out the methods that need this copy, such as `crash`.
    """

    def __init__(self, bytes_max: int | None = None, *, models_crashes: bool = True) -> None:
        self.models_crashes = models_crashes
        self.life = 0
        self.operations = 0
        self.bytes_max = bytes_max
        self.fail: Callable[[str, str], StorageError | None] | None = None
        """Called with ("read" | "write" | "sync", path) before the operation; an error that it returns is raised."""
        self.after: Callable[[], None] | None = None
        """Called after every operation that changes something, so that a test can crash there."""
        self.misdirect: Callable[[str, int, int], int] | None = None
        """Called with (path, offset, length) for each write that a sync makes durable; returns its offset on the disk.
        Reads still show the write at its intended offset, from the kernel's cache."""
        self._names: dict[str, _Inode] = {}
        self._durable_names: dict[str, _Inode] = {}
        self._renames: list[tuple[str, str, str, _Inode]] = []
        self._dirs: dict[str, None] = {}
        self._locked: dict[str, None] = {}

    # -- FileSystem ----------------------------------------------------------------------------------------

    def make_dir(self, path: str) -> None:
        """See `FileSystem`."""
        self._dirs[path] = None

    def list_dir(self, path: str) -> list[str]:
        """See `FileSystem`."""
        if path not in self._dirs:
            raise DataDirError(f"the data directory {path} cannot be read: no such directory")
        start = path + "/"
        return sorted(name[len(start) :] for name in self._names if name.startswith(start))

    def exists(self, path: str) -> bool:
        """See `FileSystem`."""
        return path in self._names or path in self._dirs

    def create(self, path: str, size: int) -> MemoryFile:
        """See `FileSystem`."""
        self.inject("write", path)
        self.grow(size, path)
        inode = self._names[path] = _Inode(size, path, models_crashes=self.models_crashes)
        self._renames.append(("create", path, "", inode))
        self.count()
        return MemoryFile(self, inode)

    def open(self, path: str) -> MemoryFile:
        """See `FileSystem`."""
        inode = self._names.get(path)
        if inode is None:
            raise DataDirError(f"{path} cannot be opened: no such file")
        return MemoryFile(self, inode)

    def append_new(self, path: str) -> MemoryFile:
        """See `FileSystem`."""
        return self.create(path, 0)

    def rename(self, old: str, new: str) -> None:
        """See `FileSystem`."""
        inode = self._names[new] = self._names.pop(old)
        inode.path = new
        self._renames.append(("rename", old, new, inode))
        self.count()

    def unlink(self, path: str, *, at_once: bool = False) -> None:  # noqa: ARG002 -- here it is always immediate
        """See `FileSystem`."""
        self._renames.append(("unlink", path, "", self._names.pop(path)))
        self.count()

    def sync_dir(self, path: str) -> None:
        """See `FileSystem`."""
        self.inject("sync", path)
        self._durable_names = dict(self._names)
        self._renames.clear()
        self.count()

    def free_bytes(self, path: str) -> int:  # noqa: ARG002 -- there is one device
        """See `FileSystem`."""
        return 1 << 62 if self.bytes_max is None else self.bytes_max - self.used_bytes()

    def lock(self, path: str) -> MemoryFile:
        """See `FileSystem`."""
        if path in self._locked:
            raise DataDirError(f"the data directory of {path} is in use by a running process. Stop that process first")
        if path not in self._names:
            self._names[path] = _Inode(0, path)
            self._durable_names[path] = self._names[path]
        self._locked[path] = None
        return MemoryFile(self, self._names[path])

    def unlock(self, path: str) -> None:
        """Release the lock if the closed file was the lock file."""
        self._locked.pop(path, None)

    # -- faults --------------------------------------------------------------------------------------------

    def count(self) -> None:
        """Count an operation that changed something, and call `after`."""
        self.operations += 1
        if self.after is not None:
            self.after()

    def inject(self, operation: str, path: str) -> None:
        """Raise the error that `fail` returns, if any."""
        if self.fail is not None:
            failure = self.fail(operation, path)
            if failure is not None:
                raise failure

    def grow(self, more: int, path: str) -> None:
        """Raise NoSpace if the device has no space for `more` bytes."""
        if self.bytes_max is not None and self.used_bytes() + more > self.bytes_max:
            raise NoSpace(f"{path}: no space left on the device. Acknowledged writes are safe. Free some disk space")

    def used_bytes(self) -> int:
        """Total size of all files."""
        return sum(len(inode.data) for inode in self._names.values())

    def crash(self, keep: Callable[[], bool], keep_names: Callable[[int], int] | None = None) -> None:
        """Simulate a power loss: open files become invalid, and unsynced changes are partly lost.

        Args:
            keep: called once for each unsynced sector, in order; True keeps it.
            keep_names: takes the number of unsynced name changes, and returns how many of them, from the first, are
                kept. Without it none is.
        """
        assert self.models_crashes
        for inode in self._all_inodes():
            for offset, data in inode.unsynced:
                _tear(inode.durable, offset, data, keep)
            inode.unsynced.clear()
            inode.data = bytearray(inode.durable)
        kept = keep_names(len(self._renames)) if keep_names is not None else 0
        names = dict(self._durable_names)
        for kind, old, new, inode in self._renames[:kept]:
            if kind == "create":
                names[old] = inode
            else:
                names.pop(old, None)
            if kind == "rename":
                names[new] = inode
        for name, inode in names.items():
            inode.path = name
        self._names = names
        self._durable_names = dict(names)
        self._renames.clear()
        self._locked.clear()
        self.life += 1

    def process_ended(self, *, dropped: bool = False) -> None:
        """End the process but not the machine: open files become invalid, and unsynced writes stay readable.

        Args:
            dropped: the kernel has dropped its clean pages, so that they are read from the disk again.
        """
        assert self.models_crashes or not dropped
        for inode in self._all_inodes() if dropped else ():
            size = len(inode.data)
            inode.data = bytearray(inode.durable)
            inode.data.extend(bytes(max(0, size - len(inode.data))))
            for offset, written in inode.unsynced:
                inode.data[offset : offset + len(written)] = written
        self._locked.clear()
        self.life += 1

    def _all_inodes(self) -> list[_Inode]:
        seen: dict[int, _Inode] = {}
        changed = (change[3] for change in self._renames)
        for inode in (*self._names.values(), *self._durable_names.values(), *changed):
            seen[id(inode)] = inode
        return list(seen.values())

    def crash_randomly(self, rng: Rng) -> None:
        """Simulate a power loss that keeps a random share of the unsynced sectors."""
        share = rng.randrange(0, 101)
        self.crash(lambda: rng.randrange(0, 100) < share, lambda count: rng.randrange(0, count + 1))

    def rot(self, path: str, offset: int, mask: int = 0xFF) -> None:
        """Damage a byte on the disk without an error: flip the bits of `mask`."""
        assert self.models_crashes
        inode = self._names[path]
        inode.data[offset] ^= mask
        inode.durable[offset] ^= mask

    def size(self, path: str) -> int:
        """Size of a file."""
        return len(self._names[path].data)

    def durable_bytes(self, path: str) -> bytes:
        """Content of a file on the disk, without unsynced writes."""
        assert self.models_crashes
        return bytes(self._names[path].durable)

    def wipe(self) -> None:
        """Replace the disk by an empty one."""
        self._names.clear()
        self._durable_names.clear()
        self._renames.clear()
        self._dirs.clear()
        self._locked.clear()
        self.life += 1

    def copy(self) -> MemoryFileSystem:
        """Copy the file system, unsynced changes included. No file of the copy is open or locked."""
        other = MemoryFileSystem(self.bytes_max, models_crashes=self.models_crashes)
        twins: dict[int, _Inode] = {}
        for inode in self._all_inodes():
            twin = twins[id(inode)] = _Inode(0, inode.path)
            twin.data = bytearray(inode.data)
            twin.durable = bytearray(inode.durable)
            twin.unsynced = list(inode.unsynced)
        other._names = {name: twins[id(inode)] for name, inode in self._names.items()}
        other._durable_names = {name: twins[id(inode)] for name, inode in self._durable_names.items()}
        other._renames = [(kind, old, new, twins[id(inode)]) for kind, old, new, inode in self._renames]
        other._dirs = dict(self._dirs)
        return other

    def unsynced_names(self) -> int:
        """Number of changed names that a crash could lose."""
        return len(self._renames)

    def unsynced_sectors(self) -> int:
        """Number of sectors that a crash could lose: how often `crash` would call `keep`."""
        return sum(
            len(list(_sectors(offset, len(data)))) for inode in self._all_inodes() for offset, data in inode.unsynced
        )


def _sectors(offset: int, size: int) -> list[tuple[int, int]]:
    """Split a write at sector boundaries into (start, stop) ranges of its data."""
    pieces = []
    at = 0
    while at < size:
        stop = min(size, at + SECTOR - (offset + at) % SECTOR)
        pieces.append((at, stop))
        at = stop
    return pieces


def _tear(durable: bytearray, offset: int, data: bytes, keep: Callable[[], bool]) -> None:
    for start, stop in _sectors(offset, len(data)):
        if not keep():
            continue
        end = offset + stop
        if end > len(durable):
            durable.extend(bytes(end - len(durable)))
        durable[offset + start : end] = data[start:stop]
