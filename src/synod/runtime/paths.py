"""Tells a file that is missing from one that cannot be reached.

`Path.exists`, `is_dir` and `is_file` return False after any error. A data directory of another user, or on a
failing disk, would then look empty, and synod would advise formatting it. These functions raise `OSError` instead.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_MISSING: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL)
"""Errors which mean that a path names nothing. Windows reports an impossible name with EINVAL."""


def path_exists(path: Path) -> bool:
    """Return whether a path names anything, following symbolic links."""
    return _file_type(path) is not None


def is_directory(path: Path) -> bool:
    """Return whether a path names a directory, following symbolic links."""
    return _file_type(path) == stat.S_IFDIR


def is_regular_file(path: Path) -> bool:
    """Return whether a path names a regular file, following symbolic links."""
    return _file_type(path) == stat.S_IFREG


def _file_type(path: Path) -> int | None:
    try:
        return stat.S_IFMT(path.stat().st_mode)
    except OSError as error:
        if error.errno not in _MISSING:
            raise
    except ValueError:
        pass  # no file has a null byte in its name
    return None
