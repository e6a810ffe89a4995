"""Ending a log segment early lets a later snapshot delete it, and loses nothing."""

from storage_world import BLOCK, DIRECTORY, Group, cut_power, entry, memory, open_store, write_snapshot

from synod.base import Ballot
from synod.core.storage import MemoryFileSystem

SEGMENT_BYTES = 16 * BLOCK
WRITTEN = Group(Ballot(3, 1), 2, (entry(1), entry(2)), b"peers")


def segments(fs: MemoryFileSystem) -> list[str]:
    return [name for name in fs.list_dir(DIRECTORY) if name.endswith(".seg")]


def test_a_power_cut_while_a_segment_is_ended_and_deleted_loses_nothing() -> None:
    """The promise, the chosen mark and the peers' record were only in the deleted segment."""
    fs = memory()
    store = open_store(fs, segment_bytes=SEGMENT_BYTES)
    WRITTEN.append_to(store)
    store.sync()
    write_snapshot(store, 2)
    ended, points = segments(fs), []
    fs.after = lambda: points.append(fs.copy())
    list(store.end_segment_steps())
    write_snapshot(store, 3)
    assert not set(ended) & set(segments(fs))
    for point in points:
        for kept in (False, True):
            disk = point.copy()
            cut_power(disk, (kept,) * disk.unsynced_sectors(), disk.unsynced_names() if kept else 0)
            held = open_store(disk).recovered
            assert (held.promised, held.peers, held.warnings) == (WRITTEN.promised, WRITTEN.peers, ())
            assert held.chosen_mark >= WRITTEN.chosen_mark


def test_the_log_continues_in_its_segment_if_the_disk_has_no_space_for_another() -> None:
    fs = memory()
    store = open_store(fs, segment_bytes=SEGMENT_BYTES)
    WRITTEN.append_to(store)
    store.sync()
    fs.bytes_max = fs.used_bytes()
    list(store.end_segment_steps())
    Group(WRITTEN.promised, 2, (entry(3),)).append_to(store)
    store.sync()
    assert len(segments(fs)) == 1
    assert [found.slot for found in store.read(1, 1 << 20, 3)] == [1, 2, 3]
