"""A real file system that can lose its power.

The file system is in an image. A copy of that image would lack what is only in the kernel's cache, but would have every write that
reached the device, flushed or not. So the image is itself a file on a second file system, which plays the drive with its cache:

    disk/       the file system under test
    drive/      ext4, with the image of `disk`. Its unsynced data is the cache of the drive.
    platter     the image of `drive`. Only this file survives a cut.

Each loop device comes from `mount -o loop` on one of these two images, so the kernel frees the device with its mount.
"""

import ctypes
import mmap
import os
import subprocess
from pathlib import Path
from typing import NamedTuple

from _waiting import wait_for

_CLONE_NEWNS = 0x0002_0000
_BLOCK_BYTES = 4096


class FileSystem(NamedTuple):
    mkfs: str
    mount_options: str


# The options delay what a file system saves unasked, which would hide a missing sync.
FILE_SYSTEMS = {
    "ext4": FileSystem(
        "mkfs.ext4 -q -b 4096 -J size=16 -E lazy_itable_init=1,lazy_journal_init=1",
        "noinit_itable,commit=600,noauto_da_alloc",
    ),
    "xfs": FileSystem("mkfs.xfs -q", "nouuid"),
    "btrfs": FileSystem("mkfs.btrfs -q", "commit=300"),
}
_DRIVE = FILE_SYSTEMS["ext4"]


def enter_own_mount_namespace() -> None:
    """From now on, only this thread and its children see its new mounts, which end with them."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
    _run("mount", "--make-rslave", "/")


class Disk:
    """A file system at `path`. Call `format` first, and `remove` in the end, also if `format` has failed."""

    def __init__(self, folder: Path, file_system: FileSystem) -> None:
        self.path = folder / "disk"
        self._file_system = file_system
        self._drive = folder / "drive"
        self._image = self._drive / "image"
        self._platter = folder / "platter"
        self._copy = folder / "copy"

    def format(self) -> None:
        self.path.mkdir()
        self._drive.mkdir()
        _make_image(self._platter, "4G", _DRIVE)
        _mount(self._platter, self._drive, _DRIVE)
        _make_image(self._image, "2G", self._file_system)
        self._unmount()  # so that the empty file system is on the platter
        self._mount()

    def remove(self) -> None:
        self._unmount()
        self._platter.unlink(missing_ok=True)
        self._copy.unlink(missing_ok=True)

    def cut_power(self) -> None:
        """Continue with only what is on the platter. Kill the processes that use the disk first."""
        wait_for(self._copy_platter, "a copy during which the kernel writes nothing")
        self._unmount()
        self._copy.replace(self._platter)
        self._mount()

    def commit_journal(self) -> None:
        """Sync an unrelated file, as any other program may. That can save the name of a file without its contents."""
        with (self.path / "unrelated").open("ab", buffering=0) as file:
            file.write(b".")
            os.fsync(file.fileno())

    def check_that_a_cut_loses_data(self) -> None:
        """Write three files, of which only the synced one must survive. Otherwise no test on this disk could fail."""
        synced, cached, unflushed = files = [self.path / name for name in ("synced", "cached", "unflushed")]
        data = b"x" * _BLOCK_BYTES
        synced.write_bytes(data)
        cached.write_bytes(bytes(_BLOCK_BYTES))
        unflushed.write_bytes(bytes(_BLOCK_BYTES))
        _run("sync", *files, self.path)

        with cached.open("r+b") as file:
            file.write(data)
        with os.fdopen(os.open(unflushed, os.O_WRONLY | os.O_DIRECT), "wb", buffering=0) as file:
            aligned = mmap.mmap(-1, _BLOCK_BYTES)
            aligned.write(data)
            file.write(aligned)

        self.cut_power()
        survivors = [path.name for path in files if path.read_bytes() == data]
        assert survivors == ["synced"], f"this machine cannot imitate a power cut, because {survivors} survived one"

    def _copy_platter(self) -> bool:
        """Return whether the copy shows a single moment."""
        writes, in_flight = self._platter_activity()
        _run("cp", "--sparse=always", self._platter, self._copy)
        return in_flight == 0 and self._platter_activity() == (writes, 0)

    def _platter_activity(self) -> tuple[int, int]:
        """Return the number of completed writes, and of requests in flight; see the kernel's Documentation/block/stat.rst."""
        device = self._drive.stat().st_dev
        counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
        return int(counters[4]), int(counters[8])

    def _mount(self) -> None:
        _mount(self._platter, self._drive, _DRIVE)
        _mount(self._image, self.path, self._file_system)

    def _unmount(self) -> None:
        _unmount(self.path)
        _unmount(self._drive)


def _make_image(image: Path, size: str, file_system: FileSystem) -> None:
    _run("truncate", "--size", size, image)
    _run(*file_system.mkfs.split(), image)


def _mount(image: Path, folder: Path, file_system: FileSystem) -> None:
    _run("mount", "-o", f"loop,{file_system.mount_options}", image, folder)


def _unmount(folder: Path) -> None:
    """The kernel closes the files of a killed process and of a loop device a little later, so the folder may still be busy."""

    def try_to_unmount() -> bool:
        return subprocess.run(["umount", folder], capture_output=True, check=False).returncode == 0

    if folder.is_mount():
        wait_for(try_to_unmount, f"the last user of {folder}")


def _run(*words: str | Path) -> None:
    subprocess.run(words, stdout=subprocess.DEVNULL, check=True)
