"""Notices that the files of a running replica were deleted, moved or replaced, and names the backup that it then saves.

Writes and syncs of an open file still succeed after its name is gone, so the store itself notices nothing until it begins
another file. Every file gets its final name by `rename`, and loses it by `unlink`. Following those two calls tells which
names must exist, and adds no work to a log write.

The server checks the directory, the log segments and the newest snapshot four times a second, and when it stops.
Files that are overwritten in place go unnoticed.
"""

import contextlib
import re
import threading
from pathlib import Path
from typing import Final

from ._files import RealFileSystem

RESCUED_NAME: Final = "rescued-{}.{}.{}.synod"
"""The backup that a replica has saved from memory, named after its position."""

_RESCUED: Final = re.compile(r"rescued-(\d+)\.(\d+)\.(\d+)\.synod")
_DURABLE: Final = re.compile(r"identity\.json|boot\.json|log-[0-9a-f]{16}\.seg|snapshot-[0-9a-f]{16}\.snap")


def find_rescued(directory: Path) -> tuple[tuple[int, int, int], Path] | None:
    """Return the position and the path of the newest backup that a replica has saved in its data directory, if any."""
    with contextlib.suppress(OSError):
        names = filter(None, (_RESCUED.fullmatch(path.name) for path in directory.iterdir()))
        return max((((int(name[1]), int(name[2]), int(name[3])), directory / name[0]) for name in names), default=None)
    return None


class WatchedFileSystem(RealFileSystem):
    """The operating system's files, for the store of one data directory. Any thread may call `lost_file`."""

    def __init__(self, directory: str) -> None:
        super().__init__()
        self._directory = Path(directory)
        self._changing = threading.RLock()
        self._inodes: dict[str, int] = {}
        self._lost: str | None = None

    def watch(self) -> None:
        """Expect the present files to stay. Call it once the store is open."""
        paths = [path for path in self._directory.iterdir() if _DURABLE.fullmatch(path.name)]
        self._inodes = {path.name: path.stat().st_ino for path in paths}

    def rename(self, old: str, new: str) -> None:
        """See `FileSystem`."""
        with self._changing:
            self.lost_file()  # a new segment would hide that the directory is a copy
            super().rename(old, new)
            path = Path(new)
            if _DURABLE.fullmatch(path.name):
                self._inodes[path.name] = 0
                with contextlib.suppress(OSError):
                    self._inodes[path.name] = path.stat().st_ino

    def unlink(self, path: str, *, at_once: bool = False) -> None:
        """See `FileSystem`."""
        with self._changing:
            self._inodes.pop(Path(path).name, None)
        super().unlink(path, at_once=at_once)

    def lost_file(self) -> str | None:
        """Return the name of a file that a restart needs, and that is or was missing or replaced; None if there is none."""
        with self._changing:
            self._lost = self._lost or self._find_lost()
            return self._lost

    def _find_lost(self) -> str | None:
        names = sorted(self._inodes)
        segments = [name for name in names if name.endswith(".seg")]
        spare = [name for name in names if name.endswith(".snap")][:-1]
        try:
            missing = set(names).difference(spare, (path.name for path in self._directory.iterdir()))
            # Some file systems keep the number of an inode only while the file is open, as the last segment is.
            if (
                not missing
                and segments
                and (self._directory / segments[-1]).stat().st_ino != self._inodes[segments[-1]]
            ):
                return segments[-1]
        except FileNotFoundError, NotADirectoryError:
            missing = set(names)
        except OSError:  # such as too many open files, which says nothing about the directory
            return None
        return min(missing, default=None)
