"""The disk of a simulated machine, and what goes wrong with it."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final

from synod.base import Micros, NoSpace, StorageError
from synod.core.storage import MemoryFileSystem

if TYPE_CHECKING:
    from ._world import World

DIRECTORY = "/data"
BLOCK = 4096
SECTOR = 512

FUSE_MAX: Final = 12
"""The maximum number of operations of a job after which power fails: the longest jobs have a few more."""

_ERRORS = {"read": "read error", "sync": "disk error", "write": "write error"}
"""The names under which failed operations of the disk are counted."""


class PowerLost(BaseException):
    """The machine has no power any more, between two operations of its disk."""


class FaultyDisk:
    """A disk that survives its processes. The world's faults set until when it is slow, full or bad.

    Args:
        rng: chance of the machine; the errors of the disk have their own.
    """

    def __init__(self, world: World, id_: int, rng: random.Random) -> None:
        self.world = world
        self.id = id_
        self.rng = rng
        self.fs = MemoryFileSystem()
        self.full_until: Micros = 0
        self.slow_until: Micros = 0
        self.sync_takes: Micros = 0
        """If set, each single sync takes this long. Otherwise all jobs that are begun together share one latency."""
        self.hangs_until: Micros = 0
        self.unreadable_until: Micros = 0
        self.misdirects_until: Micros = 0
        self.bad_until: dict[str, Micros] = {"read": 0, "sync": 0, "write": 0}
        """Until then, the plan's share of each operation fails."""
        self._shares = {
            "read": world.plan.read_errors,
            "sync": world.plan.disk_errors,
            "write": world.plan.write_errors,
        }
        self._disk_rng = world.stream(f"disk errors {id_}")
        self._failed = ""  # the operation that failed last in this life
        self.doomed = False
        """Whether power fails while the machine writes next."""
        self.fuse = 0
        """The number of operations after which power fails; 0 if it does not."""
        self.unproved = ""
        """The segment whose last group landed elsewhere: no later one shows it yet."""

    def mend_disk(self) -> None:
        """End all faults of the disk."""
        self.full_until = 0
        self.slow_until = 0
        self.sync_takes = 0
        self.hangs_until = min(self.hangs_until, self.world.now)
        self.bad_until = dict.fromkeys(self.bad_until, 0)
        self.doomed = False
        self.unreadable_until = 0
        self.misdirects_until = 0

    def rot(self) -> str | None:
        """Flip a bit of something durable; returns what kind of file it was in, None when there is nothing yet."""
        names = [n for n in self.fs.list_dir(DIRECTORY) if n.endswith((".seg", ".snap"))]
        if not names:
            return None
        snapshots = [n for n in names if n.endswith(".snap")]
        if snapshots and self.rng.random() < 0.5:
            names = snapshots
            for name in snapshots if self.rng.random() < 0.5 else ():
                self.fs.rot(f"{DIRECTORY}/{name}", self.rng.randrange(self.fs.size(f"{DIRECTORY}/{name}")))
        path = f"{DIRECTORY}/{self.rng.choice(names)}"
        data = self.fs.durable_bytes(path)
        sectors = [at for at in range(0, len(data), SECTOR) if any(data[at : at + SECTOR])]
        if not sectors:
            return None
        start = self.rng.choice(sectors)
        # Behind the last record there are zeros, where damage does no harm.
        at = self.rng.choice([k for k, byte in enumerate(data[start : start + SECTOR], start) if byte])
        self.fs.rot(path, at, 1 << self.rng.randrange(8))
        return "log" if path.endswith(".seg") else "snapshot"

    def rot_snapshot(self) -> None:
        """Damage the newest snapshot."""
        names = [name for name in self.fs.list_dir(DIRECTORY) if name.endswith(".snap")]
        if names:
            path = f"{DIRECTORY}/{names[-1]}"
            self.fs.rot(path, self.rng.randrange(self.fs.size(path)), 1 << self.rng.randrange(8))
            self.world.count("rot in a snapshot")

    def light_fuse(self) -> None:
        """Draw whether power fails between two operations of what the disk does next."""
        share = 0.0 if self.world.healed else self.world.plan.fuses
        self.fuse = self._disk_rng.randrange(1, FUSE_MAX) if share and self._disk_rng.random() < share else 0
        self.fs.after = self._burn_fuse if self.fuse else None

    def _burn_fuse(self) -> None:
        if self.fuse:
            self.fuse -= 1
            if self.fuse == 0:
                raise PowerLost

    def _misdirect(self, path: str, offset: int, length: int) -> int:
        """The offset at which a write really lands."""
        if path == self.unproved:
            self.unproved = ""  # a later group of the segment shows that one is missing
        if self.world.now >= self.misdirects_until or not path.endswith((".seg", ".tmp")) or "prepared" in path:
            return offset
        if self._disk_rng.random() >= self.world.plan.misdirected:
            return offset
        blocks = self.fs.size(path) // BLOCK
        where = self.rng.randrange(max(1, blocks)) * BLOCK
        if where == offset or (path.endswith(".seg") and where + length > self.fs.size(path)):
            return offset
        if path.endswith(".seg"):
            self.unproved = path
        self.world.count("write misdirected")
        return where

    def _fail(self, operation: str, path: str) -> StorageError | None:
        now = self.world.now
        bad = now < self.bad_until[operation] and self._disk_rng.random() < self._shares[operation]
        if bad or (operation == "read" and now < self.unreadable_until):
            self._failed = operation
            self.world.count(_ERRORS[operation])
            return StorageError(f"{path}: injected")
        if operation == "write" and now < self.full_until and path.endswith(".tmp"):
            if path.endswith("prepared.tmp"):
                self.world.count("disk full")
                return NoSpace(f"{path}: injected")
            if "snapshot" in path:
                self.world.count("disk full for a snapshot")
                return NoSpace(f"{path}: injected")
        return None
