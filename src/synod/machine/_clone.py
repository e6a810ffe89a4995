"""Detects that this machine is a clone: it has the host name and the data of a machine that still runs.

`find_self` accepts an entry whose address is not this machine's, because that is normal behind NAT, and while a DNS record
is out of date. A clone looks the same, except that another process responds there as the same replica. If both ran, each
would keep closing the other's connections to the peers.

A clone stays a clone while its original is down, or it would take the seat at the original's next restart. That ends when
the entry resolves to this machine, or when the command restarts. A clone whose own hosts file resolves the entry to
loopback cannot reach its original, and is not detected.
"""

import math
from collections.abc import Callable
from typing import Final

from synod.admin import ReplicaStatus
from synod.runtime.own_address import addresses_of, is_own_address

from ._directory import local_http
from ._list import Entry
from ._view import Disk

CHECK_S: Final = 10.0
"""Pause between two checks. Behind NAT, each may wait for a timeout, which must not delay every round."""


class CloneCheck:
    """Looks for this machine's original. `status_at` returns the status at an entry's HTTP address, if it responds."""

    def __init__(self, status_at: Callable[[Entry, str], ReplicaStatus | None]) -> None:
        self._status_at = status_at
        self._check_at_s = -math.inf
        self._is_clone = False

    def is_clone(self, disk: Disk, *, is_running: bool, now_s: float) -> bool:
        """Whether another machine runs the replica of this disk. `is_running` tells whether this machine does."""
        if now_s >= self._check_at_s:
            self._check_at_s = now_s + CHECK_S
            addresses = addresses_of(disk.entry.host)
            if any(map(is_own_address, addresses)):
                self._is_clone, self._check_at_s = False, math.inf
            elif addresses and not self._is_clone:
                self._is_clone = self._original_responds(disk, is_running=is_running)
        return self._is_clone

    def _original_responds(self, disk: Disk, *, is_running: bool) -> bool:
        entry = disk.entry
        before = self._status_at(entry, local_http(entry)) if is_running else None
        listed = self._status_at(entry, entry.address("http"))
        if listed is None or (listed["cell_id"], listed["id"]) != (disk.cell.id, disk.id):
            return False  # an old address may belong to another replica by now
        if not is_running:
            return True
        # NAT may lead back to this machine's own replica. Its three uptimes are then in order.
        after = self._status_at(entry, local_http(entry))
        if before is None or after is None:
            return False
        return not before["uptime_ms"] <= listed["uptime_ms"] <= after["uptime_ms"]
