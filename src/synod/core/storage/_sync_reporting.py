"""A file system wrapper that reports each finished sync, to distinguish a slow disk from a stalled one.

One call to the store may sync many times: a new segment takes up to twenty syncs. All files of a store go through this
wrapper, so no sync is missed.
"""

from collections.abc import Callable

from ._files import File, FileSystem


class SyncReportingFileSystem:
    """Delegates to another `FileSystem`, and calls `on_sync` after each sync."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self.on_sync: Callable[[], None] | None = None
        """Called after each sync that has succeeded, in the thread that made it."""

    def synced(self) -> None:
        """Report a finished sync."""
        if self.on_sync is not None:
            self.on_sync()

    def make_dir(self, path: str) -> None:
        """See `FileSystem`."""
        self._fs.make_dir(path)

    def list_dir(self, path: str) -> list[str]:
        """See `FileSystem`."""
        return self._fs.list_dir(path)

    def exists(self, path: str) -> bool:
        """See `FileSystem`."""
        return self._fs.exists(path)

    def create(self, path: str, size: int) -> File:
        """See `FileSystem`. The zeros are synced."""
        file = self._fs.create(path, size)
        self.synced()
        return _SyncReportingFile(file, self)

    def open(self, path: str) -> File:
        """See `FileSystem`."""
        return _SyncReportingFile(self._fs.open(path), self)

    def append_new(self, path: str) -> File:
        """See `FileSystem`."""
        return _SyncReportingFile(self._fs.append_new(path), self)

    def rename(self, old: str, new: str) -> None:
        """See `FileSystem`."""
        self._fs.rename(old, new)

    def unlink(self, path: str, *, at_once: bool = False) -> None:
        """See `FileSystem`."""
        self._fs.unlink(path, at_once=at_once)

    def sync_dir(self, path: str) -> None:
        """See `FileSystem`."""
        self._fs.sync_dir(path)
        self.synced()

    def free_bytes(self, path: str) -> int:
        """See `FileSystem`."""
        return self._fs.free_bytes(path)

    def lock(self, path: str) -> File:
        """See `FileSystem`."""
        return self._fs.lock(path)


class _SyncReportingFile:
    """Delegates to another `File`, and reports each sync."""

    __slots__ = ("_file", "_fs")

    def __init__(self, file: File, fs: SyncReportingFileSystem) -> None:
        self._file = file
        self._fs = fs

    def pread(self, offset: int, size: int) -> bytes:
        return self._file.pread(offset, size)

    def pwrite(self, offset: int, data: bytes | bytearray) -> None:
        self._file.pwrite(offset, data)

    def sync(self) -> None:
        self._file.sync()
        self._fs.synced()

    def direct(self) -> int:
        return self._file.direct()

    def uncache(self, offset: int, size: int) -> None:
        self._file.uncache(offset, size)

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()
