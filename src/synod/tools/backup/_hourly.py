"""One round of `--backups`: take a backup if one is due, and thin out the old ones.

The files are the only record of the schedule. So a restart neither delays nor repeats a backup, and machines that share a
directory take one backup per hour between them. Only a sound backup counts as taken, and a round that fails to take
a backup deletes none.

Ages are counted from the newest backup, and days by their number, so neither a long stop nor a wrong clock empties the
directory.
"""

import contextlib
import io
import math
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from synod.base import UserError
from synod.runtime.platform import lock_file, open_file
lazy from synod.core.storage import BackupHeader
lazy from synod.server import disk_space

from ._output import Output, new_file
from ._series import Series, series_directory
from ._take import CellBackups

EVERY_S: Final = 3_600
DAY_MS: Final = 86_400_000
DAYS: Final = 30

SHARE_PERCENT: Final = 20
"""The part of the file system that a cell's backups may use. While a backup is written, they can exceed it by that one."""


def back_up_if_due(backups: CellBackups, name: str) -> tuple[str, float]:
    """Run one round in a directory. Return the new file, or an empty string, and the seconds until the next backup is due.

    Raises:
        UserError: the directory is unusable, or has no space for the backup.
        SynodError: as for `CellBackups.take`.
    """
    directory, replica = series_directory(name), backups.replicas[-1]
    series = Series(directory, cell_id=replica.cell_id, origin=replica.origin, warn=backups.warn)
    # Opened even if no backup is due, so that a restart reports a directory that has become read-only.
    with _locked(directory), new_file(directory, series.name, owner=f"{replica.origin}-{replica.id}") as output:
        newest = next((header for path, header in series.listed() if series.is_sound(path)), None)
        age_s = math.inf if newest is None else time.time() - newest.taken_ms / 1000
        if abs(age_s) < EVERY_S:
            _thin(series, _share(directory))
            return "", min(EVERY_S - age_s, EVERY_S)
        _require_space(directory, 0)  # before the replica writes a snapshot in vain
        facts = backups.take(_Bounded(output, directory))
        used = sum(_size(header) for _, header in series.listed())
        _thin(series, min(_share(directory), used + _spare(directory, facts["bytes"]) - facts["bytes"]))
        return facts["file"], EVERY_S


def _thin(series: Series, bytes_max: float) -> None:
    """Keep the last day's backups, and the first sound one of each earlier day, as far as they fit. The newest one stays."""
    listed = series.listed()
    while listed and not series.is_sound(listed[0][0]):
        del listed[0]
    if not listed:
        return
    (_, newest), *others = listed
    days: dict[int, list[Path]] = {}
    for path, header in reversed(others):
        if abs(newest.taken_ms - header.taken_ms) >= DAY_MS:
            days.setdefault(header.taken_ms // DAY_MS, []).append(path)
    unwanted = {path for paths in days.values() for path in paths}
    for paths in list(days.values())[-DAYS:]:
        unwanted.discard(next(filter(series.is_sound, paths[:-1]), paths[-1]))
    used = _size(newest)
    for path, header in others:
        if path in unwanted or (used := used + _size(header)) > bytes_max:
            path.unlink(missing_ok=True)


def _size(header: BackupHeader) -> int:
    return len(header.encode()) + header.snapshot_bytes


def _share(directory: Path) -> float:
    """Return the bytes that the backups may use. There is no limit on a file system that does not tell its size."""
    try:
        total = shutil.disk_usage(directory).total
    except OSError:
        return math.inf
    return total * SHARE_PERCENT // 100 or math.inf


def _spare(directory: Path, backup_bytes: int) -> float:
    """Return the free bytes that a replica can do without. Mounts can share a disk, so this applies to every directory."""
    free, reserved = disk_space(str(directory), backup_bytes)
    return math.inf if free is None or reserved is None else free - reserved


def _require_space(directory: Path, size: int, written: int = 0) -> None:
    if size > _share(directory):
        raise UserError(
            f"a backup of {size:,} bytes is larger than {SHARE_PERCENT}% of the file system of {directory}. Enlarge "
            "the file system, or choose a directory on a larger one."
        )
    if (missing := size - written - _spare(directory, size)) > 0:
        raise UserError(
            f"the file system of {directory} is too full: a backup must leave space for a replica's log. Free at least "
            f"{math.ceil(missing / 2**20):,} MiB, or choose a directory on another disk."
        )


class _Bounded:
    """An `Output` that checks the space before each write, because other programs may be filling the disk too."""

    def __init__(self, output: Output, directory: Path) -> None:
        self.fd, self.publish = output.fd, output.publish
        self._output, self._directory = output, directory
        self._size = self._written = 0

    def write(self, part: bytes) -> None:
        self._size = self._size or _size(BackupHeader.read(io.BytesIO(part).read, "the download"))
        _require_space(self._directory, self._size, self._written)
        self._output.write(part)
        self._written += len(part)


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Wait for the round of another machine. If the file system has no such lock, both machines may take a backup."""
    fd = open_file(directory, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):
            while True:
                with contextlib.suppress(BlockingIOError):
                    lock_file(fd, shared=False)
                    break
                time.sleep(1)
        yield
    finally:
        os.close(fd)
