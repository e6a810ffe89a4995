"""A start drops the unused space of earlier segments, so a restart loop does not fill the disk. That loses nothing."""

from itertools import product

from storage_world import BLOCK, SECTOR, Group, cut_power, entry, memory, open_store, path_of, shown

from synod.base import Ballot
from synod.core.storage import MemoryFileSystem, Store

SEGMENT_BYTES = 64 * BLOCK


def run_once(fs: MemoryFileSystem, slot: int) -> None:
    write_and_stop(open_store(fs, segment_bytes=SEGMENT_BYTES), slot)


def write_and_stop(store: Store, slot: int) -> None:
    """Write one group of one block, and close the store."""
    Group(Ballot(slot, 1), slot - 1, (entry(slot, slot),), b"peers").append_to(store)
    store.sync()
    store.close()


def run_without_shrinking(fs: MemoryFileSystem, starts: int) -> None:
    """Leave a whole segment for each start, as releases up to 0.9.0 do."""
    for slot in range(1, starts + 1):
        fs.bytes_max = fs.used_bytes() + BLOCK  # no space for a copy
        store = open_store(fs, segment_bytes=SEGMENT_BYTES)
        fs.bytes_max = None
        write_and_stop(store, slot)
    assert fs.used_bytes() > starts * SEGMENT_BYTES


def test_a_start_keeps_only_the_blocks_that_it_has_written() -> None:
    fs = memory()
    run_once(fs, 1)
    before = fs.used_bytes()
    for slot in range(2, 102):
        run_once(fs, slot)
    assert fs.used_bytes() - before < 100 * 2 * BLOCK + SECTOR  # a header and a group each; `boot.json` grows too
    assert open_store(fs).read(1, 1 << 20, 101) == [entry(slot, slot) for slot in range(1, 102)]


def test_the_whole_segments_of_an_earlier_release_shrink_at_the_next_start() -> None:
    fs = memory()
    run_without_shrinking(fs, 70)  # more than stay open
    store = open_store(fs)
    assert store.log_bytes == 70 * 2 * BLOCK
    assert fs.used_bytes() < store.log_bytes + BLOCK
    assert store.read(1, 1 << 20, 70) == [entry(slot, slot) for slot in range(1, 71)]


def test_a_power_cut_while_segments_shrink_loses_nothing() -> None:
    fs = memory()
    run_without_shrinking(fs, 3)
    points = []
    fs.after = lambda: points.append(fs.copy())
    store = open_store(fs)
    assert store.log_bytes == 3 * 2 * BLOCK
    assert store.recovered.entries == tuple(entry(slot, slot) for slot in (1, 2, 3))
    for point in points:
        for kept, names in product((False, True), range(point.unsynced_names() + 1)):
            disk = point.copy()
            cut_power(disk, (kept,) * disk.unsynced_sectors(), names)
            assert shown(open_store(disk).recovered) == shown(store.recovered)


def test_a_replica_starts_without_space_for_a_copy_and_shrinks_its_segments_later() -> None:
    fs = memory()
    run_without_shrinking(fs, 2)
    used = fs.used_bytes()
    fs.bytes_max = used + BLOCK
    store = open_store(fs)
    assert store.read(1, 1 << 20, 2) == [entry(1, 1), entry(2, 2)]
    assert fs.used_bytes() == used
    store.close()
    fs.bytes_max = used + 3 * BLOCK
    assert open_store(fs).log_bytes == 2 * 2 * BLOCK


def test_small_copies_free_the_space_for_a_larger_one() -> None:
    """An earlier release has filled the disk, and its first run has written the most."""
    fs = memory()
    store = open_store(fs, segment_bytes=SEGMENT_BYTES)
    for _ in range(20):
        Group(Ballot(1, 1), 0, (entry(1, 1),), b"peers").append_to(store)
    write_and_stop(store, 1)
    run_without_shrinking(fs, 2)
    fs.bytes_max = fs.used_bytes() + 3 * BLOCK
    assert open_store(fs).log_bytes == (22 + 2 + 2) * BLOCK


def test_a_corrupted_value_is_still_reported_after_its_segment_has_shrunk() -> None:
    """A copy without the value would claim that this replica has never voted in that slot."""
    fs = memory()
    run_once(fs, 1)
    fs.rot(path_of(fs, "log-"), BLOCK + SECTOR + 10)
    open_store(fs).close()
    assert fs.size(path_of(fs, "log-")) == 2 * BLOCK
    assert open_store(fs).recovered.unknown == {1}
