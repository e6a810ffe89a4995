"""Chosen slots that wait to be applied at this replica.

A replica may apply more slowly than its peers, because it has more watches to notify or less CPU time. Unapplied slots
stay in memory, so the backlog has limits:

- A follower with a full backlog accepts and fetches only as much as it applies, and its clients move to other replicas
  (`is_full`, `is_late`).
- A leader proposes nothing while it lags (`lags`). It must apply everything before it can log that a client is silent,
  and the cell accepts no writes during that time. If the leader lags for long, another replica takes over
  (`Leadership.is_slow`).
- A lagging replica lets others run for election first, because it could not serve until it had applied everything.

The peers choose slots without a full follower. If they need it for a quorum, the cell writes only as fast as that
follower applies.

A start must not need more memory than a running replica. So most of its own log stays on disk, and enters the queue one
piece at a time (`is_replaying`). Until the replica has caught up with its peers, the backlog also has a lower limit.

A leader hands over after five seconds of lag. If it has to do so again within ten minutes, the other replicas are equally
slow, so it waits twice as long.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from synod.base import SECOND, Entry, Micros, Slot

from ._recovered import UnloadedEntries

SLOT_BYTES: Final = 512
"""Memory of a slot besides its value, so that many small ones count too."""

STARTING_BYTES_MAX: Final = 16 << 20
"""Size of a full backlog until the replica has caught up after its start. The cache of chosen entries is larger, and holds
the same values. So a backlog of this size takes no memory that a running replica lacks."""

LAGS_MAX: Final = 5 * SECOND
"""Maximum time for which a leader lags in applying. Then it is not the work of a moment, and another replica may have less."""

REMEMBERED: Final = 600 * SECOND
"""Time for which a leader remembers that it has asked another replica to lead."""


class Backlog:
    """The queue of chosen, unapplied slots, and its size.

    Args:
        bytes_max: the size above which this replica accepts no more slots.
        lag_threshold: the time within which a slot should be applied.
        began_with: the last chosen slot in the log at startup. Slots up to it do not count, because few of them are in
            memory and a starting cell needs all its replicas.

    Invariant: `_bytes` is the size of the slots after `began_with`.
    Invariant: the queue has no gap, except for the unloaded slots from `_next_unloaded` on.
    """

    __slots__ = (
        "_began_with",
        "_bytes",
        "_bytes_max",
        "_lag_threshold",
        "_next_unloaded",
        "_running_bytes_max",
        "_slots",
        "_unloaded",
        "has_slots",
        "is_late",
    )

    def __init__(self, bytes_max: int, lag_threshold: Micros, began_with: Slot) -> None:
        self._running_bytes_max = bytes_max
        self._bytes_max = min(bytes_max, STARTING_BYTES_MAX)
        self._lag_threshold = lag_threshold
        self._began_with = began_with
        self._slots: deque[tuple[Entry, Micros]] = deque()  # with the time at which each was known to be chosen
        self._bytes = 0
        self._unloaded: UnloadedEntries | None = None
        self._next_unloaded: Slot = 0
        self.has_slots = False
        """Whether any slot waits. A field, because the replica checks it in every turn."""
        self.is_late = False
        """Whether clients should move elsewhere, as of the last `update_lateness`."""

    @property
    def first(self) -> Entry:
        """The slot to apply next."""
        return self._slots[0][0]

    @property
    def entries(self) -> list[Entry]:
        """All slots that wait in memory."""
        return [entry for entry, _ in self._slots]

    @property
    def is_full(self) -> bool:
        """Whether this replica should take no more slots."""
        return self._bytes > self._bytes_max

    @property
    def is_replaying(self) -> bool:
        """Whether slots are still to be read from this replica's log."""
        return self._unloaded is not None

    @property
    def has_starting_limit(self) -> bool:
        """Whether the lower limit of the start is in force."""
        return self._bytes_max < self._running_bytes_max

    def caught_up(self) -> None:
        """End the lower limit of the start."""
        self._bytes_max = self._running_bytes_max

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

    def replay(self, unloaded: UnloadedEntries, now: Micros) -> None:
        """Begin with slots that are still on disk. Raises what `applied` raises."""
        self._unloaded, self._next_unloaded = unloaded, unloaded.first
        self._load_piece(unloaded, now)

    def _load_piece(self, unloaded: UnloadedEntries, chosen_at: Micros) -> None:
        """Read the next unloaded slots, and put them before the slots that follow them."""
        piece = unloaded.read(self._next_unloaded)
        self._slots.extendleft([(entry, chosen_at) for entry in reversed(piece)])
        self._next_unloaded += len(piece)
        self.has_slots = True
        if self._next_unloaded > unloaded.last:
            self._unloaded = None

    def add(self, chosen: Iterable[Entry], now: Micros) -> None:
        """Add the next slots."""
        for entry in chosen:
            self._slots.append((entry, now))
            self._bytes += self._size(entry)
            self.has_slots = True

    def applied(self) -> None:
        """Remove the first slot.

        Raises:
            StorageError: the next slot cannot be read from the log.
            DataDirError: its file cannot be opened.
        """
        entry, chosen_at = self._slots.popleft()
        self._bytes -= self._size(entry)
        self.has_slots = bool(self._slots)
        if self._unloaded is not None and entry.slot + 1 == self._next_unloaded:
            self._load_piece(self._unloaded, chosen_at)

    def forget_upto(self, slot: Slot) -> None:
        """Remove the slots up to this one: a snapshot has their state."""
        while self._slots and self._slots[0][0].slot <= slot:
            self.applied()

    def clear(self) -> None:
        """Remove all slots."""
        self._slots.clear()
        self._unloaded = None
        self._bytes = 0
        self.has_slots = False


class LagTolerance:
    """How long this replica may lag as the leader before it asks another replica to lead. It outlives ballots.

    If the replica has to ask again, the other replicas are just as slow, whether or not one of them led in between.
    Nothing is proposed during a leadership transfer, so the tolerance doubles each time.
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
