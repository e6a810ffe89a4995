"""Keeps request bodies from filling the disk for temporary files, which a replica may share.

A body beyond its first MiB is refused as soon as the disk has less free space than the smallest of these reserves:

    twice what the uploads of this process take   so a small upload fits on a nearly full disk
    a tenth of the disk                           so uploads can use a small disk that is meant for them, such as a tmpfs
    1 GiB                                         which is enough for a replica

The disk is measured for each part of a body, because many uploads that grow together would use up the reserve between
rarer checks. All instances measure the same disk, so they need no common count.

Django's ASGI handler copies a form once more, where nothing can check it. Such a planned copy needs space beside the reserve.
"""

import asyncio
import errno
import logging
import math
import shutil
import tempfile
import threading
import time
from typing import Final, NamedTuple

from ._types import Scope

_log = logging.getLogger("synod.service")

_UNCHECKED_BYTES_MAX: Final = 1 << 20
"""A body of this size mostly stays in memory, and is never refused."""

_FREE_PER_BYTE: Final = 2
_RESERVE_SHARE: Final = 1 / 10
_RESERVE_BYTES_MAX: Final = 1 << 30
_PAUSE_S: Final = 0.01
_PAUSES_MAX: Final = 100
"""A refused request usually ends within milliseconds, unless its application carries on."""

_QUIET_S: Final = 60.0
_IN_SCOPE: Final = "synod.disk_claim"


class _Shortage(NamedTuple):
    directory: str
    free_bytes: int
    taken_bytes: int


class _TemporaryDisk:
    """The space that the requests of this process take, on any of its event loops."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._claimed_bytes = 0
        self._planned_bytes = 0
        self._begun_bytes = 0  # of the planned copies whose bodies are complete
        self._free_bytes_peak = 0  # since the last time that nothing was claimed
        self._logged_at = -math.inf
        self.refused: set[DiskClaim] = set()
        """The refused requests that have yet to give their space back."""

    def count(self, change_bytes: int) -> None:
        """Add to the claimed space, or subtract from it."""
        with self._lock:
            self._claimed_bytes += change_bytes
            if not self._claimed_bytes:
                self._free_bytes_peak = 0

    def count_planned(self, *, planned_bytes: int, begun_bytes: int) -> None:
        """Add to the planned copies and to those that may have begun, or subtract from them."""
        with self._lock:
            self._planned_bytes += planned_bytes
            self._begun_bytes += begun_bytes

    def shortage(self) -> _Shortage | None:
        """Return the figures of the disk if it has too little free space."""
        try:
            directory = tempfile.gettempdir()
            total, _, free = shutil.disk_usage(directory)
        except OSError:
            return None
        if not total:  # some file systems report no sizes
            return None
        with self._lock:
            self._free_bytes_peak = max(self._free_bytes_peak, free + _UNCHECKED_BYTES_MAX)
            lost = self._free_bytes_peak - free
            # An application may pass a form on without storing it, so count no more than the disk has lost.
            taken = min(self._claimed_bytes, lost)
            unwritten = self._unwritten_bytes(unclaimed_bytes=lost - taken)
        reserve = min(_FREE_PER_BYTE * taken, total * _RESERVE_SHARE, _RESERVE_BYTES_MAX)
        return _Shortage(directory, free_bytes=free, taken_bytes=taken) if free - unwritten < reserve else None

    def _unwritten_bytes(self, *, unclaimed_bytes: int) -> int:
        """Estimate what planned copies will still write, from the space that the disk has lost beyond the claims.

        That space holds written copies, or the forms of other instances, which will be copied too. The two look alike, so
        at most half the size of the claims passes for written. The rest counts twice, which covers an equally busy instance.
        """
        written = min(unclaimed_bytes, self._begun_bytes, self._claimed_bytes // 2)
        foreign = min(unclaimed_bytes - written, self._planned_bytes)
        return self._planned_bytes - written + 2 * foreign

    def warn(self, shortage: _Shortage) -> None:
        """Log a refusal, unless one was logged recently."""
        if (now := time.monotonic()) - self._logged_at < _QUIET_S:
            return
        self._logged_at = now
        _log.warning(
            "Uploads get 503 so that they do not fill the disk of %s: %d MiB are free, and the uploads of this process "
            "take %d MiB. Free some disk space, or set TMPDIR to a directory on a larger disk.",
            shortage.directory,
            shortage.free_bytes >> 20,
            shortage.taken_bytes >> 20,
        )


_DISK: Final = _TemporaryDisk()


class DiskClaim:
    """The space that all copies of one request's body take. Whoever calls `add` also calls `release`."""

    def __init__(self) -> None:
        self._bytes = 0

    @classmethod
    def of(cls, scope: Scope) -> DiskClaim:
        """Return the claim of a request."""
        claim: DiskClaim = scope.setdefault(_IN_SCOPE, cls())
        return claim

    def add(self, size_bytes: int) -> None:
        """Count a part of the body.

        Raises:
            OSError: too little space is free. The part is counted nevertheless.
        """
        _DISK.count(size_bytes)
        self._bytes += size_bytes
        if size_bytes and self._bytes > _UNCHECKED_BYTES_MAX and (shortage := _DISK.shortage()) is not None:
            _DISK.refused.add(self)
            _DISK.warn(shortage)
            raise OSError(errno.ENOSPC, "the disk for temporary files has too little free space")

    async def wait_for_refused(self) -> None:
        """Pause while space is short and a refused request still takes some. Otherwise all uploads would be refused at once."""
        if self._bytes <= _UNCHECKED_BYTES_MAX:
            return
        for _ in range(_PAUSES_MAX):
            if not _DISK.refused or _DISK.shortage() is None:
                return
            await asyncio.sleep(_PAUSE_S)

    def release(self, size_bytes: int) -> None:
        """Stop counting a copy that was deleted."""
        _DISK.count(-size_bytes)
        self._bytes -= size_bytes
        if not self._bytes:
            _DISK.refused.discard(self)


class PlannedCopy:
    """A copy of a body that a framework makes after it has received the last part, and that nothing will check.

    Args:
        memory_bytes_max: the framework keeps a body of up to this size in memory.
    """

    def __init__(self, memory_bytes_max: int) -> None:
        self._memory_bytes_max = memory_bytes_max
        self._body_bytes = 0
        self._planned_bytes = 0
        self._begun_bytes = 0

    def add(self, size_bytes: int, *, is_last: bool) -> None:
        """Count a part of the body."""
        self._body_bytes += size_bytes
        if self._body_bytes > self._memory_bytes_max:
            self._count(planned_bytes=self._body_bytes, begun_bytes=self._body_bytes if is_last else 0)

    def release(self) -> None:
        """Stop counting the copy, at the end of its request."""
        self._count(planned_bytes=0, begun_bytes=0)

    def _count(self, *, planned_bytes: int, begun_bytes: int) -> None:
        _DISK.count_planned(
            planned_bytes=planned_bytes - self._planned_bytes, begun_bytes=begun_bytes - self._begun_bytes
        )
        self._planned_bytes, self._begun_bytes = planned_bytes, begun_bytes
