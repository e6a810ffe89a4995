"""The disk thread with a full disk, and with snapshots beside the log."""

from collections.abc import Callable, Iterator
from itertools import pairwise

import pytest

from _waiting import wait_for
from synod.base import Ballot, Configuration, Entry, Member, NoSpace
from synod.core.replica import DiskWrite, SnapshotInstall, SnapshotRead, SnapshotWrite, TransferRead, TransferWrite
from synod.core.storage import Identity, MemoryFileSystem, Store, StoreOptions, format_directory
from synod.server._disk import Disk

CELL = "0123456789abcdef" * 2


class Events:
    def __init__(self) -> None:
        self.persisted_ids: list[int] = []
        self.steps = 0
        self.syncs = 0
        self.saved: list[int] = []
        self.rooms: list[bool] = []
        self.failures: list[str] = []
        self.refused: list[tuple[int, int, bool]] = []
        self.chunks: Iterator[bytes] = iter(())

    def persisted(self, write_id: int, seconds: float, writes: int) -> None:
        self.persisted_ids.append(write_id)

    def disk_worked(self) -> None:
        self.syncs += 1

    def transfer_read(self, slot: int, chunks: Iterator[bytes]) -> None:
        self.chunks = chunks

    def snapshot_installed(self, slot: int) -> None:
        pass

    def snapshot_written(self) -> None:
        self.steps += 1

    def snapshot_saved(self, slot: int, log_start: int) -> None:
        self.saved.append(slot)

    def room(self, has_room: bool, reason: str) -> None:
        self.rooms.append(has_room)

    def transfer_written(self, slot: int, upto: int) -> None:
        pass

    def snapshot_refused(self, slot: int, upto: int, no_room: bool, reason: str) -> None:
        self.refused.append((slot, upto, no_room))

    def failed(self, reason: str) -> None:
        self.failures.append(reason)


class SlowToFree(MemoryFileSystem):
    """A file system where deleted files keep their room, unless `at_once` is given."""

    kept = 0

    def unlink(self, path: str, *, at_once: bool = False) -> None:
        self.kept += 0 if at_once else self.size(path)
        super().unlink(path, at_once=at_once)

    def used_bytes(self) -> int:
        return super().used_bytes() + self.kept


def opened(fs: MemoryFileSystem) -> Store:
    """A store whose next segment is prepared."""
    format_directory(fs, "/data", Identity(1, 1, Configuration(CELL, (Member(1, "127.0.0.1:7100"),))))
    store = Store.open(fs, "/data", cell_id=CELL, replica_id=1, options=StoreOptions(segment_bytes=1 << 16))
    store.append(promised=Ballot(1, 1), chosen_mark=0, entries=[])
    store.sync()
    store.prepare()
    return store


def peers_snapshot(slot: int, size: int) -> bytes:
    """The bytes of a snapshot file."""
    store = opened(MemoryFileSystem())
    store.snapshot_begin(slot)
    for at in range(0, size, 1000):
        store.snapshot_write(bytes(min(1000, size - at)))
    store.snapshot_commit()
    return store.snapshot_read(slot, 0, 2 * size)[0]


def test_a_full_disk_in_the_middle_of_a_snapshot_costs_the_snapshot_only() -> None:
    """If a snapshot finds no room, only this snapshot is dropped; the log and the next snapshot work."""
    fs = MemoryFileSystem()
    store = opened(fs)
    fs.bytes_max = fs.used_bytes() + 2000
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    for k in range(5):
        thread.submit(SnapshotWrite(3, bytes(900), first=k == 0, last=k == 4))
    thread.submit(DiskWrite(7, Ballot(2, 1), 3, (Entry(4, Ballot(2, 1), b"after"),), b""))
    thread.submit(SnapshotWrite(4, b"small", first=True, last=True))
    thread.start()
    thread.stop()
    assert events.failures == []
    assert events.persisted_ids == [7]
    assert events.steps == 4, "each chunk must be reported, or the replica does not send the next one"
    assert False in events.rooms
    assert events.saved == [0, 4]
    assert store.snapshot_slot == 4


def test_the_log_is_written_between_the_steps_of_a_snapshots_commit() -> None:
    """Log writes are not delayed by a snapshot's commit, each step of which waits for the file system's journal."""
    store = opened(MemoryFileSystem())
    order: list[str] = []
    events = Events()

    def call(report: Callable[..., None], *arguments: object) -> None:
        report(*arguments)
        if report.__name__ in ("_returned", "_worked"):
            return
        order.append(report.__name__.strip("_"))
        if len(order) < 3:  # submitted during the commit
            thread.submit(DiskWrite(7 + len(order), Ballot(2, 1), 3, (), b""))

    thread = Disk(store, events, call)
    thread.submit(SnapshotWrite(3, bytes(900), first=True, last=True))
    thread.submit(DiskWrite(7, Ballot(2, 1), 3, (Entry(4, Ballot(2, 1), b"after"),), b""))
    thread.start()
    wait_for(lambda: "snapshot_saved" in order, "the end of the commit")
    thread.stop()
    assert order == ["persisted", "persisted", "persisted", "snapshot_saved"]
    assert events.persisted_ids == [7, 8, 9]
    assert events.saved == [3]


def test_writes_do_not_wait_for_the_deletion_of_a_long_log_when_a_peer_asks_for_a_snapshot() -> None:
    """A slow replica delays only its own clients. Its loan ends while it still asks, and each segment takes 10 ms to delete."""
    store = opened(MemoryFileSystem())
    for slot in range(1, 21):
        store.append(promised=Ballot(1, 1), chosen_mark=slot, entries=[Entry(slot, Ballot(1, 1), b"x" * 40_000)])
        store.snapshot_begin(slot)
        store.snapshot_commit(keep=(1,))
    sizes = [store.log_bytes]
    answers: list[int] = []

    class Asking(Events):
        def persisted(self, write_id: int, seconds: float, writes: int) -> None:
            sizes.append(store.log_bytes)
            if not self.saved:
                thread.submit(SnapshotRead(write_id, 1, 0, 4096))
                thread.submit(DiskWrite(write_id + 1, Ballot(1, 1), 20, (), b""))

        def snapshot_read(self, request: SnapshotRead, data: bytes, total: int) -> None:
            answers.append(total)

    events = Asking()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(SnapshotWrite(21, b"state", first=True, last=True))
    thread.submit(DiskWrite(1, Ballot(1, 1), 20, (), b""))
    thread.start()
    wait_for(lambda: events.saved, "the end of the commit")
    thread.stop()
    assert events.failures == []
    assert answers[-1] == 0, "the peer learns that its snapshot is deleted"
    assert sizes[-1] < sizes[0] // 4
    assert max(before - after for before, after in pairwise(sizes)) == 1 << 16, "one segment between two writes"


def test_a_write_without_room_first_finishes_a_commit_that_frees_room() -> None:
    """A log write without room first finishes the snapshot's commit, which deletes older snapshots and segments."""
    fs = MemoryFileSystem()
    store = opened(fs)
    for slot, size in ((1, 200_000), (2, 100)):
        store.snapshot_begin(slot)
        store.snapshot_write(bytes(size))
        store.snapshot_commit()
    fs.bytes_max = fs.used_bytes() + 4096
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(SnapshotWrite(3, bytes(900), first=True, last=True))
    # The second write starts the prepared segment, and the third needs a new one.
    for slot in (4, 5, 6):
        thread.submit(DiskWrite(slot, Ballot(2, 1), 3, (Entry(slot, Ballot(2, 1), b"x" * 40_000),), b""))
    thread.start()
    thread.stop()
    assert events.failures == []
    assert events.persisted_ids == [6]
    assert events.saved == [3]
    assert events.rooms == []


def test_a_write_without_room_takes_that_of_an_unfinished_snapshot() -> None:
    """A log write without room drops an unfinished snapshot. The snapshot's own next chunk would come too late."""
    fs = MemoryFileSystem()
    store = opened(fs)
    fs.bytes_max = fs.used_bytes() + 140_000
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(SnapshotWrite(3, bytes(130_000), first=True, last=False))
    # The second write starts the prepared segment, and the third needs a new one.
    for slot in (4, 5, 6):
        thread.submit(DiskWrite(slot, Ballot(2, 1), 3, (Entry(slot, Ballot(2, 1), b"x" * 40_000),), b""))
    thread.submit(SnapshotWrite(3, b"", first=False, last=True))
    thread.start()
    thread.stop()
    assert events.failures == []
    assert events.persisted_ids == [6]
    assert events.saved == [0]
    assert events.rooms == []


def test_the_next_segment_takes_the_room_of_what_only_peers_need() -> None:
    """The replica does not abstain because of a peer that fetches a snapshot, and frees the room before it is needed."""
    fs = MemoryFileSystem()
    store = opened(fs)
    for slot in (1, 2, 3):
        store.snapshot_begin(slot)
        store.snapshot_write(bytes(100_000))
        store.snapshot_commit(keep=(1,))
    fs.bytes_max = fs.used_bytes() + 4096
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    # The second write starts the prepared segment, and the next one must be prepared.
    for slot in (4, 5):
        thread.submit(DiskWrite(slot, Ballot(2, 1), 3, (Entry(slot, Ballot(2, 1), b"x" * 40_000),), b""))
    thread.start()
    wait_for(lambda: store.snapshot_read(1, 0, 1) == (b"", 0), "the room of the oldest snapshot")
    thread.stop()
    assert events.failures == []
    assert events.persisted_ids == [5]
    assert events.rooms == []


def test_a_stopping_thread_finishes_a_commit() -> None:
    """A complete snapshot is committed before the thread ends."""
    store = opened(MemoryFileSystem())
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(SnapshotWrite(3, bytes(900), first=True, last=True))
    thread.start()
    thread.stop()
    assert events.saved == [store.snapshot_slot] == [3]


def test_a_peers_snapshot_without_room_is_deleted_before_the_log_needs_room() -> None:
    """A peer's snapshot that finds no room is deleted at once: the log uses that room, and the replica need not abstain."""
    fs = SlowToFree()
    store = opened(fs)
    file = peers_snapshot(9, 90_000)
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    fs.bytes_max = fs.used_bytes() + (1 << 16) + 4096
    # The second write starts the next segment, so the log prepares another, which fits only without the snapshot.
    parts = [TransferWrite(9, at, file[at : at + 30_000]) for at in (0, 30_000, 60_000)]
    for part in parts:
        thread.submit(part)
    for slot in (4, 5):
        thread.submit(DiskWrite(slot, Ballot(2, 1), 3, (Entry(slot, Ballot(2, 1), b"x" * 40_000),), b""))
    thread.start()
    thread.stop()
    assert events.failures == []
    assert events.refused == [(9, 90_000, True)]
    assert events.persisted_ids == [5]
    assert events.rooms == []


def test_each_sync_is_reported_before_the_next_one_begins() -> None:
    """A cell writes while each sync is quick enough, however many syncs a job takes."""
    fs = MemoryFileSystem()
    store = opened(fs)
    file = peers_snapshot(9, 5_000)
    events = Events()
    heard: list[int] = []  # the number of reports before each sync

    def note(operation: str, path: str) -> None:
        if operation == "sync":
            heard.append(events.syncs + len(events.persisted_ids))

    fs.fail = note
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(SnapshotWrite(3, bytes(1 << 20), first=True, last=True))
    for slot in (4, 5, 6):  # they need two new segments
        thread.submit(DiskWrite(slot, Ballot(2, 1), 3, (Entry(slot, Ballot(2, 1), b"x" * 40_000),), b""))
    thread.submit(TransferWrite(9, 0, file))
    thread.submit(TransferRead(9))
    thread.submit(SnapshotInstall(9, Ballot(2, 1)))
    thread.start()
    thread.stop()
    assert (events.failures, store.snapshot_slot) == ([], 9)
    assert len(heard) > 15
    assert heard == sorted(set(heard))


def test_an_ordinary_write_is_reported_only_once() -> None:
    """A second call from the thread to the event loop would delay every write."""
    events = Events()
    thread = Disk(opened(MemoryFileSystem()), events, lambda report, *arguments: report(*arguments))
    thread.submit(DiskWrite(7, Ballot(2, 1), 3, (), b""))
    thread.start()
    thread.stop()
    assert (events.persisted_ids, events.syncs) == ([7], 0)


def test_a_write_without_room_takes_that_of_a_part_of_a_peers_snapshot() -> None:
    """The job that gives the download up would wait behind the write forever, and the replica would abstain."""
    fs = MemoryFileSystem()
    store = opened(fs)
    fs.bytes_max = fs.used_bytes() + 140_000
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(TransferWrite(9, 0, peers_snapshot(9, 200_000)[:130_000]))
    for slot in (4, 5, 6):
        thread.submit(DiskWrite(slot, Ballot(2, 1), 3, (Entry(slot, Ballot(2, 1), b"x" * 40_000),), b""))
    thread.start()
    thread.stop()
    assert events.failures == []
    assert events.persisted_ids == [6]
    assert events.refused == [(9, 130_000, True)]


@pytest.mark.parametrize("then", [SnapshotInstall(9, Ballot(2, 1)), TransferWrite(9, 0, b"")])
def test_a_write_without_room_takes_that_of_a_peers_snapshot_that_is_loaded(
    then: SnapshotInstall | TransferWrite,
) -> None:
    """The job that installs or deletes the snapshot would wait behind the write forever, and the replica would abstain."""
    fs = MemoryFileSystem()
    store = opened(fs)
    fs.bytes_max = fs.used_bytes() + 140_000
    file = peers_snapshot(9, 130_000)
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(TransferWrite(9, 0, file))
    thread.submit(TransferRead(9))
    for slot in (10, 11, 12):
        thread.submit(DiskWrite(slot, Ballot(2, 1), 3, (Entry(slot, Ballot(2, 1), b"x" * 40_000),), b""))
    thread.submit(then)
    thread.start()
    thread.stop()
    assert events.failures == []
    assert events.persisted_ids == [12]
    assert events.refused[0] == (9, len(file), True)
    assert store.snapshot_slot == 0
    assert b"".join(events.chunks) == bytes(130_000), "the event loop reads on until it hears of the refusal"


def test_a_snapshot_that_is_abandoned_for_a_peers_is_deleted() -> None:
    """It would keep its room until the next one if the peer's snapshot holds no valid state, and is not installed."""
    fs = MemoryFileSystem()
    thread = Disk(opened(fs), Events(), lambda report, *arguments: report(*arguments))
    thread.submit(SnapshotWrite(3, bytes(900), first=True, last=False))
    thread.submit(TransferWrite(9, 0, peers_snapshot(9, 5_000)))
    thread.submit(TransferRead(9))
    thread.submit(TransferWrite(9, 0, b""))
    thread.start()
    thread.stop()
    assert not fs.exists("/data/snapshot-writing.tmp")


def test_a_damaged_snapshot_is_refused_by_its_slot() -> None:
    """The report about a damaged snapshot has its slot and size, since another transfer may have started."""
    store = opened(MemoryFileSystem())
    file = peers_snapshot(9, 5_000)
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(TransferWrite(9, 0, file[:3000]))
    thread.submit(TransferWrite(9, 3000, bytes(100) + file[3100:]))
    thread.submit(SnapshotInstall(9, Ballot(2, 1)))
    thread.start()
    thread.stop()
    assert events.failures == []
    assert events.refused == [(9, len(file), False), (9, 0, False)]


class NeedsRoomToDelete(MemoryFileSystem):
    """A file system that copies on write. While it is full it refuses to delete names that end with `refused`."""

    refused: str | None = None

    def unlink(self, path: str, *, at_once: bool = False) -> None:
        if self.refused is not None and path.endswith(self.refused):
            raise NoSpace(f"deleting {path}: full")
        super().unlink(path, at_once=at_once)

    def sync_dir(self, path: str) -> None:
        if self.refused == path:
            raise NoSpace(f"syncing the directory {path}: full")
        super().sync_dir(path)


@pytest.mark.parametrize("refused", [".snap", ".seg", "/data", "writing.tmp", "transfer.tmp"])
def test_a_disk_that_is_too_full_to_delete_does_not_stop_the_replica(refused: str) -> None:
    """The replica abstains, and takes part again when there is room."""
    fs = NeedsRoomToDelete()
    store = opened(fs)
    for slot in (1, 2, 3):
        store.append(promised=Ballot(2, 1), chosen_mark=slot, entries=[Entry(slot, Ballot(2, 1), bytes(40_000))])
        store.snapshot_begin(slot)
        store.snapshot_commit(keep=(0, 1))
    fs.bytes_max, fs.refused = fs.used_bytes() + 2000, refused
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(SnapshotWrite(4, bytes(200_000), first=True, last=True))
    thread.submit(TransferWrite(9, 0, peers_snapshot(9, 200_000)))
    thread.start()
    wait_for(lambda: events.refused or events.failures, "the end of the transfer")
    fs.bytes_max = fs.refused = None
    wait_for(lambda: events.failures or events.rooms[-1], "room")
    thread.stop()
    assert events.failures == []
    assert False in events.rooms


@pytest.mark.parametrize("refused", [".snap", ".seg"])
def test_a_peers_snapshot_is_installed_on_a_disk_that_is_too_full_to_delete(refused: str) -> None:
    """The replica goes on. The files that stay are not used, and later snapshots delete them."""
    fs = NeedsRoomToDelete()
    store = opened(fs)
    for slot in (1, 2):
        store.append(promised=Ballot(2, 1), chosen_mark=slot, entries=[Entry(slot, Ballot(2, 1), bytes(40_000))])
        store.snapshot_begin(slot)
        store.snapshot_commit(keep=(0,))
    fs.refused = refused
    events = Events()
    thread = Disk(store, events, lambda report, *arguments: report(*arguments))
    thread.submit(TransferWrite(9, 0, peers_snapshot(9, 5_000)))
    thread.submit(SnapshotInstall(9, Ballot(2, 1)))
    thread.start()
    thread.stop()
    assert (events.failures, events.refused) == ([], [])
    assert (store.log_start, store.read(1, 1)) == (9, [])
    again = Store.open(fs.copy(), "/data", cell_id=CELL, replica_id=1)
    assert (again.log_start, again.read(1, 1)) == (9, [])
    fs.refused = None
    store.snapshot_begin(10)
    store.snapshot_commit()
    assert [sum(name.endswith(end) for name in fs.list_dir("/data")) for end in (".snap", ".seg")] == [2, 1]
