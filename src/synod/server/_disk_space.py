"""The free space on a replica's disk. The log, the finding and the alert all use the threshold that is chosen here."""

import shutil
from typing import Final, NamedTuple

RESERVE_SHARE: Final = 0.2
RESERVE_BYTES_MAX: Final = 2 << 30
"""A share alone would warn about a large disk that has space for months."""

SNAPSHOTS: Final = 2
"""A replica may receive a snapshot while it writes one."""


class DiskSpace(NamedTuple):
    """The bytes that are free, and the number below which space is low. Both are None if they are unknown."""

    free_bytes: int | None = None
    free_bytes_min: int | None = None

    @property
    def is_low(self) -> bool:
        """Whether an operator should free space now."""
        return (self.free_bytes or 0) < (self.free_bytes_min or 0)


def disk_space(data_dir: str, data_bytes: int) -> DiskSpace:
    """Measure the file system of a replica whose tree has this size."""
    try:
        total, _, free = shutil.disk_usage(data_dir)
    except OSError:
        return DiskSpace()
    if not total:  # some file systems report no sizes
        return DiskSpace()
    return DiskSpace(free, max(min(int(total * RESERVE_SHARE), RESERVE_BYTES_MAX), SNAPSHOTS * data_bytes))
