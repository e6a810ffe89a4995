"""A garbage collection does not take longer with more data, and the data that it skips is freed without it."""

import struct
import sys

import pytest
from tree_world import World, create, create_body, delete, digest, frame, get_data

from _object_graphs import in_cycles, references_to_follow, untracking
from synod.core.tree import FEATURE_LEVEL, Tree, encode_raise

COUNT = 300


def with_ttl(path, ttl_ms):
    return frame(1, 21, create_body(path, b"", 5) + struct.pack(">q", ttl_ms))


SHAPES = {
    "one parent": lambda path, _: [create(1, path)],
    "many parents": lambda path, _: [create(1, path), create(2, path + b"/child")],
    "ephemeral": lambda path, _: [create(1, path, flags=1)],
    "containers": lambda path, _: [create(1, path, flags=4, op=19)],
    "own ACLs": lambda path, _: [create(1, path, acl=[(31, b"world", b"anyone"), (1, b"digest", path + b":hash")])],
    "one expiry": lambda path, _: [with_ttl(path, 10**9)],
    "many expiries": lambda path, number: [with_ttl(path, 10**9 + 1000 * number)],
    "expiries that go": lambda path, _: [with_ttl(path, 10**9), with_ttl(path + b"-", 10**9), delete(2, path + b"-")],
}


def new_world():
    world = World()
    world.command(encode_raise(FEATURE_LEVEL))
    return world, world.connect(1)


def fill(world, session, shape, numbers):
    """Create znodes, and watch each of them."""
    for number in numbers:
        path = b"/%d" % number
        assert {reply.err for reply in world.write(session, *SHAPES[shape](path, number))} == {0}
        assert world.read(session, get_data(1, path, watch=True)).err == 0


def snapshot_of(tree):
    tree.begin_snapshot()
    return list(iter(lambda: tree.snapshot_step(1 << 16), None))


@pytest.mark.parametrize("shape", SHAPES)
def test_the_collector_sees_no_more_of_a_larger_tree(shape):
    with untracking():
        world, session = new_world()
        fill(world, session, shape, range(10))
        digest(world.tree)
        before = references_to_follow(world.tree)
        fill(world, session, shape, range(10, COUNT))
        assert references_to_follow(world.tree) - before < COUNT / 10


@pytest.mark.parametrize("shape", SHAPES)
def test_the_collector_sees_no_more_of_a_larger_snapshot_while_it_loads(shape):
    """A replica that has fallen behind loads a whole tree long after its start, in steps."""
    world, session = new_world()
    fill(world, session, shape, range(10))
    small = snapshot_of(world.tree)
    fill(world, session, shape, range(10, COUNT))
    with untracking():
        before = references_to_follow(Tree.restore(small))
        loading = Tree.loading(snapshot_of(world.tree))
        seen = [references_to_follow(loading, tree) for tree in loading]
    assert len(seen) > 2
    assert max(seen) - before < COUNT / 3  # the reader's own objects are among them


def test_nothing_that_is_hidden_from_the_collector_is_part_of_a_cycle():
    """Nothing would ever free such a cycle."""
    with untracking() as marked:
        world, session = new_world()
        for first, shape in enumerate(SHAPES):
            fill(world, session, shape, range(3 * first, 3 * first + 3))
        loaded = Tree.restore(snapshot_of(world.tree))
    assert loaded.znodes == world.tree.znodes < len(marked)
    assert in_cycles(marked) == []


def test_a_tree_that_is_dropped_frees_its_expiries_in_steps():
    """The collection that frees the rest of the tree would otherwise pause for as long as that takes."""
    world, session = new_world()
    empty = references_to_follow(world.tree.ttls)
    fill(world, session, "many expiries", range(COUNT))
    assert len(list(world.tree.free_in_steps())) > 3
    assert references_to_follow(world.tree.ttls) <= empty + 1
    assert sys.getsizeof(world.tree.nodes) == sys.getsizeof({})
