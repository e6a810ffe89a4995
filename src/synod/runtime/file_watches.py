"""Tells whether another process watches a directory for changes, as a reloader does."""

import contextlib
import re
from pathlib import Path

from .files import read_file


def is_watched_by(directory: Path, pid: int) -> bool:
    """Return whether a process has an inotify watch on a directory. Only Linux can tell, so this is false elsewhere."""
    with contextlib.suppress(OSError):
        watch = re.compile(rb"^inotify wd:\w+ ino:%x " % directory.stat().st_ino, re.MULTILINE)
        for descriptor in Path(f"/proc/{pid}/fdinfo").iterdir():
            with contextlib.suppress(OSError):  # it was closed meanwhile
                if watch.search(read_file(descriptor)):
                    return True
    return False
