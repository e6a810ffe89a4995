"""Keeps request bodies from filling the disk for temporary files, which a replica may share.

After each MiB of a body, the disk must have this much space free, or the request is refused:

    for the other requests of this process   twice what they take
    for this request                         twice what it takes, but at most an eighth of the disk
    for all of them together                 at most 1 GiB

So simultaneous uploads take about a third of the free space. The next instance takes a third of what is left, which is
why instances need no common count. A single upload may take most of an empty disk, and a small upload still fits on a
nearly full disk, where a fixed reserve would refuse it.
"""

from __future__ import annotations

import errno
import logging
import math
import shutil
import tempfile
import threading
import time
from typing import Final

from ._types import Scope

_log = logging.getLogger("synod.service")

CHECK_BYTES: Final = 1 << 20
"""The disk is measured each time that the copies of a body have grown by this much."""

_FREE_PER_BYTE: Final = 2
_SINGLE_RESERVE_SHARE: Final = 1 / 8
_RESERVE_BYTES_MAX: Final = 1 << 30
_QUIET_S: Final = 60.0
_IN_SCOPE: Final = "synod.disk_claim"


class _TemporaryDisk:
    """The space that the requests of this process take, on any of its event loops."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._claimed_bytes = 0
        self._free_bytes_peak = 0  # since the last time that nothing was claimed
        self._logged_at = -math.inf

    def count(self, change_bytes: int) -> None:
        """Add to the claimed space, or subtract from it."""
        with self._lock:
            self._claimed_bytes += change_bytes
            if not self._claimed_bytes:
                self._free_bytes_peak = 0

    def check(self, *, own_bytes: int, unwritten_bytes: int) -> None:
        """Raise `OSError` if a request that has claimed `own_bytes`, and will write `unwritten_bytes` more, must end."""
        try:
            directory = tempfile.gettempdir()
            total, _, free = shutil.disk_usage(directory)
        except OSError:
            return
        if not total:  # some file systems report no sizes
            return
        with self._lock:
            self._free_bytes_peak = max(self._free_bytes_peak, free + CHECK_BYTES)  # one step precedes the first check
            # An application may pass a form on without storing it, so count no more than the disk has lost.
            taken = min(self._claimed_bytes, self._free_bytes_peak - free)
        own = min(own_bytes, taken)
        own_reserve = min(_FREE_PER_BYTE * own, total * _SINGLE_RESERVE_SHARE)
        reserve_max = _RESERVE_BYTES_MAX
        if unwritten_bytes:  # the other requests may then make such a copy too
            reserve_max += taken - own
        if free - unwritten_bytes < min(_FREE_PER_BYTE * (taken - own) + own_reserve, reserve_max):
            self._warn(directory, free_bytes=free, taken_bytes=taken)
            raise OSError(errno.ENOSPC, "the disk for temporary files has too little free space")

    def _warn(self, directory: str, *, free_bytes: int, taken_bytes: int) -> None:
        if (now := time.monotonic()) - self._logged_at < _QUIET_S:
            return
        self._logged_at = now
        _log.warning(
            "Uploads get 503 so that they do not fill the disk of %s: %d MiB are free, and the uploads of this process "
            "take %d MiB. Free some disk space, or set TMPDIR to a directory on a larger disk.",
            directory,
            free_bytes >> 20,
            taken_bytes >> 20,
        )


_DISK: Final = _TemporaryDisk()


class DiskClaim:
    """The space that all copies of one request's body take. Whoever calls `add` also calls `release`."""

    def __init__(self) -> None:
        self._bytes = 0
        self._unchecked_bytes = 0

    @classmethod
    def of(cls, scope: Scope) -> DiskClaim:
        """Return the claim of a request."""
        claim: DiskClaim = scope.setdefault(_IN_SCOPE, cls())
        return claim

    def add(self, size_bytes: int, *, unwritten_bytes: int = 0) -> None:
        """Count a part of the body. `unwritten_bytes` is the size of a later copy that nothing will check.

        Raises:
            OSError: too little space is free. The part is counted nevertheless.
        """
        _DISK.count(size_bytes)
        self._bytes += size_bytes
        self._unchecked_bytes += size_bytes
        if self._unchecked_bytes > CHECK_BYTES:
            self._unchecked_bytes = 0
            _DISK.check(own_bytes=self._bytes, unwritten_bytes=unwritten_bytes)

    def release(self, size_bytes: int) -> None:
        """Stop counting a copy that was deleted."""
        _DISK.count(-size_bytes)
        self._bytes -= size_bytes
