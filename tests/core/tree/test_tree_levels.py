"""The cell's feature level is part of the state and raised by the log. A replica that does not support it stops."""

import pytest
from tree_world import World, create, delete, digest, exists, get_data, set_acl, set_data

from synod.core.tree import Tree, UnknownCommand, encode_batch, encode_raise

FEATURES = b"/zookeeper/synod"


def whole(tree: Tree) -> list[bytes]:
    tree.begin_snapshot()
    chunks = []
    while (chunk := tree.snapshot_step(1_000)) is not None:
        chunks.append(chunk)
    return chunks


def raised(level: int) -> World:
    world = World(Tree(supported_level=level))
    world.command(encode_raise(level))
    return world


def test_a_new_cell_starts_at_the_first_level() -> None:
    """Replicas of two versions that form a cell together apply batches by the same rules."""
    assert Tree(supported_level=7).feature_level == Tree().feature_level == 1


def test_a_raise_is_a_write_that_clients_see() -> None:
    """A raise takes a zxid, fires watches, and changes the znode that clients read."""
    world = World(Tree(supported_level=12))
    me = world.connect(1)
    world.read(me, exists(1, FEATURES, watch=True))
    before = world.tree.zxid
    world.command(encode_raise(12))
    assert world.tree.feature_level == 12
    assert world.tree.zxid == before + 1
    assert world.read(me, get_data(2, FEATURES)).field() == b'{"feature_level": 12}'
    assert len(world.tree.watches) == 0, "the watch has fired"
    world.tree.check()


@pytest.mark.parametrize("level", [1, 2])
def test_a_container_stays_whose_value_or_access_list_was_set(level: int) -> None:
    """From level 2 on: recipes create containers, and a program may use the one that it has locked."""
    world = World(Tree(supported_level=2))
    if level == 2:
        world.command(encode_raise(2))
    me = world.connect(1)
    for path in (b"/empty", b"/full", b"/guarded"):
        world.write(me, create(1, path, flags=4, op=19), create(2, path + b"/x"), delete(3, path + b"/x"))
    world.write(me, set_data(4, b"/full", b"progress"), set_acl(4, b"/guarded", [(1, b"world", b"anyone")], -1))
    world.cell_time_ms = 60_005
    world.command()
    assert world.read(me, exists(5, b"/empty")).err == -101
    for path in (b"/full", b"/guarded"):
        assert world.read(me, exists(6, path)).err == (0 if level == 2 else -101)


@pytest.mark.parametrize("level", [1, 2])
def test_a_stored_acl_is_limited_after_auth_was_replaced(level: int) -> None:
    """From level 2 on. ACLs that a cell stored earlier stay valid."""
    world = World(Tree(supported_level=2))
    me = world.connect(1)
    for n in range(40):
        world.auth(me, b"digest", b"%0200d:h" % n)
    mine = [(31, b"auth", b"")]
    assert world.one(me, create(1, b"/before", acl=mine)).err == 0
    if level == 2:
        world.command(encode_raise(2))
    assert world.one(me, create(2, b"/after", acl=mine)).err == (0 if level == 1 else -114)
    restored = Tree.restore(whole(world.tree))
    assert restored.nodes[b"/before"].acl.wire == world.tree.nodes[b"/before"].acl.wire
    assert world.one(me, set_data(3, b"/before", b"mine")).err == 0


@pytest.mark.parametrize("level", [1, 3, 4])
def test_the_level_never_falls(level: int) -> None:
    """A lower or equal raise has no effect; a leader of an older version may have proposed it."""
    world = raised(4)
    before = (world.tree.zxid, digest(world.tree))
    world.command(encode_raise(level))
    assert (world.tree.feature_level, world.tree.zxid) == (4, before[0])


def test_the_level_is_part_of_digest_and_snapshot() -> None:
    """Replicas with different levels have different digests. A restored replica has the snapshot's level."""
    one, two = raised(2), raised(3)
    assert digest(one.tree) != digest(two.tree)
    restored = Tree.restore(whole(two.tree), supported_level=3)
    assert restored.feature_level == 3
    assert digest(restored) == digest(two.tree)


def test_a_level_that_is_not_supported_changes_nothing() -> None:
    """A raise, a batch or a snapshot beyond the supported level is refused with advice, before anything is changed."""
    tree = World(Tree(supported_level=2)).tree
    before = digest(tree)
    said = "the cell runs at feature level 3, but this version of synod only supports levels 1 to 2. Start this replica"
    for batch in (
        encode_batch(feature_level=1, cell_time_ms=9, wall_ms=9, commands=[encode_raise(3)]),
        encode_batch(feature_level=3, cell_time_ms=9, wall_ms=9, commands=[]),
    ):
        with pytest.raises(UnknownCommand, match=said):
            tree.apply(tree.slot + 1, batch, World().sink)
    assert digest(tree) == before
    with pytest.raises(UnknownCommand, match=said):
        Tree.restore(whole(raised(3).tree), supported_level=2)
