"""A snapshot that is due at a start covers the whole log and has no pauses, so that a short process can finish it."""

from replica_driven import Driven, entries

from synod.base import SECOND
from synod.core.replica import ReplicaOptions, SnapshotWrite

SLOTS = 15_000
"""More than one turn applies."""

OPTIONS = ReplicaOptions(snapshot_log_bytes=1 << 20, snapshot_pace=3_600 * SECOND, snapshot_step_bytes=1)


def test_a_long_log_is_snapshotted_whole_without_pauses_and_without_a_majority() -> None:
    driven = Driven(*entries(*range(1, SLOTS + 1)), mark=SLOTS, options=OPTIONS)
    driven.wait(SECOND)
    steps = [job for job in driven.jobs if isinstance(job, SnapshotWrite)]
    assert {step.slot for step in steps} == {SLOTS}
    assert len(steps) > 1
    assert steps[-1].last
    assert driven.replica.snapshots.is_overdue(driven.replica.tree)
    driven.replica.snapshot_saved(SLOTS, 0, driven.now)
    assert not driven.replica.snapshots.is_overdue(driven.replica.tree)


def test_a_snapshot_that_needs_a_new_slot_is_not_overdue() -> None:
    """A host would wait for it, although there may be no majority."""
    driven = Driven(*entries(*range(1, SLOTS + 1)), mark=0, options=OPTIONS)
    assert not driven.replica.snapshots.is_overdue(driven.replica.tree)
