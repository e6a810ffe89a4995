"""A replica that starts with a long log reads it in pieces, and behaves as if it had loaded all of it."""

import tracemalloc
from dataclasses import replace

import pytest
from replica_driven import CELL, FIRST, Driven, batch, hello

from synod.base import SECOND, Ballot, Change, Entry, StorageError
from synod.core.paxos import Fetch, Heartbeat, PaxosOptions, Prepare, Promise, Slots
from synod.core.replica import ReplicaOptions, SnapshotAsk, SnapshotWrite
from synod.core.replica._backlog import STARTING_BYTES_MAX
from synod.core.replica._snapshots import POSTPONED_STATE_BYTES_MIN
from synod.core.tree import encode_group, encode_slice

VALUE_BYTES = 200_000
SLOTS = 200
"""Together, ten times what a start loads."""

OPTIONS = ReplicaOptions(paxos=PaxosOptions(cache_bytes_max=4 << 20))
REMOVAL = Change(CELL.removed(3), CELL.digest(), bytes(16)).encode()


def large(slot, ballot=FIRST) -> Entry:
    """A slot that is more than a replica applies in a turn, and leaves nothing in the state."""
    return Entry(slot, ballot, batch(encode_group(2, 1, slot, [encode_slice(1, 1, 1, bytes(VALUE_BYTES))])))


class Restarted(Driven):
    """A replica that has just started with this log, of which each slot is a write of its own."""

    def __init__(self, *log: Entry, mark: int) -> None:
        self.turns_max = 1
        super().__init__(options=OPTIONS)
        for entry in log:
            self.store.append(promised=entry.ballot, chosen_mark=min(mark, entry.slot - 1), entries=[entry])
        self.store.append(promised=log[-1].ballot, chosen_mark=mark, entries=[])
        self.store.sync()
        self.start()

    def drain(self, turns=None):
        return super().drain(self.turns_max)

    def finish_replay(self):
        self.turns_max = 10_000
        return self.drain()


def long_log(**instead: Entry) -> list[Entry]:
    return [instead.get(f"slot{slot}") or large(slot) for slot in range(1, SLOTS + 1)]


def heartbeat(mark: int) -> Heartbeat:
    return Heartbeat(FIRST, mark, 1, quorum_connected=True, read_only=False)


def test_a_start_never_holds_its_whole_log_in_memory() -> None:
    driven = Restarted(*long_log(), mark=SLOTS)
    applied = []
    tracemalloc.start()
    try:
        driven.start()
        driven.replica.observer = lambda slot, _: applied.append(slot)
        driven.finish_replay()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert applied == list(range(applied[0], SLOTS + 1))
    assert peak < SLOTS * VALUE_BYTES // 4


def test_the_whole_log_counts_toward_the_next_snapshot() -> None:
    driven = Restarted(*long_log(), mark=SLOTS)
    assert driven.replica.snapshots.log_grown > SLOTS * VALUE_BYTES


def test_it_votes_during_the_replay_with_all_that_it_has_accepted() -> None:
    """A Promise must cover every slot: by its chosen mark, or by the accepted value."""
    log = long_log()
    driven = Restarted(*log, mark=SLOTS - 1)
    driven.meet(hello(2), hello(3))
    driven.take(2, heartbeat(0))
    driven.take(3, heartbeat(0))
    sent = driven.take(3, Prepare(Ballot(9, 3), 1)) + driven.drain()
    [promise] = [message for _, message in sent if isinstance(message, Promise)]
    assert driven.replica.tree.slot < SLOTS // 2
    assert (promise.mark, promise.entries) == (SLOTS - 1, (log[-1],))


def test_a_change_of_the_members_that_is_still_on_disk_is_in_force_at_once() -> None:
    """Otherwise the replica would count the votes of former members."""
    driven = Restarted(*long_log(slot100=Entry(100, FIRST, REMOVAL)), mark=SLOTS)
    assert driven.replica.tree.slot < 100
    assert driven.replica.paxos.voters == (1, 2)


def test_a_change_that_lost_its_slot_is_not_in_force() -> None:
    later = Ballot(2, 2)
    log = [*long_log()[:99], Entry(100, FIRST, REMOVAL), *(large(slot, later) for slot in range(100, SLOTS + 1))]
    driven = Restarted(*log, mark=SLOTS)
    assert driven.replica.paxos.voters == (1, 2, 3)


def test_a_change_of_a_newer_version_stops_the_replica() -> None:
    driven = Restarted(*long_log(slot100=Entry(100, FIRST, REMOVAL[:1] + b"\x7f" + REMOVAL[2:])), mark=SLOTS)
    assert "cannot read slot 100 of the log" in driven.replica.stopped


@pytest.mark.parametrize("mark", [100, SLOTS])
def test_only_chosen_slots_without_a_gap_are_applied(mark) -> None:
    log = [entry for entry in long_log() if entry.slot != 150]
    driven = Restarted(*log, mark=mark)
    driven.finish_replay()
    assert driven.replica.tree.slot == min(mark, 149)


def test_a_failed_read_stops_the_replica() -> None:
    driven = Restarted(*long_log(), mark=SLOTS)
    driven._fs.fail = lambda operation, path: StorageError(f"{path}: unreadable") if operation == "read" else None
    driven.finish_replay()
    assert "cannot read its log" in driven.replica.stopped
    assert driven.replica.stopped.endswith(".seg: unreadable")


def test_a_snapshot_of_a_peer_is_fetched_only_after_the_replay() -> None:
    """Installing the snapshot deletes the log."""
    driven = Restarted(*long_log(), mark=SLOTS)
    driven.meet(hello(2), hello(3))

    def is_snapshot_asked_for() -> bool:
        driven.take(2, heartbeat(10 * SLOTS))
        sent = driven.take(2, Slots(SLOTS + 1, 10 * SLOTS, snapshot=True, entries=()))
        return any(isinstance(message, SnapshotAsk) for _, message in sent)

    assert not is_snapshot_asked_for()
    driven.finish_replay()
    assert is_snapshot_asked_for()


def backlog_bytes_max(driven: Restarted, last: int) -> int:
    """Answer each Fetch with several slots, while the replica applies one in a turn. Returns its largest backlog."""
    first, largest, sent = driven.replica.paxos.chosen_mark, 0, []
    while driven.replica.tree.slot < last:
        asked = [message.slot for _, message in sent if isinstance(message, Fetch)]
        if asked:
            chosen = tuple(large(slot) for slot in range(asked[0], min(asked[0] + 10, last + 1)))
            sent = driven.take(2, Slots(asked[0], last, snapshot=False, entries=chosen))
        else:
            sent = driven.take(2, heartbeat(last))
        largest = max(largest, driven.replica.paxos.chosen_mark - max(first, driven.replica.tree.slot))
    return largest * VALUE_BYTES


def test_what_a_start_fetches_from_its_peers_waits_in_a_small_backlog() -> None:
    driven = Restarted(*long_log(), mark=SLOTS)
    driven.meet(hello(2), hello(3))
    assert backlog_bytes_max(driven, 2 * SLOTS) < STARTING_BYTES_MAX + 20 * VALUE_BYTES

    for _ in range(10):
        driven.take(2, heartbeat(2 * SLOTS))
        driven.wait(SECOND // 10)
    assert backlog_bytes_max(driven, 3 * SLOTS) > STARTING_BYTES_MAX + 20 * VALUE_BYTES  # it has caught up once


@pytest.mark.parametrize(("last", "first_snapshot"), [(20, range(20, 21)), (100, range(35, 45))])
def test_a_snapshot_waits_for_the_catch_up_but_not_forever(last, first_snapshot) -> None:
    """The catch-up would overwrite the values that the snapshot still needs. It is due after ten slots."""
    driven = Driven(options=replace(OPTIONS, snapshot_log_bytes=10 * VALUE_BYTES))
    driven.replica.tree.data_bytes += POSTPONED_STATE_BYTES_MIN
    driven.meet(hello(2), hello(3))
    for slot in range(1, last + 1):
        driven.take(2, heartbeat(last))
        driven.take(2, Slots(slot, last, snapshot=False, entries=(large(slot),)))
    assert next(job.slot for job in driven.jobs if isinstance(job, SnapshotWrite)) in first_snapshot


def test_a_full_disk_gets_its_snapshot_during_the_catch_up() -> None:
    """Only a snapshot lets the replica delete log files."""
    driven = Driven(options=replace(OPTIONS, snapshot_log_bytes=10 * VALUE_BYTES))
    driven.replica.tree.data_bytes += POSTPONED_STATE_BYTES_MIN
    driven.meet(hello(2), hello(3))
    for slot in range(1, 16):
        driven.take(2, heartbeat(100))
        driven.take(2, Slots(slot, 100, snapshot=False, entries=(large(slot),)))
    assert not any(isinstance(job, SnapshotWrite) for job in driven.jobs)
    driven.replica.abstain(True, driven.now)
    driven.take(2, heartbeat(100))
    assert any(isinstance(job, SnapshotWrite) for job in driven.jobs)
