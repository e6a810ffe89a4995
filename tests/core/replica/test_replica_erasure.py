"""Timed snapshots at a start. `test_sim_erasure` checks what they erase."""

from replica_driven import Driven, entries

from synod.core.replica import SnapshotWrite

SLOTS = 15_000
"""More than one turn applies."""


class NextDay(Driven):
    wall_ms = 24 * 3_600_000


def test_an_overdue_snapshot_at_a_start_covers_the_whole_log() -> None:
    """If it covered only the first turn of the replay, a replica that restarts often would never get to the end."""
    driven = NextDay(*entries(*range(1, SLOTS + 1)), mark=SLOTS)
    driven.wait(1_000_000)
    assert {job.slot for job in driven.jobs if isinstance(job, SnapshotWrite)} == {SLOTS}
