"""An upper bound on the staleness of this replica's state, called its *age*.

The replica requests a read index, as it does for reads (`paxos/_read_index`). Once that slot is applied, the state
contains every write that was acknowledged before the request. The age is then at most the time since the request, and
no other machine's clock is involved.

Time during which the machine was suspended counts too. The monotonic clock stops then, but the wall clock reveals the
gap by jumping forward. After a restart, the age depends on the wall clock alone, using a record on the disk.

The age is known once a read index has been received and applied. Before that, it is unknown if the disk has no record,
or until the wall clock is corrected if it was behind the record at startup.

A clock that is set back while the replica runs causes a new record. One that is set back between two runs, to a moment
after the last record, makes the state look too young. A device without a battery-backed clock may do that, so it should
set its time before the replica starts.

`fake-hwclock` and `systemd-timesyncd` restore the last known time at boot, which misses the time that the device was
off. Until the link returns, the age is too low by that amount. While the age is unknown, reads with `max_age` fail,
other reads work, and `limits.stale_max_s` counts from the replica's start.

Only observers record their age on disk. That adds 4 KiB per minute to the log until the next snapshot, which requires
at least one new write in the cell. A voter that restarts and cannot reach a leader serves its last data to read-only
clients, however old that data is.
"""

from typing import Final

from synod.base import MILLISECOND, SECOND, Micros, Slot

ASK_EVERY: Final = SECOND
"""Time between two questions of a replica that watches its age."""

UNWATCHED_MAX: Final = 60 * SECOND
"""Maximum age at which any other replica asks. When it is cut off, it can no longer find out that its state is young."""

RECORD_EVERY: Final = 60 * SECOND
"""Time between two records on the disk: a write each, also in an idle cell."""

JUMP_MS: Final = 500
"""Minimum jump of the wall clock between two ticks that counts as a suspended machine. NTP corrects less at a time, or
steps the clock, which then makes the state look older."""


NOT_SET_MS: Final = 1_577_836_800_000
"""A wall clock before 2020 was not set yet. When it is, its jump is no sleep."""


class StateAge:
    """Tracks the maximum staleness of one replica's state.

    Args:
        recorded: from the disk, a wall-clock time in milliseconds and a slot whose state contains all writes before
            that time. None if there is no record.
    """

    __slots__ = (
        "_asked_at",
        "_confirmed_at",
        "_offset_ms",
        "_recalled_at",
        "_recorded",
        "_recorded_at",
        "_slept",
        "_started_at",
    )

    def __init__(self, recorded: tuple[int, Slot] | None, now: Micros, wall_ms: int) -> None:
        self._started_at = now
        self._recorded = recorded
        self._recalled_at: Micros | None = None
        self._offset_ms = wall_ms - now // MILLISECOND
        self._slept: Micros = 0
        self._asked_at: Micros | None = None
        self._recorded_at: Micros | None = None
        self._confirmed_at: Micros | None = None
        self._recall(now, wall_ms)

    def pass_time(self, now: Micros, wall_ms: int) -> None:
        """Note a suspended machine, or a clock that was set back."""
        offset_ms = wall_ms - now // MILLISECOND
        if offset_ms - self._offset_ms >= JUMP_MS and self._offset_ms + now // MILLISECOND >= NOT_SET_MS:
            self._slept += (offset_ms - self._offset_ms) * MILLISECOND
        elif self._offset_ms - offset_ms >= JUMP_MS:
            self._recorded_at = None  # by this clock, the record on the disk would look too young after a restart
        self._offset_ms = offset_ms
        if self._recalled_at is None:
            self._recall(now, wall_ms)

    def _recall(self, now: Micros, wall_ms: int) -> None:
        """Date the record of an earlier process, unless the wall clock is wrong, or was then.

        The record is older than this process. A clock that says otherwise is behind, although it may have passed the record.
        """
        if self._recorded is None or self._recorded[0] < NOT_SET_MS:
            return
        passed = (wall_ms - self._recorded[0]) * MILLISECOND
        if passed >= now - self._started_at:
            self._recalled_at = now + self._slept - passed

    # -- asking ------------------------------------------------------------------------------------------

    def is_due(self, now: Micros) -> bool:
        """Whether it is time to ask again."""
        return self._asked_at is None or now + self._slept - self._asked_at >= ASK_EVERY

    def ask(self, now: Micros) -> Micros:
        """A question leaves. Returns its moment, for `confirm`."""
        self._asked_at = now + self._slept
        return self._asked_at

    def confirm(self, asked_at: Micros) -> None:
        """The answer to a question of that moment is applied."""
        if self._confirmed_at is None or asked_at > self._confirmed_at:
            self._confirmed_at = asked_at

    # -- what is known -----------------------------------------------------------------------------------

    def at(self, now: Micros, applied: Slot) -> Micros | None:
        """The maximum age of the state at this slot; None if it is unknown."""
        if self._confirmed_at is None and self.was_current(applied):
            self._confirmed_at = self._recalled_at
        return None if self._confirmed_at is None else now + self._slept - self._confirmed_at

    def at_least(self, now: Micros, applied: Slot) -> Micros:
        """The age; if it is unknown, the time since the start, which is less."""
        age = self.at(now, applied)
        return now + self._slept - self._started_at if age is None else age

    def was_current(self, applied: Slot) -> bool:
        """Whether the state was up to date at some time, in this process or an earlier one."""
        if self._confirmed_at is not None:
            return True
        return self._recorded is not None and applied >= self._recorded[1]

    def record(self, now: Micros, applied: Slot) -> tuple[int, Slot] | None:
        """What to write down now; None if nothing new is known, or the last record is young."""
        confirmed_at = self._confirmed_at
        if confirmed_at is None or (self._recorded_at is not None and confirmed_at - self._recorded_at < RECORD_EVERY):
            return None
        self._recorded_at = confirmed_at
        age_ms = (now + self._slept - confirmed_at) // MILLISECOND + 1
        return max(0, self._offset_ms + now // MILLISECOND - age_ms), applied  # a clock that is not set begins at 0
