"""A snapshot has the state at `begin_snapshot`, whatever happens while it is written."""

import hashlib
import random
import sys

import pytest
from tree_load import Load
from tree_world import RecordingSink, World, create, delete, exists, set_data, set_watches, state_of

from synod.base import Ballot, Configuration, Corruption, Member
from synod.core.tree import (
    Tree,
    UnknownCommand,
    encode_batch,
    encode_digest_now,
    encode_expire,
    encode_opening,
    encode_raise,
    encode_silent,
    summarize,
)
from synod.core.tree._snapshot import CHILDREN_PER_SLICE
from synod.wire import ERR_NO_NODE, EVENT_CHILDREN_CHANGED, EVENT_DELETED


def members(id_: int) -> bytes:
    """The configuration of a cell of one replica."""
    return Configuration("5e" * 16, (Member(id_, "127.0.0.1:1"),)).encode()


def whole(tree: Tree, step: int = 1 << 18) -> list[bytes]:
    tree.begin_snapshot()
    chunks = []
    while (chunk := tree.snapshot_step(step)) is not None:
        chunks.append(chunk)
    return chunks


def settled_digest(tree: Tree) -> int:
    tree.freeze()
    tree.digest_step(10**9)
    return tree.digest()


@pytest.fixture(scope="module")
def busy() -> World:
    """Make a tree with every kind of content."""
    load = Load(3)
    world = World(Tree(configuration=members(1)))
    for slot in range(1, 200):
        world.tree.apply(slot, load.batch(world.tree), world.sink)
    assert world.tree.ephemerals
    assert world.tree.containers
    assert any(session.identities for session in world.tree.sessions.values())
    return world


def test_restore_gives_the_same_state_and_the_same_bytes_again(busy: World) -> None:
    """A snapshot has the whole state, and equal states have equal snapshots."""
    chunks = whole(busy.tree)
    restored = Tree.restore(chunks)
    restored.check()
    assert state_of(restored) == state_of(busy.tree)
    assert b"".join(whole(restored)) == b"".join(chunks)
    assert settled_digest(restored) == settled_digest(busy.tree)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("seed", range(8))
def test_a_walk_in_tiny_steps_with_writes_in_between_restores_the_beginning(seed: int) -> None:
    """A snapshot has the state of one slot, even if clients write while it is taken."""
    load, rng = Load(seed), random.Random(seed)
    tree, sink = Tree(), RecordingSink()
    slot = 0
    log: dict[int, bytes] = {}
    for round_ in range(6):
        for _ in range(40):
            slot += 1
            log[slot] = load.batch(tree)
            tree.apply(slot, log[slot], sink)
        if round_ % 2:
            tree.freeze()
        begun_at, state = slot, state_of(tree)
        tree.begin_snapshot()
        chunks = []
        while (chunk := tree.snapshot_step(rng.choice([1, 50, 400]))) is not None:
            chunks.append(chunk)
            for _ in range(rng.randrange(3)):
                slot += 1
                log[slot] = load.batch(tree)
                tree.apply(slot, log[slot], sink)
                tree.digest_step(rng.randrange(3))
        assert all(chunks)
        restored = Tree.restore(chunks)
        restored.check()
        assert state_of(restored) == state
        # The rest of the log brings it to the state of the other tree.
        for later in range(begun_at + 1, slot + 1):
            restored.apply(later, log[later], RecordingSink())
        assert state_of(restored) == state_of(tree)
        assert settled_digest(restored) == settled_digest(tree)


def test_chunks_are_bounded() -> None:
    """No step of a snapshot produces much more than it was asked for, so that clients are served between two."""
    world = World()
    session = world.connect(1)
    for n in range(300):
        world.write(session, create(n, b"/n%d" % n, b"v" * 100))
    chunks = whole(world.tree, 4096)
    assert max(map(len, chunks)) <= 4096 + 256
    assert len(chunks) > 10
    # Old content accumulates between the steps, but does not make a step larger.
    world.tree.begin_snapshot()
    for n in range(300):
        world.write(session, set_data(n, b"/n%d" % n, b"w"))
    chunks = []
    while (chunk := world.tree.snapshot_step(4096)) is not None:
        chunks.append(chunk)
    assert max(map(len, chunks)) <= 4096 + 256
    assert Tree.restore(chunks).nodes[b"/n7"].data == b"v" * 100


@pytest.mark.parametrize("seed", range(4))
def test_many_children_of_one_znode_are_listed_in_slices(seed: int) -> None:
    """A few children are listed at a time. None is missed when others are added or removed."""
    rng = random.Random(seed)
    world = World()
    session = world.connect(1)
    many = 4 * CHILDREN_PER_SLICE
    world.write(session, create(0, b"/a"), create(0, b"/a/m"), create(0, b"/z"))
    for above in (b"/a", b"/a/m"):
        for n in range(many):
            world.write(session, create(n, b"%b/%d" % (above, n), b"v"))
    tree = world.tree
    state = state_of(tree)
    tree.begin_snapshot()
    if seed == 3:  # after a change in this era, the snapshot does not hear of the next one
        world.write(session, delete(1, b"/a/7"), delete(1, b"/a/m/7"))
    chunks: list[bytes] = []
    listed = 0
    while (chunk := tree.snapshot_step(4096)) is not None:
        chunks.append(chunk)
        if tree._walk is not None:
            listed = max(listed, len(tree._walk._paths))
        if seed == 0 or rng.random() < 0.8:
            world.write(session, set_data(1, b"/a/%d" % rng.randrange(many), b"w"))  # no child is added or removed
            continue
        above = rng.choice([b"/a", b"/a/m"])
        for n in rng.sample(range(many), 3):
            if above + b"/%d" % n in tree.nodes:
                world.write(session, delete(1, b"%b/%d" % (above, n)))
        world.write(session, create(1, b"%b/new-%d" % (above, len(chunks))))
    assert seed or listed < 2 * CHILDREN_PER_SLICE
    restored = Tree.restore(chunks)
    restored.check()
    assert state_of(restored) == state


def test_chunks_may_be_joined_and_split(busy: World) -> None:
    """A snapshot can be stored and sent in pieces of any size."""
    data = b"".join(whole(busy.tree))
    for size in (1, 7, 1000, len(data)):
        pieces = [data[at : at + size] for at in range(0, len(data), size)]
        assert state_of(Tree.restore(pieces)) == state_of(busy.tree)
    assert state_of(Tree.restore([b"", data, b""])) == state_of(busy.tree)


def test_every_damage_is_noticed() -> None:
    """A snapshot with a flipped bit, a missing end or extra bytes is never restored."""
    world = World()
    session = world.connect(1)
    world.write(session, create(1, b"/a", b"v"), create(2, b"/a/e", flags=1))
    data = b"".join(whole(world.tree))
    for at in range(len(data)):
        for flip in (1, 0x80):
            broken = data[:at] + bytes([data[at] ^ flip]) + data[at + 1 :]
            with pytest.raises(Corruption):
                Tree.restore([broken])
    for cut in range(len(data)):
        with pytest.raises(Corruption):
            Tree.restore([data[:cut]])
    with pytest.raises(Corruption):
        Tree.restore([data, b"x"])
    with pytest.raises(Corruption):
        Tree.restore([])


@pytest.mark.parametrize("at", [11, 13], ids=["layout", "feature level"])
def test_a_snapshot_of_a_newer_version_is_not_taken_for_a_damaged_one(at: int) -> None:
    """Its checksum fits, or its records are of another kind."""
    data = bytearray(b"".join(whole(Tree())))
    data[at] = 9
    data[-16:] = hashlib.blake2b(data[:-37], digest_size=16).digest()  # all before the last record
    for newer in (bytes(data), bytes(data[:14]) + b"something else"):
        with pytest.raises(UnknownCommand):
            Tree.restore([newer])


def test_a_new_snapshot_replaces_one_that_is_under_way() -> None:
    """A snapshot that was begun again has the newer state, and an abandoned one yields nothing more."""
    world = World()
    session = world.connect(1)
    world.write(session, create(1, b"/a", b"1"))
    world.tree.begin_snapshot()
    world.tree.snapshot_step(1)
    world.write(session, set_data(2, b"/a", b"2"), create(3, b"/b"))
    restored = Tree.restore(whole(world.tree))
    assert restored.nodes[b"/a"].data == b"2"
    assert b"/b" in restored.nodes
    world.tree.begin_snapshot()
    world.tree.abandon_snapshot()
    assert world.tree.snapshot_step(100) is None
    assert Tree().snapshot_step(100) is None


def test_what_changes_during_the_walk_is_written_as_it_was() -> None:
    """Old content is written before each kind of change: setData, setACL, delete, create below it, and close."""
    world = World()
    session, dying = world.connect(1), world.connect(2)
    world.write(session, create(1, b"/set", b"old"), create(2, b"/gone", b"there"), create(3, b"/parent"))
    world.write(dying, create(4, b"/ephemeral", flags=1))
    state = state_of(world.tree)
    world.tree.begin_snapshot()
    world.write(session, set_data(5, b"/set", b"new"), delete(6, b"/gone"), create(7, b"/parent/child"))
    world.auth(session, b"digest", b"a:b")
    world.items(world.slice(dying, b"\0\0\0\x08\0\0\0\x01\xff\xff\xff\xf5"))
    world.write(session, create(8, b"/gone", b"another"))
    chunks = []
    while (chunk := world.tree.snapshot_step(1)) is not None:
        chunks.append(chunk)
    assert state_of(Tree.restore(chunks)) == state


def test_a_restored_tree_goes_on_serving() -> None:
    """Sessions, ephemerals and sequential numbers go on after a restore."""
    world = World()
    session = world.connect(1)
    world.write(session, create(1, b"/a", b"v"), create(2, b"/e", flags=1))
    restored = World(Tree.restore(whole(world.tree)))
    restored.seq = world.seq
    assert restored.attach(1, session) == 2
    assert restored.read(session, exists(1, b"/e")).stat()["ephemeral_owner"] == session
    assert restored.one(session, create(3, b"/a/n-", flags=2)).field() == b"/a/n-0000000000"
    restored.tree.check()


def test_a_replica_that_starts_from_a_snapshot_reports_deletions_at_its_slot() -> None:
    """After the trim, a client that moves here with its watch still gets the event (etcd #19179)."""
    world = World()
    owner, watcher = world.connect(1), world.connect(2)
    world.write(owner, create(1, b"/p"), create(2, b"/p/gone"), create(3, b"/gone"), create(4, b"/kept"))
    since = world.tree.zxid
    world.write(owner, delete(5, b"/p/gone"), delete(6, b"/gone"))
    restored = World(Tree.restore(whole(world.tree)))
    restored.seq = world.seq
    assert restored.tree.slot == world.tree.slot, "there is no slot between the deletion and the snapshot"
    assert restored.attach(3, watcher) == 2
    assert restored.tree.zxid >= since + 2
    asked = set_watches(-8, since, data=[b"/gone", b"/p/gone", b"/kept"], child=[b"/p", b"/kept"])
    assert restored.read(watcher, asked).err == 0
    told = [reply.event() for reply in restored.sink.take(3)]
    assert told == [(EVENT_DELETED, b"/gone"), (EVENT_DELETED, b"/p/gone"), (EVENT_CHILDREN_CHANGED, b"/p")]
    for path in (b"/gone", b"/p/gone"):
        assert restored.read(watcher, exists(1, path)).err == ERR_NO_NODE


def test_a_summary_has_the_digest_of_the_state(busy: World) -> None:
    """The summary is computed from the bytes alone. Backups are compared by it."""
    summary = summarize(whole(busy.tree))
    assert summary.digest == settled_digest(busy.tree)
    assert (summary.znodes - 1, summary.sessions) == (busy.tree.znodes, len(busy.tree.sessions))
    assert (summary.head.slot, summary.head.zxid) == (busy.tree.slot, busy.tree.zxid)


def test_a_large_value_fills_several_chunks() -> None:
    """Each chunk is one write, and the log must wait for it. Old content of a changed znode is split as well."""
    world = World()
    session = world.connect(1)
    values = [bytes([n]) * 500_000 for n in range(4)]
    world.write(session, *(create(n, b"/n%d" % n, value) for n, value in enumerate(values)))
    state = state_of(world.tree)
    world.tree.begin_snapshot()
    world.write(session, delete(5, b"/n0"), set_data(6, b"/n1", b""))
    chunks = list(iter(lambda: world.tree.snapshot_step(100_000), None))
    assert max(map(len, chunks)) <= 100_000
    assert state_of(Tree.restore(chunks)) == state


def test_large_values_are_loaded_and_given_back_in_more_steps() -> None:
    """A step of a hundred large values would delay other work in the process for a second."""
    world = World()
    session = world.connect(1)
    world.write(session, *(create(n, b"/n%d" % n, bytes(200_000)) for n in range(20)))
    steps = list(Tree.loading(whole(world.tree)))
    assert len(steps) > 20
    loaded = steps.pop()
    assert loaded is not None
    assert len(list(loaded.free_in_steps())) >= 20


def test_loading_in_steps_is_loading_at_once(busy: World) -> None:
    """The steps are small, also those that free a tree, and all of its znodes are freed."""
    chunks = whole(busy.tree)
    steps = list(Tree.loading(chunks))
    assert steps[-1] is not None
    assert all(step is None for step in steps[:-1])
    assert state_of(steps[-1]) == state_of(Tree.restore(chunks))
    world = World()
    session = world.connect(1)
    for n in range(2_000):
        world.write(session, create(n, b"/n%d" % n))
    steps = list(Tree.loading(whole(world.tree)))
    assert len(steps) > 2_000 // 500
    world.tree.freeze()
    node = world.tree.nodes[b"/n1999"]
    only_here = object()
    assert sys.getrefcount(node) > sys.getrefcount(only_here)
    assert len(list(world.tree.free_in_steps())) > 2_000 // 500
    assert not world.tree.nodes
    assert sys.getrefcount(node) == sys.getrefcount(only_here), "only this test refers to it"


def test_a_new_cell_can_start_from_the_state() -> None:
    """Contents, stats and sessions stay, but no client can resume a session. Data of the old replicas is removed."""
    world = World(Tree(configuration=members(1)))
    world.open_ballot(Ballot(7, 3))
    session = world.connect(1)
    world.write(session, create(1, b"/a", b"v"), create(2, b"/e", flags=1))
    world.command(encode_silent(session, 1, Ballot(7, 3), 1))
    assert world.tree.sessions[session].silent_since_ms is not None
    old = Tree.restore(whole(world.tree))
    tree = Tree.restore(whole(world.tree))
    tree.start_new_cell(members(2))
    tree.check()
    new = World(Tree.restore(whole(tree)), boot=1)
    assert new.tree.origins == {}
    assert new.tree.nodes[b"/zookeeper/config"].data == new.tree.configuration == members(2)
    for path in (b"/", b"/a", b"/e"):
        assert new.tree.nodes[path].record() == old.nodes[path].record()
    new.open_ballot(Ballot(1, 2))
    assert new.attach(1, session) == 0, "no password is accepted"
    assert new.tree.sessions[session].silent_since_ms is None, "it may have been heard after the backup"
    assert b"/e" in new.tree.nodes
    new.command(encode_expire(session, 1, Ballot(1, 2)))
    assert b"/e" not in new.tree.nodes


def test_only_the_first_leader_of_a_restored_cell_raises_the_zxid() -> None:
    """Fencing tokens must rise above those that the old cell has issued after the backup."""
    world = World()
    world.open_ballot(Ballot(1, 1))
    world.write(world.connect(1), create(1, b"/a", b"v"))
    zxid = world.tree.zxid
    world.open_ballot(Ballot(2, 1))
    assert world.tree.zxid == zxid, "an ordinary change of leaders uses no zxid"
    world.tree.start_new_cell(members(2))
    restored = Tree.restore(whole(world.tree))

    def opening(wall_ms: int) -> bytes:
        commands = [encode_opening(Ballot(1, 1))]
        return encode_batch(feature_level=1, cell_time_ms=0, wall_ms=wall_ms, commands=commands)

    restored.apply(restored.slot + 1, opening(1_700_000_000_000), RecordingSink())
    assert restored.zxid == 1_700_000_000_000 * 128
    restored.apply(restored.slot + 1, opening(1_800_000_000_000), RecordingSink())
    assert restored.zxid == 1_700_000_000_000 * 128
    for wall_ms in (-(1 << 63), 0, (1 << 63) - 1):
        odd = Tree.restore(whole(world.tree))
        odd.apply(odd.slot + 1, opening(wall_ms), RecordingSink())
        assert zxid < odd.zxid < 1 << 62


def test_the_zxid_rises_also_after_a_backup_from_before_the_first_write() -> None:
    """At feature level 1 such a backup has the zxid 0. The old cell may have issued fencing tokens since."""
    old = World()
    old.open_ballot(Ballot(1, 1))
    assert old.tree.zxid == 0
    old.tree.start_new_cell(members(2))
    new = World(Tree.restore(whole(old.tree)))
    new.apply(encode_batch(feature_level=1, cell_time_ms=0, wall_ms=10**12, commands=[encode_opening(Ballot(1, 1))]))
    assert new.tree.zxid == 10**12 * 128


def test_a_digest_is_skipped_while_much_of_the_last_one_is_left() -> None:
    """Finishing a large digest at once would delay every request."""
    world = World()
    session = world.connect(1)
    for n in range(60):
        world.write(session, *(create(n * 100 + k, b"/n%d-%d" % (n, k)) for k in range(100)))
    world.command(encode_digest_now())
    first = world.tree.frozen_slot
    world.command(encode_digest_now())
    assert world.tree.frozen_slot == first
    world.tree.digest_step(5_500)
    world.command(encode_digest_now())
    assert world.tree.frozen_slot == world.tree.slot
    assert world.tree.digest_slot == first


def test_a_snapshot_whose_members_cannot_be_read_is_no_valid_state() -> None:
    """A replica could not start from it, and must use another one."""
    tree = Tree(configuration=members(1))
    tree.configuration = b"\xff" + tree.configuration[1:]
    tree.begin_snapshot()
    chunks = list(iter(lambda: tree.snapshot_step(1 << 20), None))
    with pytest.raises(Corruption, match="members"):
        Tree.restore(chunks)


@pytest.mark.parametrize(
    "value", [b"z}", b"{\xff}", b"[]", b'{"addresses": {"q": ["", ""]}}', b'{"addresses": {"1": 2}}']
)
def test_a_snapshot_whose_addresses_cannot_be_read_is_no_valid_state(value: bytes) -> None:
    """A replica would stop after each start from it. At feature level 1 the value is not read, and may be anything."""
    world = World(Tree(configuration=members(1)))
    world.tree.set_reserved_value(b"/zookeeper/synod", value)
    Tree.restore(whole(world.tree))
    world.command(encode_raise(2))
    Tree.restore(whole(world.tree))
    world.tree.set_reserved_value(b"/zookeeper/synod", value)
    with pytest.raises(Corruption, match="addresses"):
        Tree.restore(whole(world.tree))


def test_watches_from_before_a_restore_fire() -> None:
    """A client that only reads has no session to lose. The restore may have undone what it has seen."""
    old = World(Tree(configuration=members(1)))
    old.open_ballot(Ballot(1, 1))
    old.command(encode_raise(2))
    old.write(old.connect(1), create(1, b"/a", b"good"))
    seen = old.tree.zxid + 5
    old.tree.start_new_cell(members(2))
    new = World(Tree.restore(whole(old.tree)))
    new.apply(encode_batch(feature_level=2, cell_time_ms=0, wall_ms=10**12, commands=[encode_opening(Ballot(1, 1))]))
    new = World(Tree.restore(whole(new.tree)))
    session = new.connect(1)
    new.read(session, set_watches(-8, new.tree.zxid, data=[b"/a"]))
    assert not new.sink.take(1)
    new.read(session, set_watches(-8, seen, data=[b"/a"], child=[b"/a"]))
    assert len(new.sink.take(1)) == 2
