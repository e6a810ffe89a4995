"""A simulated power cut undoes only changes that were not durable, partially and out of order."""

import errno
import os
import random
import select
from collections.abc import Callable
from pathlib import Path

import pytest

from _waiting import PATIENCE_S
from synod.core.storage import Ring
from synod.tools.torment._power_cut import SECTOR, Notes, lose_power

OLD, NEW = b"o" * SECTOR, b"n" * SECTOR
SEEDS = 40
"""Number of simulated cuts, enough to see each of a few possible results. The seeds are fixed."""


class Disk:
    """A data directory with a file of four sectors, and the recorder of a process that uses it."""

    def __init__(self, directory: Path) -> None:
        self.data, self.notes = directory / "data", directory / "notes"
        self.data.mkdir(parents=True)
        self.file = self.data / "file"
        self.file.write_bytes(4 * OLD)
        self.process = Notes(self.data, self.notes)
        self.fd = os.open(self.file, os.O_RDWR)

    def sync_names(self) -> None:
        fd = os.open(self.data, os.O_RDONLY)
        self.process.fsync(fd)
        os.close(fd)

    def fail_sync(self) -> None:
        def fail(_fd: int) -> None:
            raise OSError(errno.EIO, "it failed")

        real, self.process._fdatasync = self.process._fdatasync, fail
        with pytest.raises(OSError, match="it failed"):
            self.process.fdatasync(self.fd)
        self.process._fdatasync = real


def left(directory: Path, work: Callable[[Disk], object]) -> set[tuple[tuple[str, str], ...]]:
    """Return the possible states after a power cut: names, and a letter for each sector."""
    found = set()
    for seed in range(SEEDS):
        disk = Disk(directory / str(seed))
        work(disk)
        os.close(disk.fd)
        lose_power(disk.data, disk.notes, random.Random(seed))
        found.add(tuple((path.name, path.read_bytes()[::SECTOR].decode()) for path in sorted(disk.data.iterdir())))
    return found


def test_synced_data_survives_a_power_cut(tmp_path: Path) -> None:
    """All guarantees of a replica depend on this."""

    def work(disk: Disk) -> None:
        disk.process.pwrite(disk.fd, 2 * NEW, SECTOR)
        disk.process.fdatasync(disk.fd)

    assert left(tmp_path, work) == {(("file", "onno"),)}


def test_unsynced_writes_are_torn_and_reordered(tmp_path: Path) -> None:
    """Each sector is kept or lost independently, also if only a part of it was written."""

    def work(disk: Disk) -> None:
        disk.process.pwrite(disk.fd, NEW, 0)
        disk.process.pwrite(disk.fd, NEW[:1], 2 * SECTOR)

    assert left(tmp_path, work) == {(("file", sectors),) for sectors in ("oooo", "nooo", "oono", "nono")}


def test_a_grown_file_ends_after_its_last_kept_sector(tmp_path: Path) -> None:
    """Lost sectors before that read as zeros."""

    def work(disk: Disk) -> None:
        disk.process.pwrite(disk.fd, 2 * NEW, 4 * SECTOR)

    assert left(tmp_path, work) == {(("file", sectors),) for sectors in ("oooo", "oooon", "oooo\0n", "oooonn")}


def test_after_a_failed_sync_only_another_write_helps(tmp_path: Path) -> None:
    """The kernel marks the pages clean, so the next sync succeeds without writing them."""

    def work(disk: Disk) -> None:
        disk.process.pwrite(disk.fd, 2 * NEW, 0)
        disk.fail_sync()
        disk.process = Notes(disk.data, disk.notes)  # as if the replica had been restarted
        disk.process.fdatasync(disk.fd)
        disk.process.pwrite(disk.fd, NEW, 0)
        disk.process.fdatasync(disk.fd)

    assert left(tmp_path, work) == {(("file", "nooo"),), (("file", "nnoo"),)}


def test_the_first_changes_of_names_are_kept(tmp_path: Path) -> None:
    """This is the case until the directory is synced. A replaced file returns with its old contents."""

    def write_anew(disk: Disk) -> None:
        fd = disk.process.open(disk.data / "new", os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        disk.process.pwrite(fd, NEW, 0)
        disk.process.fdatasync(fd)
        os.close(fd)
        disk.process.replace(disk.data / "new", disk.file)

    def work(disk: Disk) -> None:
        write_anew(disk)
        disk.process.unlink(disk.file)

    nothing, made, renamed = (("file", "oooo"),), (("file", "oooo"), ("new", "n")), (("file", "n"),)
    assert left(tmp_path / "lost", work) == {nothing, made, renamed, ()}
    assert left(tmp_path / "kept", lambda disk: (write_anew(disk), disk.sync_names())) == {renamed}


def test_a_write_through_io_uring_is_durable_once_it_is_reported(tmp_path: Path) -> None:
    """Before that, it is torn like any other."""

    def work(disk: Disk, *, done: bool) -> None:
        class Noted(Ring):
            pass

        ring = Noted.open(str(disk.data))
        if ring is None:
            pytest.skip("io_uring is not available here")
        os.ftruncate(disk.fd, 8 * SECTOR)
        direct = os.open(disk.file, os.O_WRONLY | os.O_DIRECT)
        disk.process.take_over_ring(Noted)
        ring.add(8 * NEW)
        ring.start(direct, 0)
        # The kernel has written everything, but the process and its notes learn that only from `wait`.
        assert select.select([ring._fd], [], [], PATIENCE_S)[0]
        while done and ring.wait(1) is None:
            pass
        ring.close()
        os.close(direct)

    assert left(tmp_path / "done", lambda disk: work(disk, done=True)) == {(("file", 8 * "n"),)}
    assert len(left(tmp_path / "under-way", lambda disk: work(disk, done=False))) > 2
