"""The memory that a replica keeps free for a peer's snapshot is what loading that snapshot takes."""

import tracemalloc

import pytest

from core.tree.tree_world import World, create
from synod.core.tree import Tree
from synod.server._memory import copy_bytes


@pytest.mark.parametrize("value_bytes", [0, 530, 10_000])
def test_the_estimate_covers_the_loaded_tree_without_much_excess(value_bytes: int) -> None:
    world = World()
    session = world.connect(1)
    for number in range(2_000):
        world.write(session, create(number, b"/key-%07d" % number, bytes(value_bytes)))
    world.tree.begin_snapshot()
    chunks = list(iter(lambda: world.tree.snapshot_step(1 << 16), None))
    tracemalloc.start()
    try:
        copy = Tree.restore(chunks)
        loaded_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert copy.znodes == world.tree.znodes
    assert loaded_bytes <= copy_bytes(world.tree) <= 1.5 * loaded_bytes
