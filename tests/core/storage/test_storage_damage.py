"""Damaged data that was synced is never taken for data that was not written.

An acceptor that forgets a promise or an accepted value without noticing it can lose a chosen value. So the store
refuses damage (`Corruption` with the file's name) or reports it (`Recovered.unknown`). It drops only torn writes, which
were never acknowledged.

Ref: Alagappan et al. 2018 (Protocol-Aware Recovery); Chandra et al. 2007 s5.1.
"""

import itertools
import re
import struct
import zlib
from collections.abc import Callable
from dataclasses import replace

import pytest
from storage_world import (
    ALL,
    BLOCK,
    CELL,
    DIRECTORY,
    SECTOR,
    Group,
    content,
    cut_power,
    damage,
    entry,
    fold,
    memory,
    open_store,
    path_of,
    snapshot_of,
    swap,
    take_over,
    write_snapshot,
    zero,
)

from synod.base import Ballot, Configuration, Corruption, DataDirError, Member, NoSpace
from synod.core.storage import (
    Identity,
    MemoryFileSystem,
    Store,
    _store,
    format_directory,
    load_identity,
    verify_directory,
)
from synod.core.storage._identity import write_identity

GROUPS = (
    Group(Ballot(1, 1), 0, (entry(1, size=700), entry(2)), b"a"),
    Group(Ballot(2, 1), 0, (entry(1, 2, 40), entry(3, 2, 0)), b"b"),
    Group(Ballot(3, 3), 1, (entry(4, 3, 900, 3),), b"c"),
    # -- the second segment
    Group(Ballot(4, 1), 2, (entry(5, 4, 6000), entry(2, 4)), b"d"),
    Group(Ballot(5, 2), 4, (entry(6, 5, 520, 2),), b"e"),
)
STATE = fold(GROUPS)
FIRST = f"{DIRECTORY}/log-0000000000000001.seg"
SECOND = f"{DIRECTORY}/log-0000000000000002.seg"


def written(*, last_proved: bool = False) -> MemoryFileSystem:
    """Write groups to two segments, each with a sync of its own.

    Args:
        last_proved: append another group without a sync. It records that the last synced group was durable.
    """
    fs = memory()
    store = open_store(fs, segment_bytes=6 * BLOCK)
    for group in GROUPS:
        group.append_to(store)
        store.sync()
    if last_proved:
        Group(Ballot(5, 2), 4).append_to(store)
    store.close()
    fs.crash(lambda: True)
    assert [name for name in fs.list_dir(DIRECTORY) if name.startswith("log-")] == [FIRST[6:], SECOND[6:]]
    return fs


def verdict(fs: MemoryFileSystem) -> str:
    """Classify what a start makes of the files: "refused", "unknown" or "whole". Fail if a record is forgotten."""
    try:
        store = open_store(fs)
    except Corruption as refusal:
        return "refused" if "log-" in str(refusal) else "refused without the name of the file"
    held = store.recovered
    assert held.promised == STATE.promised, "a promise is forgotten"
    assert (held.chosen_mark, held.peers) == (STATE.chosen_mark, STATE.peers)
    assert {one.slot for one in held.entries}.isdisjoint(held.unknown)
    assert held.entries == tuple(one for one in STATE.after(0) if one.slot not in held.unknown), "forgotten or mixed"
    assert len(held.warnings) == len(held.unknown)
    assert all("log-" in warning for warning in held.warnings)
    return "unknown" if held.unknown else "whole"


def used_bytes(fs: MemoryFileSystem, path: str) -> list[int]:
    """The offsets of all sectors that were written."""
    data = content(fs, path)
    sectors = [at for at in range(0, len(data), SECTOR) if any(data[at : at + SECTOR])]
    return [at + k for at in sectors for k in range(SECTOR)]


# -- the log -------------------------------------------------------------------------------------------------------


@pytest.mark.thorough
@pytest.mark.parametrize("mask", [0x01, 0xFF])
@pytest.mark.parametrize("path", [FIRST, SECOND])
def test_a_flipped_byte_is_never_read_as_nothing(path: str, mask: int) -> None:
    """Damage each byte of every synced sector: the store refuses it, reports the slot as unknown, or loses nothing."""
    fs = written()
    verdicts = dict.fromkeys(("refused", "unknown", "whole"), 0)
    for offset in used_bytes(fs, path):
        found = fs.copy()
        found.rot(path, offset, mask)
        verdicts[verdict(found)] += 1
    assert min(verdicts.values()) > 100, verdicts


@pytest.mark.parametrize("path", [FIRST, SECOND])
def test_a_flipped_byte_in_a_place_of_each_kind(path: str) -> None:
    """Quick selection of the test above: each byte of a tag, and some bytes of everything else."""
    fs = written()
    offsets = used_bytes(fs, path)
    for offset in offsets:
        if offset % SECTOR < 4 or offset % 37 == 0:
            found = fs.copy()
            found.rot(path, offset)
            verdict(found)


def test_a_flipped_value_makes_its_slot_unknown_and_leaves_the_others() -> None:
    """A slot with a damaged value is unknown, so that a proposer asks a quorum that does not count this replica."""
    fs = written()
    at = content(fs, SECOND).index(b"<6@5.2>1")
    fs.rot(SECOND, at)
    store = open_store(fs)
    assert store.recovered.unknown == {6}
    assert store.recovered.entries == STATE.after(0)[:-1]
    assert f"{SECOND}: the value of slot 6" in store.recovered.warnings[0]
    assert store.read(6, 100, ALL) == []


def test_a_rotten_value_does_not_bring_the_lower_ballot_back() -> None:
    """If the later value of a slot is damaged, the earlier one at a lower ballot is not reported in its place."""
    fs = written()
    at = content(fs, FIRST).index(b"<1@2.1>1")
    fs.rot(FIRST, at)
    held = open_store(fs).recovered
    assert held.unknown == {1}
    assert 1 not in {one.slot for one in held.entries}


def test_an_unknown_slot_is_known_again_once_it_is_accepted_again() -> None:
    """If a leader proposes the slot again, the record is good again, also at later starts."""
    fs = written()
    fs.rot(SECOND, content(fs, SECOND).index(b"<6@5.2>1"))
    store = open_store(fs)
    assert store.recovered.unknown == {6}
    again = Group(Ballot(9, 1), 4, (entry(6, 9),), b"z")
    again.append_to(store)
    store.sync()
    assert store.read(6, 100, ALL) == list(again.entries)
    held = open_store(_stopped(store, fs)).recovered
    assert not held.unknown
    assert held.entries[-1] == again.entries[0]


def _stopped(store: Store, fs: MemoryFileSystem) -> MemoryFileSystem:
    store.close()
    return fs


@pytest.mark.parametrize("path", [FIRST, SECOND])
@pytest.mark.parametrize("size", [SECTOR, BLOCK])
def test_zeros_in_a_synced_place_are_never_read_as_nothing(path: str, size: int) -> None:
    """A sector or block of zeros is not a torn write if a later group proves that it was synced."""
    fs = written(last_proved=True)
    seen = set()
    for offset in range(0, 4 * BLOCK, size):
        found = fs.copy()
        zero(found, path, offset, size)
        seen.add(verdict(found))
    assert seen in ({"refused"}, {"refused", "whole"}), "whole: what was zeros before"


def test_zeros_in_the_very_last_sync_read_as_torn() -> None:
    """Zeros in the last sync are taken for a torn write: this is a limit of the format.

    No later group proves that the last groups were synced. Any other damage to them is noticed.
    """
    fs = written()
    last = 3 * BLOCK
    zero(fs, SECOND, last)
    held = open_store(fs).recovered
    assert held.entries == fold(GROUPS[:-1]).after(0)
    fs = written()
    damage(fs, SECOND, last, b"\x01" * SECTOR)
    assert verdict(fs) == "refused"


def test_zeros_up_to_the_end_of_the_log_read_as_an_older_copy() -> None:
    """Zeros in place of the last syncs leave no proof of them: this is a limit of the format, and only peers can tell."""
    fs = memory()
    store = open_store(fs)
    for slot in (1, 2, 3):
        Group(Ballot(slot, 1), 0, (entry(slot, slot),)).append_to(store)
        store.sync()
    store.close()
    zero(fs, FIRST, 2 * BLOCK, 2 * BLOCK)
    held = open_store(fs).recovered
    assert (held.promised, held.entries) == (Ballot(1, 1), (entry(1),))


@pytest.mark.parametrize("lost", [1, 2, 3], ids=["head", "body", "end of the body"])
def test_a_torn_group_proves_that_the_one_before_it_was_durable(lost: int) -> None:
    """Zeros in an acknowledged group are damage, also if a power cut tears the only group that was written after it."""
    fs = memory()
    store = open_store(fs)
    GROUPS[0].append_to(store)
    store.sync()
    Group(Ballot(2, 1), 0, (entry(3, 2, 700),), b"p" * 600).append_to(store)
    cut_power(fs, [sector != lost for sector in range(4)])
    assert open_store(fs.copy()).recovered.entries == GROUPS[0].entries
    zero(fs, FIRST, BLOCK + SECTOR)
    with pytest.raises(Corruption, match="record 1 at offset 4096 was durable and is gone"):
        open_store(fs)


def test_swapped_blocks_are_never_read_as_each_other() -> None:
    """A block in the place of another block, also of the other segment, is noticed: checksums cover the position."""
    fs = written(last_proved=True)
    places = [(path, at) for path in (FIRST, SECOND) for at in range(0, 6 * BLOCK, BLOCK)]
    swapped = 0
    for (path, at), (other_path, other_at) in itertools.combinations(places, 2):
        if not any(content(fs, path)[at : at + BLOCK]) or not any(content(fs, other_path)[other_at : other_at + BLOCK]):
            continue
        found = fs.copy()
        if path == other_path:
            swap(found, path, at, other_at)
        else:
            one, other = content(fs, path)[at : at + BLOCK], content(fs, other_path)[other_at : other_at + BLOCK]
            damage(found, path, at, other)
            damage(found, other_path, other_at, one)
        assert verdict(found) == "refused", (path, at, other_path, other_at)
        swapped += 1
    assert swapped > 20


def test_swapped_sectors_are_never_read_as_each_other() -> None:
    """Two exchanged sectors of one group are noticed."""
    fs = written(last_proved=True)
    for path, at in ((FIRST, 3 * BLOCK), (SECOND, BLOCK)):
        sectors = [s for s in range(at, at + BLOCK, SECTOR) if any(content(fs, path)[s : s + SECTOR])]
        for first, second in itertools.combinations(sectors, 2):
            found = fs.copy()
            swap(found, path, first, second, SECTOR)
            assert verdict(found) in ("refused", "unknown")


@pytest.mark.parametrize("path", [FIRST, SECOND])
def test_a_segment_that_was_cut_short_or_grew_is_refused(path: str) -> None:
    """An incomplete copy of a directory is noticed, even if it ends exactly between two groups."""
    whole = content(written(), path)
    for size in (0, 40, SECTOR, BLOCK, 2 * BLOCK, 3 * BLOCK, len(whole) - 1, len(whole) + 1):
        fs = written()
        _replace(fs, path, whole[:size].ljust(size, b"\0"))
        assert verdict(fs) == "refused", size


def _replace(fs: MemoryFileSystem, path: str, data: bytes) -> None:
    fs.unlink(path)
    _put(fs, path, data)


def _put(fs: MemoryFileSystem, path: str, data: bytes) -> None:
    file = fs.append_new(path)
    file.pwrite(0, data)
    file.sync()
    fs.sync_dir(DIRECTORY)


def test_a_segment_that_is_missing_is_missed() -> None:
    """A missing segment is noticed: by the number of groups, or at the front by the missing snapshot."""
    fs = memory()
    store = open_store(fs)
    for slot in range(1, 10):
        Group(Ballot(1, 1), 0, (entry(slot),)).append_to(store)
        store.sync()
    store.close()
    for which in (0, 1):
        found = fs.copy()
        found.unlink(path_of(found, "log-", which))
        with pytest.raises(Corruption, match=r"was durable and is gone|continues from a snapshot"):
            open_store(found)


def test_a_segment_of_another_replica_is_refused() -> None:
    """A segment in the wrong data directory is refused."""
    fs = written()
    header = bytearray(content(fs, SECOND)[:92])
    header[34] ^= 1  # the replica
    header[88:] = struct.pack(">I", zlib.crc32(header[:88]))
    damage(fs, SECOND, 0, bytes(header))
    with pytest.raises(Corruption, match=r"log-0000000000000002\.seg belongs to replica 3 of the cell 0123"):
        open_store(fs)


def test_a_torn_tail_is_dropped_and_stays_dropped() -> None:
    """A group with a missing sector was never acknowledged: it is dropped, and stays dropped after later writes."""
    for lost in range(3):
        fs = memory()
        store = open_store(fs)
        GROUPS[0].append_to(store)
        store.sync()
        GROUPS[2].append_to(store)
        cut_power(fs, [k != lost for k in range(3)])
        for boot in range(3):
            store = open_store(fs)
            more = [Group(Ballot(7, 1), 0, (entry(9, 7 + k),)) for k in range(boot)]
            assert store.recovered.entries == fold([GROUPS[0], *more]).after(0)
            Group(Ballot(7, 1), 0, (entry(9, 7 + boot),)).append_to(store)
            store.sync()
            cut_power(fs)


def test_of_two_torn_groups_the_second_does_not_stay_alone() -> None:
    """The groups of one sync reach the disk in any order. A group after a missing one was never acknowledged."""
    fs = memory()
    store = open_store(fs)
    GROUPS[0].append_to(store)
    store.sync()
    GROUPS[1].append_to(store)
    GROUPS[2].append_to(store)
    cut_power(fs, [k >= BLOCK // SECTOR for k in range(2 * BLOCK // SECTOR)])
    held = open_store(fs).recovered
    assert (held.promised, held.entries) == (Ballot(1, 1), fold(GROUPS[:1]).after(0))


def test_reading_a_record_that_rotted_since_the_start_is_refused() -> None:
    """If a record is damaged while the store runs, a read returns the right value or names the record in an error."""
    fs = written()
    store = open_store(fs)
    right = STATE.entries[4]
    wrong = harmless = refused = 0
    for offset in range(3 * BLOCK, 3 * BLOCK + 4 * SECTOR):
        for mask in (0x01, 0xFF):
            fs.rot(FIRST, offset, mask)
            try:
                wrong += store.read(4, 1, ALL) != [right]
                harmless += 1
            except Corruption as refusal:
                refused += f"{FIRST}: the value of slot 4" in str(refusal)
            fs.rot(FIRST, offset, mask)
    assert wrong == 0
    assert refused + harmless == 2 * 4 * SECTOR, "a refusal does not name the record"
    assert refused > 1800
    assert store.read(4, 1, ALL) == [right]


# -- snapshots -----------------------------------------------------------------------------------------------------


def with_snapshots() -> MemoryFileSystem:
    """Make a store with snapshots of slots 2 and 4, and with the log from slot 3 on."""
    fs = memory()
    store = open_store(fs)
    for slot in range(1, 7):
        Group(Ballot(1, 1), slot, (entry(slot),), b"p").append_to(store)
        store.sync()
        if slot in (2, 4):
            write_snapshot(store, slot)
    store.close()
    return fs


def test_every_damaged_byte_of_the_newest_snapshot_leads_to_the_older_one() -> None:
    """If any byte of the newest snapshot is damaged, the older one and the log give the same state."""
    fs = with_snapshots()
    path = path_of(fs, "snapshot-")
    for offset in range(len(content(fs, path))):
        found = fs.copy()
        found.rot(path, offset, 0x10)
        store = open_store(found)
        assert (store.recovered.snapshot_slot, list(store.snapshot_chunks())) == (2, snapshot_of(2))
        assert [one.slot for one in store.recovered.entries] == [3, 4, 5, 6]
        assert len(store.recovered.warnings) == 1
        assert path in store.recovered.warnings[0]
        if 46 <= offset < 146:
            assert "chunk 0 of this snapshot, at offset 46, is corrupted" in store.recovered.warnings[0]


SHAPES: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda data: b"",
    "cut short in the header": lambda data: data[:20],
    "cut short in a chunk": lambda data: data[:200],
    "without its trailer": lambda data: data[:-24],
    "cut short in the digest": lambda data: data[:-1],
    "longer": lambda data: data + b"\0",
    "without a chunk": lambda data: data[:38] + data[38 + 8 + 100 :],
    "with a chunk twice": lambda data: data[:146] + data[38:146] + data[146:],
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_snapshot_of_another_shape_is_not_used(shape: str) -> None:
    """A digest of the whole file is checked in addition to the chunks: good chunks in another order are refused."""
    fs = with_snapshots()
    path = path_of(fs, "snapshot-")
    _replace(fs, path, SHAPES[shape](content(fs, path)))
    store = open_store(fs)
    assert store.recovered.snapshot_slot == 2
    assert path in store.recovered.warnings[0]


def test_a_snapshot_under_another_name_is_not_used() -> None:
    """A snapshot file of slot 2 under the name of slot 4 is not used as the state at slot 4."""
    fs = with_snapshots()
    older, newest = path_of(fs, "snapshot-", 0), path_of(fs, "snapshot-")
    _replace(fs, newest, content(fs, older))
    held = open_store(fs).recovered
    assert (held.snapshot_slot, held.warnings) == (2, (f"{newest} holds the snapshot of slot 2",))


def without_state() -> MemoryFileSystem:
    """Install a peer's snapshot that covers a gap in the log, and damage every snapshot."""
    source = open_store(memory())
    write_snapshot(source, 20)
    fs = with_snapshots()
    store = open_store(fs)
    take_over(store, 20, source.snapshot_read(20, 0, 1 << 20)[0], Ballot(2, 2))
    store.close()
    for which in (0, 1):
        fs.rot(path_of(fs, "snapshot-", which), 60)
    return fs


def test_two_damaged_snapshots_are_named_and_their_state_must_be_learned_again() -> None:
    """A snapshot has only chosen values: the replica has lost no vote, and asks its peers for the state."""
    fs = without_state()
    held = open_store(fs).recovered
    assert (held.snapshot_slot, held.lost_upto) == (0, 20)
    assert re.search(r"snapshot-0000000000000014\.snap.*no older snapshot is complete", held.warnings[-1])


@pytest.mark.parametrize("is_alone", [True, False])
@pytest.mark.parametrize("left", [("identity.json",), ("identity.json", "boot.json")])
def test_a_directory_whose_log_was_deleted_is_refused(left: tuple[str, ...], is_alone: bool) -> None:
    """The log held votes. A directory that has never had a log is accepted as a new one."""
    fs = MemoryFileSystem()
    members = (Member(1, "127.0.0.1:7100"), *(() if is_alone else (Member(2, "127.0.0.1:7200"),)))
    format_directory(fs, DIRECTORY, Identity(1, 1, Configuration(CELL, members)))
    Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=1).close()
    store = Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=1)
    Group(Ballot(1, 1), 0, (), b"").append_to(store)
    store.sync()
    store.close()
    for name in set(fs.list_dir(DIRECTORY)) - {*left}:
        fs.unlink(f"{DIRECTORY}/{name}")
    advice = "Restore the cell from a backup" if is_alone else "Replace the replica with"
    with pytest.raises(Corruption, match=f"the log with this replica's promises is gone. {advice}"):
        Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=1)
    assert verify_directory(fs, DIRECTORY, list).damage


def test_the_identity_records_the_log_as_soon_as_there_is_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """Until the identity records that there is a log, groups must go through `append` and `sync`, which record it."""

    def refuse(*_: object) -> None:
        raise NoSpace("no space left on the device")

    fs = MemoryFileSystem()
    format_directory(fs, DIRECTORY, Identity(1, 1, Configuration(CELL, (Member(1, "127.0.0.1:7100"),))))
    store = Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=1)
    with monkeypatch.context() as full:
        full.setattr(_store, "write_identity", refuse)
        Group(Ballot(1, 1), 0, (), b"").append_to(store)
        store.sync()
    assert store.compose(promised=Ballot(1, 1), chosen_mark=0, entries=(), peers=b"", bytes_max=1 << 20) is None
    store.sync()
    assert load_identity(fs, DIRECTORY).has_log


def test_a_replica_that_joined_later_asks_its_peers_for_a_damaged_snapshot() -> None:
    """The cell started with another replica, which has the state."""
    fs = MemoryFileSystem()
    format_directory(fs, DIRECTORY, Identity(2, 1, Configuration(CELL, (Member(1, "127.0.0.1:7100"),))))
    store = Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=2)
    Group(Ballot(1, 1), 4, (entry(5),), b"").append_to(store)
    store.sync()
    write_snapshot(store, 4)
    store.close()
    fs.rot(path_of(fs, "snapshot-"), 60)
    assert Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=2).recovered.lost_upto == 4


@pytest.mark.parametrize("peers", [b"", b"seen"])
def test_the_only_replica_of_a_cell_with_damaged_snapshots_is_refused(peers: bytes) -> None:
    """No peer can help; or the cell has grown since, and the list of its members was in the lost state."""
    fs = memory()
    alone = Configuration(CELL, (Member(1, "127.0.0.1:7100"),))
    fs.wipe()
    format_directory(fs, DIRECTORY, Identity(1, 1, alone))
    store = Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=1)
    Group(Ballot(1, 1), 4, (entry(5),), peers).append_to(store)
    store.sync()
    write_snapshot(store, 4)
    store.close()
    fs.rot(path_of(fs, "snapshot-"), 60)
    with pytest.raises(Corruption, match=r"snapshot-0000000000000004\.snap.*no older snapshot is complete") as refusal:
        Store.open(fs, DIRECTORY, cell_id=CELL, replica_id=1)
    assert "restore the cell from a backup" in str(refusal.value).lower()
    assert ("Replace the replica with" in str(refusal.value)) == bool(peers)


def test_a_damaged_snapshot_stays_until_a_good_one_reaches_as_far() -> None:
    """The file's name shows up to which slot this replica must not vote, even if a peer sends an older state."""
    source = open_store(memory())
    for slot in (10, 30):
        write_snapshot(source, slot)
    fs = without_state()
    store = open_store(fs)
    take_over(store, 10, source.snapshot_read(10, 0, 1 << 20)[0], Ballot(2, 2))
    store.close()
    held = open_store(fs.copy()).recovered
    assert (held.snapshot_slot, held.lost_upto) == (10, 20)
    store = open_store(fs)
    take_over(store, 30, source.snapshot_read(30, 0, 1 << 20)[0], Ballot(2, 2))
    store.close()
    held = open_store(fs).recovered
    assert (held.snapshot_slot, held.lost_upto, held.warnings) == (30, 0, ())


def test_an_older_snapshot_that_the_log_does_not_reach_back_to_is_not_the_whole_state() -> None:
    """A peer's snapshot covers a gap in the log. After its loss, the replica must learn the slots of the gap again."""
    source = open_store(memory())
    write_snapshot(source, 20)
    fs = with_snapshots()
    store = open_store(fs)
    take_over(store, 20, source.snapshot_read(20, 0, 1 << 20)[0], Ballot(2, 2))
    store.close()
    assert open_store(fs.copy()).recovered.snapshot_slot == 20
    fs.rot(path_of(fs, "snapshot-"), 60)
    held = open_store(fs).recovered
    assert held.lost_upto == 20
    assert re.search(r"snapshot-0000000000000014\.snap.*no older snapshot is complete", held.warnings[-1])


def test_a_damaged_snapshot_of_a_peer_changes_nothing() -> None:
    """A damaged transfer is refused, and its part is deleted."""
    source = open_store(memory())
    write_snapshot(source, 20)
    file = source.snapshot_read(20, 0, 1 << 20)[0]
    fs = with_snapshots()
    store = open_store(fs)
    before = {name: content(fs, f"{DIRECTORY}/{name}") for name in fs.list_dir(DIRECTORY)}
    for offset in range(0, len(file), 7):
        bad = bytearray(file)
        bad[offset] ^= 4
        with pytest.raises(Corruption, match=r"snapshot-0000000000000014|of slot 20"):
            take_over(store, 20, bytes(bad), Ballot(2, 2))
        store.transfer_abort()
    for shape in SHAPES.values():
        with pytest.raises(Corruption):
            take_over(store, 20, shape(file), Ballot(2, 2))
        store.transfer_abort()
    with pytest.raises(Corruption, match="of slot 20 and not of slot 21"):
        take_over(store, 21, file, Ballot(2, 2))
    assert {name: content(fs, f"{DIRECTORY}/{name}") for name in fs.list_dir(DIRECTORY)} == before
    take_over(store, 20, file, Ballot(2, 2))
    assert list(store.snapshot_chunks()) == snapshot_of(20)


def test_a_piece_that_does_not_continue_the_transfer_is_refused() -> None:
    """After a missing piece, a piece of another slot or of a finished transfer, the transfer can start again."""
    source = open_store(memory())
    write_snapshot(source, 20)
    file = source.snapshot_read(20, 0, 1 << 20)[0]
    store = open_store(with_snapshots())
    for slot, offset in ((20, 50), (20, 150), (21, 100), (20, 99)):
        store.transfer_write(20, 0, file[:100])
        with pytest.raises(Corruption, match="does not continue"):
            store.transfer_write(slot, offset, file[offset : offset + 100])
    store.transfer_write(20, 0, file)
    with pytest.raises(Corruption, match="no part of a peer's snapshot of slot 19 is here"):
        store.transfer_install(19, promised=Ballot(2, 2))
    store.transfer_install(20, promised=Ballot(2, 2))
    with pytest.raises(Corruption, match="no part of a peer"):
        store.transfer_install(20, promised=Ballot(2, 2))
    assert list(store.snapshot_chunks()) == snapshot_of(20)


# -- identity ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["identity.json", "boot.json"])
def test_every_damaged_byte_of_a_small_file_is_refused_by_name(name: str) -> None:
    """If a small file is damaged, the directory might be another replica's, or a boot count might repeat: refuse it."""
    fs = written()
    path = f"{DIRECTORY}/{name}"
    data = content(fs, path)
    for offset in range(len(data)):
        found = fs.copy()
        found.rot(path, offset, 0x02)
        if offset == len(data) - 1:
            continue  # the newline after the checksum
        with pytest.raises(DataDirError, match=rf"{name} is corrupted"):
            open_store(found)
    for size in (0, 1, len(data) // 2, len(data) - 2):
        found = fs.copy()
        _replace(found, path, data[:size])
        with pytest.raises(DataDirError, match=rf"{name} is corrupted"):
            open_store(found)


def test_a_sound_file_whose_snapshot_is_no_state_is_not_used_either() -> None:
    """If the newest snapshot is not a valid state, the older one and the log give the same state without a loss."""
    fs = with_snapshots()
    store = open_store(fs)
    assert store.recovered.snapshot_slot == 4
    store.snapshot_unusable("its checksum does not fit its bytes")
    held = store.recovered
    assert (held.snapshot_slot, held.lost_upto) == (2, 0)
    assert [e.slot for e in held.entries] == [3, 4, 5, 6]
    assert held.warnings == (f"{path_of(fs, 'snapshot-', 1)}: its checksum does not fit its bytes",)
    assert list(store.snapshot_chunks()) == list(snapshot_of(2))
    write_snapshot(store, 6)
    store.close()
    assert open_store(fs).recovered.snapshot_slot == 6


# -- files of different times ----------------------------------------------------------------------------------------

TIMES = ("none", "older", "newer")


def at_two_times() -> dict[str, MemoryFileSystem]:
    """Copy the directory of one process at two times: the second copy has no file of the first."""
    fs = memory()
    store = open_store(fs)
    seen: dict[str, MemoryFileSystem] = {}
    for slot in range(1, 19):
        Group(Ballot(slot, 1), slot - 1, (entry(slot, slot),), b"p").append_to(store)
        store.sync()
        if slot % 3 == 0:
            write_snapshot(store, slot - 1)
        if slot in (9, 18):
            seen["older" if slot == 9 else "newer"] = fs.copy()
    return seen


def test_a_snapshot_without_its_log_is_refused_in_a_directory_of_the_first_release() -> None:
    """Its identity does not say that there was a log."""
    fs = at_two_times()["newer"]
    write_identity(fs, DIRECTORY, replace(load_identity(fs, DIRECTORY), has_log=False))
    for name in fs.list_dir(DIRECTORY):
        if name.endswith(".seg"):
            fs.unlink(f"{DIRECTORY}/{name}")
    with pytest.raises(Corruption, match="there is a snapshot of slot 17, but the log"):
        open_store(fs)


@pytest.mark.parametrize("log", TIMES)
@pytest.mark.parametrize("snapshots", TIMES)
def test_snapshots_and_log_of_different_times_are_refused_or_the_difference_is_known(snapshots: str, log: str) -> None:
    """If snapshots and log are copies of different times, the start refuses them or knows which slots it lacks.

    The promise is in the log, so that no third file can be older (ZOOKEEPER-582). If all files are older, only peers
    can notice it.
    """
    seen = at_two_times()
    fs = seen["newer"].copy()
    for name in fs.list_dir(DIRECTORY):
        if name.endswith((".snap", ".seg")):
            fs.unlink(f"{DIRECTORY}/{name}")
    fs.sync_dir(DIRECTORY)
    for time, end in ((snapshots, ".snap"), (log, ".seg")):
        for name in seen[time].list_dir(DIRECTORY) if time != "none" else ():
            if name.endswith(end):
                _put(fs, f"{DIRECTORY}/{name}", seen[time].durable_bytes(f"{DIRECTORY}/{name}"))
    refused = {("none", "none"), ("none", "older"), ("none", "newer"), ("older", "none"), ("newer", "none")}
    incomplete = (snapshots, log) in {*refused, ("older", "newer")}
    assert bool(verify_directory(fs, DIRECTORY, list).damage) == incomplete, "who only looks says so as well"
    if (snapshots, log) in refused:
        with pytest.raises(Corruption, match=r"continues from a snapshot that is missing|the log .* is gone"):
            open_store(fs)
        return
    held = open_store(fs).recovered
    last = {"none": 0, "older": 9, "newer": 18}[log]
    assert held.promised == Ballot(last, 1 if last else 0)
    assert held.snapshot_slot == {"none": 0, "older": 8, "newer": 17}[snapshots]
    told = (
        {e.slot for e in held.entries} | set(held.unknown) | set(range(1, max(held.snapshot_slot, held.lost_upto) + 1))
    )
    assert told >= set(range(1, last + 1))
    assert bool(held.lost_upto) == incomplete
    assert bool(held.warnings) == bool(held.lost_upto)


@pytest.mark.parametrize("at", [None, 3, 40, 2_500, -1], ids=["sound", "header", "length", "chunk", "digest"])
def test_a_snapshot_is_checked_while_peers_read_it(at: int | None) -> None:
    """Damage is found although two peers read in turns, and ask for parts again; a sound file is served as it is."""
    fs = memory()
    store = open_store(fs)
    store.snapshot_begin(7)
    for _ in range(4):
        store.snapshot_write(bytes(1_000))
    store.snapshot_commit()
    path = path_of(fs, "snapshot")
    file = content(fs, path)
    if at is not None:
        fs.rot(path, at)
    for offset in range(0, len(file), 300):
        for start, size in ((offset, 700), (offset, 300), (0, 100)):
            part = store.snapshot_read(7, start, size)
            assert at is not None or part == (file[start : start + size], len(file))
    assert (store.snapshot_read(7, 0, 1) == (b"", 0)) == (at is not None)


def test_a_start_notes_a_log_whose_writer_was_killed_before_its_first_sync() -> None:
    """The replica acts on what it has recovered, so it must notice if that log is deleted before its next write."""
    fs = memory()
    store = open_store(fs)
    store.append(promised=Ballot(1, 1), chosen_mark=0, entries=())
    store.close()
    assert not load_identity(fs, DIRECTORY).has_log
    open_store(fs).close()
    assert load_identity(fs, DIRECTORY).has_log
