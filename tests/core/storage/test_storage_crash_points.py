"""The store survives a power loss after every operation, however the unsynced writes are torn.

A short history covers the life of a directory: format, starts, single and grouped appends, a full segment, snapshots,
deleted segments and snapshots, a start after a torn group, and a peer's snapshot that arrives in pieces. The tests copy
the disk after each operation. They open the store on what is left for each bounded subset of the unsynced sectors, and
for each prefix of the changed names.

Ref: Zheng et al. 2014 and Pillai et al. 2014 (how disks and file systems lose unsynced writes).
"""

import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from storage_world import (
    BLOCK,
    CELL,
    DIRECTORY,
    IDENTITY,
    SECTOR,
    Group,
    cut_power,
    entry,
    fold,
    formatted,
    memory,
    open_store,
    shown,
    snapshot_of,
    write_snapshot,
)

from synod.base import Ballot, DataDirError, Slot
from synod.core.storage import MemoryFileSystem, Store

SECTORS_ALL = 8
"""Up to this number of unsynced sectors, all subsets are tried."""


@dataclass(frozen=True)
class Point:
    """The disk after one operation, and what was acknowledged by then."""

    fs: MemoryFileSystem
    formatted: bool
    boot: int
    groups: tuple[Group, ...]
    synced: int
    """Number of acknowledged groups; later ones may be on the disk, in order."""
    snapshot: Slot
    """Slot of the newest acknowledged snapshot."""
    snapshot_maybe: Slot
    """Slot of the snapshot that is being made durable; else the same as `snapshot`."""


class History:
    """Drives a store, and takes a `Point` after every operation of its file system."""

    def __init__(self) -> None:
        self.fs = MemoryFileSystem()
        self.points: list[Point] = []
        self.kinds: dict[str, int] = {}
        self.formatted = False
        self.boot = 0
        self.groups: list[Group] = []
        self.synced = 0
        self.snapshot = self.snapshot_maybe = 0
        self.fs.after = self._take
        self._take()
        formatted(self.fs)
        self.formatted = True
        self.store = self._start()

    def _take(self) -> None:
        self.points.append(
            Point(
                self.fs.copy(),
                self.formatted,
                self.boot,
                tuple(self.groups),
                self.synced,
                self.snapshot,
                self.snapshot_maybe,
            )
        )

    def _start(self) -> Store:
        store = open_store(self.fs)
        self.boot = store.boot
        return store

    def append(self, group: Group) -> None:
        self.groups.append(group)
        group.append_to(self.store)

    def sync(self) -> None:
        self.store.sync()
        self.synced = len(self.groups)

    def write(self, group: Group) -> None:
        """Append and sync groups, and prepare the next segment, as the disk thread does."""
        self.append(group)
        self.sync()
        self.store.prepare()

    def write_snapshot(self, slot: Slot, *between: Group) -> None:
        """Write a snapshot, and write these groups between the steps of its commit."""
        self.store.snapshot_begin(slot)
        for chunk in snapshot_of(slot):
            self.store.snapshot_write(chunk)
        self.snapshot_maybe = slot
        groups = iter(between)
        for _ in self.store.snapshot_commit_steps():
            self.snapshot = self.store.snapshot_slot
            if (group := next(groups, None)) is not None:
                self.write(group)
        assert next(groups, None) is None, "fewer steps than groups"
        self.snapshot = slot

    def take_over(self, slot: Slot, promised: Ballot) -> None:
        """Install a peer's snapshot that arrives in two pieces."""
        source = open_store(memory())
        write_snapshot(source, slot)
        file = source.snapshot_read(slot, 0, 1 << 20)[0]
        self.store.transfer_write(slot, 0, file[:600])
        self.store.transfer_write(slot, 600, file[600:])
        held = fold(self.groups)
        self.groups.append(Group(promised, held.chosen_mark, (), held.peers))
        self.snapshot_maybe = slot
        self.store.transfer_install(slot, promised=promised)
        self.snapshot, self.synced = slot, len(self.groups)

    def restart_torn(self, *kept: bool) -> None:
        """Lose power, keep these sectors of the appended group, and start again."""
        cut_power(self.fs, kept)
        self.groups = self.groups[: self.synced]
        self.store = self._start()
        assert self.store.recovered.promised == fold(self.groups).promised, "torn, and not the first of its segment"


def take_history() -> History:
    """Run a history that has each kind of operation."""
    h = History()
    h.write(Group(Ballot(1, 1), 0, (entry(1),), b"a"))
    h.append(Group(Ballot(1, 1), 1, (entry(2, size=700), entry(3)), b"b"))
    h.append(Group(Ballot(2, 3), 1, (entry(2, 2, 600, 3),), b"c"))
    h.sync()
    h.store.prepare()
    h.write(Group(Ballot(3, 1), 2, (entry(4, 3, 3000),), b"d"))  # the next segment
    h.write_snapshot(2)
    h.append(Group(Ballot(4, 1), 4, (entry(5, 4, 1000), entry(6, 4, 1200)), b"e"))
    h.restart_torn(True, True, False, True, True)
    h.write(Group(Ballot(5, 2), 4, (entry(5, 5, 900, 2),), b"f"))
    h.write_snapshot(4)  # the first segment is deleted
    h.append(Group(Ballot(5, 2), 5, (entry(6, 5, 0, 2),), b"g"))
    h.append(Group(Ballot(5, 2), 5, (entry(7, 5, 13_000, 2),), b"h"))  # a segment of its own size
    h.sync()
    h.write(Group(Ballot(6, 1), 7, (entry(8, 6),), b"i"))
    between = [Group(Ballot(6, 1), 7, (), b"i"), Group(Ballot(6, 1), 8, (), b"i"), Group(Ballot(7, 1), 8, (), b"i")]
    between += [Group(Ballot(7, 1), 8, (), b"i")] * 2  # after each segment that is deleted
    h.write_snapshot(7, *between)  # the oldest snapshot and more of the log are deleted
    h.append(Group(Ballot(7, 1), 8, (entry(9, 7),), b"j"))
    h.store.close()
    h.store = h._start()
    h.synced = len(h.groups)  # a clean start gave it to the replica, so it must stay
    h.write(Group(Ballot(8, 1), 9, (), b"k"))
    h.take_over(20, Ballot(9, 3))  # the snapshot covers a gap in the log, and replaces all of it
    h.write(Group(Ballot(9, 3), 20, (entry(21, 9, 300, 3),), b"l"))
    return h


@pytest.fixture(scope="module")
def history() -> History:
    return take_history()


# -- what may be left ----------------------------------------------------------------------------------------------


def subsets(count: int) -> Iterator[tuple[bool, ...]]:
    """Choose which unsynced sectors are kept.

    For a few sectors: all subsets. For many: up to two kept, up to two lost, every torn beginning and every torn end.
    """
    if count <= SECTORS_ALL:
        yield from itertools.product((False, True), repeat=count)
        return
    seen: dict[tuple[bool, ...], None] = {}
    for size in range(3):
        for chosen in itertools.combinations(range(count), size):
            seen[tuple(k in chosen for k in range(count))] = None
            seen[tuple(k not in chosen for k in range(count))] = None
    for cut in range(count + 1):
        seen[tuple(k < cut for k in range(count))] = None
        seen[tuple(k >= cut for k in range(count))] = None
    yield from seen


def subsets_count(count: int) -> int:
    """Compute the expected number of subsets."""
    if count <= SECTORS_ALL:
        return 2**count
    few = 1 + count + math.comb(count, 2)
    return 2 * few + 2 * (count - 5)  # beginnings and ends of three to count - 3 sectors


def after_cut(point: Point, kept: tuple[bool, ...], names: int) -> MemoryFileSystem:
    fs = point.fs.copy()
    cut_power(fs, kept, names)
    return fs


def check(point: Point, fs: MemoryFileSystem) -> Store:
    """Open what a power loss has left, and check that it is a permitted state."""
    if not fs.exists(f"{DIRECTORY}/identity.json"):
        assert not point.formatted
        with pytest.raises(DataDirError, match=r"is not formatted|does not exist"):
            open_store(fs)
        formatted(fs)  # an interrupted format does not prevent another one
    store = open_store(fs)
    held = store.recovered
    assert store.identity == IDENTITY
    assert store.boot > point.boot, "a boot count comes twice"
    assert not held.unknown
    assert not held.warnings
    assert not [name for name in _names(fs) if name.endswith("-transfer.tmp")]
    assert held.snapshot_slot in (point.snapshot, point.snapshot_maybe)
    assert list(store.snapshot_chunks()) == (snapshot_of(held.snapshot_slot) if held.snapshot_slot else [])
    wanted = []
    for whole in range(point.synced, len(point.groups) + 1):
        state = fold(point.groups[:whole])
        wanted.append((max(state.chosen_mark, held.snapshot_slot), state.after(held.snapshot_slot), state.peers))
    found = (held.chosen_mark, held.entries, held.peers)
    assert found in wanted, "something acknowledged is gone, or something is there by halves"
    whole = point.synced + wanted.index(found)
    # The header of a segment may be durable before its first group. An additional promise is harmless.
    assert fold(point.groups[:whole]).promised <= held.promised <= fold(point.groups[: whole + 1]).promised
    read = store.read(store.log_start + 1, 1 << 20)
    assert [one.slot for one in read] == list(range(store.log_start + 1, store.log_start + 1 + len(read)))
    past = [one for one in read if one.slot > held.snapshot_slot]
    assert past == [one for one in held.entries if one.slot <= held.chosen_mark][: len(past)]
    assert all(one == fold(point.groups).entries[one.slot] for one in read if one.slot <= point.snapshot)
    return store


def go_on(store: Store, fs: MemoryFileSystem) -> None:
    """Continue after the crash: restored and newly synced data must survive the next power loss."""
    more = Group(Ballot(99, 1), store.recovered.chosen_mark, (entry(50, 99, 600),), b"z")
    more.append_to(store)
    store.sync()
    cut_power(fs)
    held, again = store.recovered, open_store(fs).recovered
    assert again.entries == (*held.entries, *more.entries)
    assert (again.promised, again.peers) == (more.promised, b"z")
    assert (again.chosen_mark, again.snapshot_slot) == (held.chosen_mark, held.snapshot_slot)


# -- the tests -----------------------------------------------------------------------------------------------------


def test_every_operation_of_the_history_is_a_point(history: History) -> None:
    """Every durable change has its point, and the history has each kind of operation."""
    assert len(history.points) == history.fs.operations + 1
    assert {point.boot for point in history.points} == {0, 1, 2, 3}
    assert {point.snapshot for point in history.points} == {0, 2, 4, 7, 20}
    names = {name for point in history.points for name in _names(point.fs)}
    gone = names - set(_names(history.fs))
    assert {"log-0000000000000001.seg", "log-0000000000000002.seg", "snapshot-0000000000000002.snap"} <= gone
    assert max(point.fs.unsynced_sectors() for point in history.points) > 3 * BLOCK // SECTOR
    assert max(point.fs.unsynced_names() for point in history.points) >= 2


def _names(fs: MemoryFileSystem) -> list[str]:
    return fs.list_dir(DIRECTORY) if fs.exists(DIRECTORY) else []


def test_nothing_everything_or_a_beginning_is_left_after_every_operation(history: History) -> None:
    """After every operation, acknowledged data is there, and other data is complete or absent (quick selection)."""
    tried = 0
    for point in history.points:
        sectors = point.fs.unsynced_sectors()
        for names in {0, point.fs.unsynced_names()}:
            for kept in {(False,) * sectors, (True,) * (sectors // 2), (True,) * sectors}:
                fs = after_cut(point, kept, names)
                go_on(check(point, fs), fs)
                tried += 1
    assert tried > 2 * len(history.points)


@pytest.mark.thorough
@pytest.mark.timeout(3600)  # computes for a minute, and may share a core with the whole test suite
def test_every_crash_point_and_every_way_to_tear(history: History) -> None:
    """The same for each bounded subset of the unsynced sectors, and each prefix of the changed names."""
    tried = expected = 0
    for point in history.points:
        sectors, names_max = point.fs.unsynced_sectors(), point.fs.unsynced_names()
        expected += subsets_count(sectors) * (names_max + 1)
        for kept in subsets(sectors):
            for names in range(names_max + 1):
                fs = after_cut(point, kept, names)
                go_on(check(point, fs), fs)
                tried += 1
    assert tried == expected
    assert tried > 5_000, "the history is too short to mean anything"


@pytest.mark.parametrize("every", [5, pytest.param(1, marks=pytest.mark.thorough)])
def test_a_crash_in_the_middle_of_a_start_is_a_crash_like_any_other(history: History, every: int) -> None:
    """A start that is interrupted at any operation leaves a directory that the next start can use."""
    tried = operations = 0
    for point in history.points[::every]:
        if not point.formatted:
            continue
        fs = after_cut(point, (True,) * (point.fs.unsynced_sectors() // 2), point.fs.unsynced_names())
        stops: list[MemoryFileSystem] = []
        fs.after = lambda fs=fs, stops=stops: stops.append(fs.copy())
        before = fs.operations
        open_store(fs)
        operations += fs.operations - before
        for stop in stops:
            for all_kept in (False, True):
                left = stop.copy()
                cut_power(left, (all_kept,) * left.unsynced_sectors(), left.unsynced_names() if all_kept else 0)
                check(point, left)
                tried += 1
    assert tried == 2 * operations > 0


def test_what_a_killed_process_left_in_the_kernel_is_durable_once_it_was_read(history: History) -> None:
    """After a kill, the next process reads unsynced data and acts on it. So a later power loss must not remove it.

    If a promise were read from the kernel's cache and then lost, two leaders could each have a quorum.
    """
    for point in history.points:
        if not point.formatted:
            continue
        fs = point.fs.copy()
        first = check(point, fs)
        cut_power(fs)
        assert shown(open_store(fs).recovered) == shown(first.recovered)


def test_the_arithmetic_of_the_subsets() -> None:
    """The expected number of subsets is computed independently of the code that makes them."""
    for count in range(30):
        made = list(subsets(count))
        assert len(made) == len(set(made)) == subsets_count(count)
        assert all(len(one) == count for one in made)
        for cut in range(count + 1):
            assert tuple(k < cut for k in range(count)) in made


def test_without_a_crash_the_history_is_the_sum_of_its_groups(history: History) -> None:
    """Without a crash, the last state of the history is the sum of its groups."""
    last = history.points[-1]
    store = open_store(last.fs.copy())
    state = fold(history.groups)
    assert store.identity.cell_id == CELL
    assert shown(store.recovered) == (Ballot(9, 3), state.after(20), 20, frozenset(), 20, b"l")
