"""Bounds how long a deleted or overwritten value stays on this replica's disk, however little the cell writes.

The disk holds two snapshots and the log after the older one, so that a start survives a corrupted snapshot. The log is
deleted in whole segments. A value is therefore gone after three *timed snapshots*, one `snapshot_every` apart:

    timed snapshot    what it achieves
    the first         lacks the value, and ends the log segment that has it
    the second        covers all of that segment, which may reach past the first
    the third         makes the second the older snapshot, so the segment and all earlier snapshots are deleted

Timed snapshots continue until the log begins after the last change of the state. So one that failed, or had to keep files
for a peer, is followed by another, and an idle cell takes none.

Each snapshot needs a slot of its own. A quiet cell has none, so the replica asks for a digest, which takes a slot and
changes nothing. A replica that is cut off from the leader gets no slot, and keeps its files until it is back.

The timer survives a restart without a record of its own: the first batch after the latest snapshot has the leader's wall
clock. The disk does not tell when the state last changed, so a start counts as a change.
"""

from collections.abc import Iterable
from typing import Final

from synod.base import MILLISECOND, SECOND, Entry, Micros, Slot
from synod.core.tree import Tree, wall_ms_of

from ._recovered import Recovered, all_entries

ASK_AFTER_MAX: Final = 60 * SECOND
"""Maximum time without a slot after the latest snapshot until the replica asks for one. Most cells write sooner."""


class ErasureSchedule:
    """Decides when a timed snapshot is due.

    Args:
        every: the time between two timed snapshots.
        recovered: the log at startup.
    """

    __slots__ = (
        "_ask_after",
        "_ask_at",
        "_changed_slot",
        "_due_at",
        "_every",
        "_log_start",
        "_replay_upto",
        "_zxid",
        "is_due",
        "was_due_at_start",
    )

    def __init__(self, every: Micros, recovered: Recovered, now: Micros, wall_ms: int) -> None:
        self._every = every
        self._ask_after = min(ASK_AFTER_MAX, every // 4)
        self._ask_at = now + self._ask_after
        self._due_at = now + every - _age_of_first_batch(all_entries(recovered), wall_ms)
        # A snapshot that is overdue at each start would otherwise cover only the first turn of the log's replay.
        self._replay_upto = recovered.chosen_mark
        self._zxid = -1  # of the state at the last tick
        self._changed_slot: Slot = 0  # no later slot has changed the state
        self._log_start: Slot = 0  # after the latest snapshot of this process
        self.is_due = False
        """Whether a timed snapshot should begin."""
        self.was_due_at_start = self._due_at <= now

    @property
    def _is_clean(self) -> bool:
        """Whether the files hold only the present state.

        A peer's snapshot moves the log's start to its own slot and leaves older files, so reaching the slot is not enough.
        """
        return self._log_start > self._changed_slot

    def tick(self, tree: Tree, now: Micros, *, has_space: bool) -> None:
        """Notice changes of the state, and update `is_due`."""
        if self._is_clean:
            self._due_at = now + self._every
        if tree.zxid != self._zxid:
            self._zxid = tree.zxid
            self._changed_slot = tree.slot + 1 if tree.is_applying else tree.slot
        self.is_due = has_space and now >= self._due_at and tree.slot >= self._replay_upto

    def wants_slot(self, now: Micros, *, has_slot: bool) -> bool:
        """Whether to ask the leader for a slot now. `has_slot`: one was applied after the latest snapshot."""
        if has_slot or self._is_clean:
            self._ask_at = now + self._ask_after
        if now < self._ask_at:
            return False
        self._ask_at = now + self._ask_after
        return True

    def begun(self, now: Micros) -> None:
        """A timed snapshot has begun."""
        self.is_due = False
        self._due_at = now + self._every

    def log_trimmed(self, log_start: Slot) -> None:
        """A snapshot is finished, and the log's entries up to `log_start` are deleted."""
        self._log_start = log_start


def _age_of_first_batch(entries: Iterable[Entry], wall_ms: int) -> Micros:
    """Return how long ago the first batch was proposed; 0 if there is none, or if this machine's clock is behind."""
    for entry in entries:
        proposed_ms = wall_ms_of(entry.value)
        if proposed_ms is not None:
            return max(0, wall_ms - proposed_ms) * MILLISECOND
    return 0
