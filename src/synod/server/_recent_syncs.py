"""How fast the disk has been lately. The histograms in `_metrics` count from the start, which hides a disk that has become slow."""

import time
from collections import deque
from typing import Final

from synod.admin import SyncSummary

from ._metrics import DISK_STALL_S

SYNCS_KEPT: Final = 100
STALLS_KEPT_S: Final = 600.0


class RecentSyncs:
    """The durations of the last syncs of the log, and the times of those that stalled."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque(maxlen=SYNCS_KEPT)
        self._stalled_at: deque[float] = deque(maxlen=SYNCS_KEPT)

    def observe(self, seconds: float) -> None:
        """Record one sync."""
        self._seconds.append(seconds)
        if seconds > DISK_STALL_S:
            self._stalled_at.append(time.monotonic())

    def summary(self) -> SyncSummary:
        """Return the number of syncs that are kept, their median, and the number of recent stalls."""
        ordered, since = sorted(self._seconds), time.monotonic() - STALLS_KEPT_S
        return {
            "syncs": len(ordered),
            "sync_ms": round(1_000 * ordered[len(ordered) // 2], 2) if ordered else 0,
            "stalls": sum(at > since for at in self._stalled_at),
        }
