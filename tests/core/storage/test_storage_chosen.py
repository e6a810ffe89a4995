"""A store never reports an accepted value as chosen unless it was chosen, and never forgets a vote.

In these tests the replica accepted a value in slot 8, and then another value was chosen there. After that it installs a
peer's snapshot of slot 9.
"""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from storage_world import (
    ALL,
    BLOCK,
    CELL,
    DIRECTORY,
    SEGMENT_BYTES,
    Group,
    cut_power,
    entry,
    memory,
    open_store,
    path_of,
    reopen,
    snapshot_of,
    take_over,
    write_snapshot,
)

from releases import previous_source
from synod.base import Ballot, Configuration, DataDirError, Entry, Member, NoSpace, Slot, StorageError
from synod.core.storage import Identity, MemoryFileSystem, RealFileSystem, Store, format_directory
from synod.core.storage import verify_directory as verify
from synod.core.storage._boot import read_boot, write_boot

TAKEN: Slot = 9
LOSER = entry(8, 2)
VOTES = (*(entry(slot) for slot in range(1, 7)), LOSER, *(entry(slot, 3) for slot in range(9, 13)))
"""There is no vote in slot 7."""


def peers_snapshot(slot: Slot = TAKEN) -> bytes:
    """Make the file of a peer's snapshot."""
    source = open_store(memory())
    write_snapshot(source, slot)
    return source.snapshot_read(slot, 0, 1 << 20)[0]


def voted(fs: MemoryFileSystem, *, own: Slot) -> Store:
    """Make a store with these votes, chosen up to slot 3, and with a snapshot of slot `own` unless that is 0."""
    store = open_store(fs)
    for vote in VOTES:
        Group(vote.ballot, min(3, vote.slot), (vote,), b"seen").append_to(store)
        store.sync()
    if own:
        write_snapshot(store, own)
    return store


def told(store: Store) -> list[Entry]:
    """Collect all entries that this replica reports as chosen or applies."""
    held = store.recovered
    found = [one for slot in range(1, 20) for one in store.read(slot, 1 << 20)]
    for slot in range(store.log_start + 1, 20):
        found += store.read(slot, 1 << 20, held.chosen_mark)
    applied = held.snapshot_slot
    for one in held.entries:
        if one.slot == applied + 1 <= held.chosen_mark:
            found.append(one)
            applied += 1
    return found


def check(fs: MemoryFileSystem, *, damaged: bool = False) -> Store:
    """Open the store; check that no vote is lost without notice, and that no other value passes for a chosen one."""
    store = open_store(fs)
    held = store.recovered
    assert LOSER not in told(store)
    known = max(held.snapshot_slot, held.lost_upto)
    assert not [vote for vote in VOTES if vote.slot > known and vote not in held.entries], "a vote is forgotten"
    assert damaged or not held.lost_upto, "nothing is damaged, and the replica is silent all the same"
    assert held.promised >= VOTES[-1].ballot
    return store


@pytest.mark.parametrize("own", [0, 3])
def test_power_fails_at_every_operation_of_an_install(own: Slot) -> None:
    """A new floor and the snapshot that it belongs to take effect together, at whichever operation power fails."""
    file, fs = peers_snapshot(), memory()
    store = voted(fs, own=own)
    points: list[MemoryFileSystem] = []
    fs.after = lambda: points.append(fs.copy())
    take_over(store, TAKEN, file, Ballot(4, 1), piece=400)
    Group(Ballot(4, 1), 12, (entry(13, 4),)).append_to(store)
    store.sync()
    seen = set()
    for point in points:
        sectors = point.unsynced_sectors()
        for names in range(point.unsynced_names() + 1):
            for kept in {(False,) * sectors, (True,) * (sectors // 2), (True,) * sectors}:
                left = point.copy()
                cut_power(left, kept, names)
                rotten = left.copy()
                seen.add(check(left).recovered.snapshot_slot)
                if f"snapshot-{TAKEN:016x}.snap" in rotten.list_dir(DIRECTORY):
                    rotten.rot(path_of(rotten, "snapshot-"), 60)
                    assert check(rotten, damaged=True).recovered.lost_upto >= TAKEN
    assert seen == {own, TAKEN}
    assert len(points) > 15


def test_nothing_below_an_installed_snapshot_is_reported_as_chosen() -> None:
    """A floor also holds without a restart, and for votes that are appended below it later."""
    store = voted(memory(), own=3)
    take_over(store, TAKEN, peers_snapshot(), Ballot(4, 1))
    assert (store.log_start, store.snapshot_slot) == (TAKEN, TAKEN)
    Group(Ballot(4, 1), 12, (LOSER, entry(TAKEN, 3))).append_to(store)
    assert LOSER not in told(store)
    assert store.log_start == TAKEN
    assert [one.slot for one in store.read(TAKEN + 1, 1 << 20)] == [10, 11, 12]


def test_reading_ends_at_the_last_chosen_slot() -> None:
    """Reading stops at the slot that the caller knows to be chosen, else at the chosen mark of the log."""
    store = voted(memory(), own=0)
    assert [one.slot for one in store.read(1, 1 << 20)] == [1, 2, 3]
    assert [one.slot for one in store.read(1, 1 << 20, 5)] == [1, 2, 3, 4, 5]
    assert [one.slot for one in store.read(1, 1 << 20, 2)] == [1, 2]
    assert store.read(4, 1 << 20) == store.read(6, 1 << 20, 5) == []


def test_installing_an_older_snapshot_changes_only_the_promise() -> None:
    """If the log was faster than the transfer, the state does not go back, and the log stays valid."""
    fs = memory()
    store = open_store(fs)
    Group(Ballot(1, 1), 12, tuple(entry(slot) for slot in range(1, 13))).append_to(store)
    store.sync()
    write_snapshot(store, 12)
    take_over(store, TAKEN, peers_snapshot(), Ballot(4, 1))
    assert (store.snapshot_slot, store.log_start) == (12, 0)
    again = reopen(store, fs)
    assert (again.recovered.promised, again.snapshot_slot, again.log_start) == (Ballot(4, 1), 12, 0)


@pytest.mark.parametrize("rots", [True, False])
def test_a_replica_without_the_installed_state_knows_the_lost_slots(rots: bool) -> None:
    """If the installed snapshot is lost, a start and `synod verify` both report the lost slots."""
    fs = memory()
    store = voted(fs, own=3)
    take_over(store, TAKEN, peers_snapshot(), Ballot(4, 1))
    store.close()
    if rots:
        fs.rot(path_of(fs, "snapshot-"), 60)
        store = check(fs, damaged=True)
    else:
        store = check(fs)
        store.snapshot_unusable("no state")
    assert (store.snapshot_slot, store.recovered.lost_upto) == (3, TAKEN)
    assert LOSER not in told(store)
    store.close()
    damage = verify(fs, DIRECTORY, list).damage
    assert ("does not reach back to the snapshot of slot 3" in " ".join(damage)) == rots


def test_a_log_whose_floor_was_deleted_is_refused() -> None:
    """Without `boot.json` the votes below a peer's snapshot would pass for chosen values."""
    fs = memory()
    store = voted(fs, own=3)
    take_over(store, TAKEN, peers_snapshot(), Ballot(4, 1))
    store.close()
    fs.unlink(f"{DIRECTORY}/boot.json")
    for _ in range(2):
        with pytest.raises(DataDirError, match=r"boot\.json is missing"):
            check(fs)
    assert "boot.json is missing" in verify(fs, DIRECTORY, list).damage[0]


def test_slots_learned_again_below_the_floor_can_be_read() -> None:
    """After its snapshot was damaged, a replica can send peers the chosen values that it has learned again."""
    fs = memory()
    store = voted(fs, own=3)
    take_over(store, TAKEN, peers_snapshot(), Ballot(4, 1))
    store.close()
    fs.rot(path_of(fs, "snapshot-"), 60)
    store = check(fs, damaged=True)
    assert (store.snapshot_slot, store.log_start) == (3, 3)
    learned = tuple(entry(slot, 4) for slot in range(4, 10))
    Group(Ballot(4, 1), 9, learned).append_to(store)
    store.sync()
    assert tuple(store.read(4, 1 << 20, 9)) == learned
    assert store.read(4, 1 << 20) == []
    write_snapshot(store, 9)
    assert reopen(store, fs).recovered.lost_upto == 0


# -- errors of an install ------------------------------------------------------------------------------------------


class Full(MemoryFileSystem):
    """A file system that has no room at one operation, changes of names included."""

    def __init__(self) -> None:
        super().__init__()
        self.left = -1

    def inject(self, operation: str, path: str) -> None:
        if operation != "read":
            self.left -= 1
            if self.left == 0:
                raise NoSpace(f"{path}: injected")

    def rename(self, old: str, new: str) -> None:
        self.inject("rename", old)
        super().rename(old, new)

    def unlink(self, path: str, *, at_once: bool = False) -> None:
        self.inject("unlink", path)
        super().unlink(path, at_once=at_once)


def test_an_install_without_room_is_undone_or_ends_the_store() -> None:
    """If an operation fails for want of room, the store either agrees with the disk or is dead."""
    file = peers_snapshot()
    outcomes = []
    for operation in range(1, 100):
        fs = Full()
        format_directory(fs, DIRECTORY, open_store(memory()).identity)
        store = voted(fs, own=3)
        store.transfer_write(TAKEN, 0, file)
        fs.left = operation
        try:
            store.transfer_install(TAKEN, promised=Ballot(4, 1))
        except NoSpace:
            outcomes.append("undone")
            store.transfer_abort()
            assert not [name for name in fs.list_dir(DIRECTORY) if "transfer" in name or f"{TAKEN:016x}.snap" in name]
            Group(Ballot(4, 1), 3, (entry(13, 4),)).append_to(store)
            store.sync()
            assert store.snapshot_slot == 3
            assert check(fs_after_stop(fs)).recovered.entries == (*VOTES[3:], entry(13, 4))
        except StorageError:
            outcomes.append("dead")
            with pytest.raises(StorageError, match="the disk failed earlier"):
                store.append(promised=Ballot(4, 1), chosen_mark=0, entries=())
            for names in (0, fs.unsynced_names()):
                left = fs_after_stop(fs)
                cut_power(left, names=names)
                check(left)
        else:
            if fs.left > 0:
                break
            outcomes.append("done")  # the store can do without this operation
        assert store.snapshot_slot in (3, TAKEN)
    assert {"undone", "dead"} <= set(outcomes)
    assert len(outcomes) > 10


def fs_after_stop(fs: MemoryFileSystem) -> MemoryFileSystem:
    """The same disk with free space, as the next process finds it."""
    return MemoryFileSystem.copy(fs)


# -- a failed sync -------------------------------------------------------------------------------------------------


def test_unsynced_groups_are_written_again_at_a_start() -> None:
    """Unsynced groups that a start reads are written again: after a failed sync the kernel marks their pages as clean.

    A second sync alone would succeed and write nothing.
    Ref: Rebello et al. 2020.
    """
    fs = memory()
    store = open_store(fs, segment_bytes=1 << 16)
    for slot in range(1, 9):
        Group(Ballot(1, 1), 0, (entry(slot, size=2000),)).append_to(store)
        if slot < 8:
            store.sync()
    fs.fail = lambda operation, _: StorageError("injected") if operation == "sync" else None
    with pytest.raises(StorageError, match="injected"):
        store.sync()
    fs.fail = None
    segment = fs._names[path_of(fs, "log-")]
    segment.unsynced.clear()
    fs.life += 1
    fs._locked.clear()

    written: list[int] = []
    fs.after = lambda: written.append(sum(len(data) for _, data in segment.unsynced))
    held = open_store(fs).recovered
    fs.after = None
    assert [one.slot for one in held.entries] == list(range(1, 9))
    assert max(written) == BLOCK, "only what nothing proves to be durable"
    cut_power(fs)
    assert open_store(fs).recovered.entries == held.entries


# -- snapshots that peers fetch ----------------------------------------------------------------------------------------


def test_a_snapshot_that_a_peer_fetches_stays_with_the_log_behind_it() -> None:
    """Without the log after that snapshot, a replica that is far behind would never catch up while clients write."""
    fs = memory()
    store = open_store(fs)
    for slot in range(1, 31):
        Group(Ballot(1, 1), slot, (entry(slot),)).append_to(store)
        store.sync()
        if slot % 5 == 0:
            store.snapshot_begin(slot)
            store.snapshot_write(snapshot_of(slot)[0])
            store.snapshot_commit(keep=(10, 11) if slot > 10 else ())
    names = [name for name in fs.list_dir(DIRECTORY) if name.startswith("snapshot-")]
    assert [int(name[9:25], 16) for name in names] == [10, 25, 30]
    assert store.snapshot_read(10, 0, 1 << 20)[1] > 0
    assert [one.slot for one in store.read(11, 1 << 20)] == list(range(11, 31))
    write_snapshot(store, 31)
    assert store.snapshot_read(10, 0, 1 << 20) == (b"", 0)
    assert store.read(11, 1 << 20) == []


def lending(slots: int = 30) -> tuple[MemoryFileSystem, Store]:
    """A store with snapshots of every tenth slot that has kept all of them, with the log behind, for a peer."""
    fs = memory()
    store = open_store(fs)
    for slot in range(1, slots + 1):
        Group(Ballot(1, 1), slot, (entry(slot),)).append_to(store)
        store.sync()
        if slot % 10 == 0:
            store.snapshot_begin(slot)
            store.snapshot_write(snapshot_of(slot)[0])
            store.snapshot_commit(keep=(10,))
    assert kept(fs) == [10, slots - 10, slots]
    return fs, store


def kept(fs: MemoryFileSystem) -> list[int]:
    """The slots of the snapshots on a disk."""
    return [int(name[9:25], 16) for name in fs.list_dir(DIRECTORY) if name.endswith(".snap")]


def test_a_peer_that_reads_the_log_needs_no_snapshot() -> None:
    """A peer that has loaded a snapshot reads the log behind it: only that stays."""
    fs, store = lending(40)
    store.snapshot_begin(40)
    store.snapshot_write(snapshot_of(40)[0])
    store.snapshot_commit(keep=(15,))
    assert kept(fs) == [30, 40]
    assert [one.slot for one in store.read(16, 1 << 20)] == list(range(16, 41))
    assert store.read(10, 1 << 20) == []


def test_what_a_peer_needs_stays_only_while_there_is_room() -> None:
    """A peer that catches up slowly must not fill the disk: as much as the replica itself takes must be free."""
    fs, store = lending()
    for spare, snapshots in ((1 << 20, [10, 20, 30]), (4 * SEGMENT_BYTES, [20, 30])):
        fs.bytes_max = fs.used_bytes() + spare
        store.snapshot_begin(30)
        store.snapshot_write(snapshot_of(30)[0])
        store.snapshot_commit(keep=(10,))
        assert kept(fs) == snapshots


@pytest.mark.parametrize("restarted", [False, True])
def test_a_write_without_room_takes_that_of_a_peer(restarted: bool) -> None:
    """A disk that a peer's needs have filled has room again, also when the peer is gone and the replica was restarted."""
    fs, store = lending()
    if restarted:
        store = reopen(store, fs)
    fs.bytes_max = fs.used_bytes()
    for slot in range(31, 37):
        Group(Ballot(1, 1), slot, (entry(slot),)).append_to(store)
        store.sync()
    assert kept(fs) == [20, 30]
    assert [one.slot for one in store.read(21, 1 << 20)] == list(range(21, 37))
    assert reopen(store, fs).recovered.chosen_mark == 36


def test_a_start_takes_the_room_of_the_segment_that_was_prepared() -> None:
    """A disk that the replica itself has filled to the last byte does not keep it from starting."""
    fs, store = lending()
    store.prepare()
    store.close()
    fs.bytes_max = fs.used_bytes()
    again = open_store(fs)
    Group(Ballot(1, 1), 31, (entry(31),)).append_to(again)
    again.sync()


def test_without_a_snapshot_nothing_is_deleted_for_room() -> None:
    """The log is the whole state then, segments without a value included."""
    fs = memory()
    for round_ in (1, 2, 3):
        store = open_store(fs)
        Group(Ballot(round_, 1), 0).append_to(store)
        store.sync()
        assert not store.reclaim()
        store.close()
    assert open_store(fs).recovered.promised == Ballot(3, 1)


def test_a_snapshot_without_room_takes_that_of_a_peer() -> None:
    """If the snapshot were dropped, the log would grow until the disk is full."""
    fs, store = lending()
    fs.bytes_max = fs.used_bytes() + 10
    write_snapshot(store, 30)
    assert kept(fs) == [20, 30]


# -- directories written by an older version ---------------------------------------------------------------------------


def as_an_older_version_leaves_it(fs: MemoryFileSystem) -> None:
    """Write `boot.json` as an older version does: with the number of starts only."""
    write_boot(fs, DIRECTORY, replace(read_boot(fs, DIRECTORY), floor=None, installing=0))


def test_without_a_floor_the_newest_snapshot_counts_as_a_peers() -> None:
    """Without a floor in the file, the newest snapshot is treated as a peer's. The next start finds a floor again."""
    fs = memory()
    voted(fs, own=3).close()
    as_an_older_version_leaves_it(fs)
    store = check(fs)
    assert store.log_start == 3
    Group(Ballot(4, 1), 6).append_to(store)
    store.sync()
    write_snapshot(store, 6)
    store.close()
    assert open_store(fs).log_start == 3


def test_a_replica_that_was_always_alone_keeps_its_whole_history() -> None:
    """Without peers, no snapshot can come from one: the older snapshot and the log are the state."""
    fs = MemoryFileSystem()
    format_directory(fs, DIRECTORY, Identity(1, 1, Configuration(CELL, (Member(1, "127.0.0.1:7100"),))))
    store = Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=1)
    for slot in range(1, 7):
        Group(Ballot(1, 1), slot, (entry(slot),)).append_to(store)
        store.sync()
        if slot in (2, 5):
            write_snapshot(store, slot)
    store.close()
    as_an_older_version_leaves_it(fs)
    fs.rot(path_of(fs, "snapshot-"), 60)
    held = Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=1).recovered
    assert (held.snapshot_slot, held.lost_upto) == (2, 0)
    assert [one.slot for one in held.entries] == [3, 4, 5, 6]


OLDER = """
import sys
from synod.base import Ballot, Configuration, Entry, Member
from synod.core.storage import Identity, RealFileSystem, Store, format_directory

directory, work = sys.argv[1:]
fs, cell = RealFileSystem(), "0123456789abcdef" * 2

def opened(directory, id_):
    return Store.open(fs, directory, cell_id=cell, replica_id=id_)

if work == "install":
    members = Configuration(cell, tuple(Member(k, f"127.0.0.{k}:7100") for k in (1, 2, 3)))
    for id_ in (1, 2):
        format_directory(fs, f"{directory}/{id_}", Identity(id_, 1, members))
    peer, store = opened(f"{directory}/1", 1), opened(f"{directory}/2", 2)
    peer.snapshot_begin(9)
    peer.snapshot_write(b"state")
    peer.snapshot_commit()
    entries = [Entry(slot, Ballot(1, 1), b"LOSER" if slot == 8 else b"v") for slot in range(1, 11)]
    store.append(promised=Ballot(1, 1), chosen_mark=3, entries=entries)
    store.sync()
    store.transfer_write(9, 0, peer.snapshot_read(9, 0, 1 << 20)[0])
    store.transfer_install(9, promised=Ballot(2, 2))
else:
    store = opened(f"{directory}/2", 2)
    print(store.boot, store.recovered.snapshot_slot, len(store.recovered.entries))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="the release is tested where replicas run")
@pytest.mark.requires("previous-release")
def test_a_directory_of_the_last_release_opens_whole_and_again_after_a_roll_back(tmp_path: Path) -> None:
    """Each version reads the other's directory, and neither reports a value as chosen that was not."""

    def older(work: str) -> str:
        return subprocess.run(
            [sys.executable, "-c", OLDER, str(tmp_path), work],
            env={**os.environ, "PYTHONPATH": str(previous_source())},
            check=True,
            capture_output=True,
            text=True,
        ).stdout

    older("install")
    fs, directory = RealFileSystem(), str(tmp_path / "2")
    for boot in (2, 4):
        store = open_store(fs, directory)
        assert (store.boot, store.snapshot_slot, store.log_start) == (boot, 9, 9)
        assert [one.slot for one in store.recovered.entries] == [10]
        assert [one.value for slot in range(1, 10) for one in store.read(slot, 1 << 20, ALL)] == []
        store.close()
        assert not verify(RealFileSystem(read_only=True), directory, list).damage
        assert older("start") == f"{boot + 1} 9 1\n"
