"""The chosen slots that wait to be applied at this replica.

Applying may take longer here than at the peers: this replica has more watches to tell, or less processor time. The values of
the slots stay in memory until then. So

- a follower accepts and fetches no more than it applies, once it is full, and its clients move elsewhere: `is_full`, `is_late`;
- a leader proposes no more while it lags: `lags`. Before it may log that a client is silent it must have applied everything, and
  the cell takes no writes in that time. If the leader lags for long, another replica takes over (`Leadership.is_slow`);
- a replica that lags lets others stand for election first, as it could serve only when it has applied everything.

The peers choose without a full follower. If they need it, the cell writes as fast as it applies.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from synod.base import SECOND, Entry, Micros, Slot

SLOT_BYTES: Final = 512
"""Memory of a slot besides its value, so that many small ones count too."""

LAGS_MAX: Final = 5 * SECOND
"""Maximum time for which a leader lags in applying. Then it is not the work of a moment, and another replica may have less."""

REMEMBERED: Final = 600 * SECOND
"""Time for which a leader remembers that it has asked another replica to lead."""


class Backlog:
    """Chosen slots in their order, and their size.

    Args:
        bytes_max: the size from which on this replica takes no more.
        patience: the time after which a slot should be applied.
        began_with: the last slot that the log held as chosen at the start. Slots up to here do not count: they are in memory in
            any case, and a cell that starts needs all its replicas.

    Invariant: `_bytes` is the size of the slots past `began_with`.
    """

    __slots__ = ("_began_with", "_bytes", "_bytes_max", "_lag_threshold", "_slots", "has_slots", "is_late")

    def __init__(self, bytes_max: int, lag_threshold: Micros, began_with: Slot) -> None:
        self._bytes_max = bytes_max
        self._lag_threshold = lag_threshold
        self._began_with = began_with
        self._slots: deque[tuple[Entry, Micros]] = deque()  # with the time at which each was known to be chosen
        self._bytes = 0
        self.has_slots = False
        """Whether any slot waits. Each turn of the replica asks, and mostly none does."""
        self.is_late = False
        """Whether clients should move elsewhere, as of the last `update_lateness`."""

    @property
    def first(self) -> Entry:
        """The slot to apply next."""
        return self._slots[0][0]

    @property
    def is_full(self) -> bool:
        """Whether this replica should take no more slots."""
        return self._bytes > self._bytes_max

    def lags(self, now: Micros) -> bool:
        """Whether a slot waits for longer than it should."""
        return bool(self._slots) and now - self._slots[0][1] > self._lag_threshold

    def update_lateness(self) -> bool:
        """Find out whether this replica applies too late; it does until most of the slots are applied. True if that is news."""
        was_late = self.is_late
        self.is_late = self._bytes > (self._bytes_max // 4 if was_late else self._bytes_max)
        return self.is_late != was_late

    def _size(self, entry: Entry) -> int:
        return len(entry.value) + SLOT_BYTES if entry.slot > self._began_with else 0

    def add(self, chosen: Iterable[Entry], now: Micros) -> None:
        """Add the next slots."""
        for entry in chosen:
            self._slots.append((entry, now))
            self._bytes += self._size(entry)
            self.has_slots = True

    def applied(self) -> None:
        """Remove the first slot."""
        self._bytes -= self._size(self._slots.popleft()[0])
        self.has_slots = bool(self._slots)

    def forget_upto(self, slot: Slot) -> None:
        """Remove the slots up to this one: a snapshot has their state."""
        while self._slots and self._slots[0][0].slot <= slot:
            self.applied()

    def clear(self) -> None:
        """Remove all slots."""
        self._slots.clear()
        self._bytes = 0
        self.has_slots = False


class LagTolerance:
    """How long this replica may lag while it leads. It outlives its ballots.

    If it has to ask again, the others are as slow, whether one of them took over meanwhile or not. Nothing is proposed while a
    replica is asked, so it asks less and less often.
    """

    __slots__ = ("_asked_at", "_lags_max")

    def __init__(self) -> None:
        self._lags_max = LAGS_MAX
        self._asked_at: Micros | None = None

    def lags_max(self, now: Micros) -> Micros:
        """The time after which another replica should lead."""
        is_recent = self._asked_at is not None and now - self._asked_at < REMEMBERED
        return self._lags_max if is_recent else LAGS_MAX

    def asked(self, now: Micros) -> None:
        """Another replica is asked to lead."""
        self._lags_max = 2 * self.lags_max(now)
        self._asked_at = now
