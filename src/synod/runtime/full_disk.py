"""Recognizes a full disk, which must not be mistaken for a damaged one: its cure is to free space, and to keep the data."""

import errno
from pathlib import Path
from typing import Final
lazy import shutil
lazy import tempfile

FREE_SPACE: Final = "Free some disk space"

_FREE_BYTES_MIN: Final = 17 << 20
"""A replica that starts may need a new segment of its log, which has 16 MiB, and a few small files."""


def is_out_of_space(failure: BaseException) -> bool:
    """Whether an error means that a disk is full, or that a quota is used up."""
    return isinstance(failure, OSError) and failure.errno in (errno.ENOSPC, errno.EDQUOT)


def full_disk_advice(data_dir: Path) -> str:
    """Return what to do if a replica may have exited for lack of space in this directory; otherwise an empty string."""
    if not _is_full(data_dir):
        return ""
    return f"The disk of {data_dir} is full. {FREE_SPACE} outside that directory, and keep the directory as it is."


def _is_full(directory: Path) -> bool:
    try:
        total, _, free = shutil.disk_usage(directory)
        if total and free < _FREE_BYTES_MIN:  # some file systems report no sizes
            return True
        with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:  # the sizes hide quotas and a lack of inodes
            probe.write(bytes(1 << 16))
    except OSError as failure:
        return is_out_of_space(failure)
    return False
