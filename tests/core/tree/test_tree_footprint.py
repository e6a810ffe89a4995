"""The tree needs little memory, leaves no garbage cycles, and does not depend on the seed of hashes."""

import os
import subprocess
import sys
import tracemalloc
from pathlib import Path

from tree_world import World, create, get_data

from synod.core.tree import Tree


def test_a_znode_of_100_bytes_costs_less_than_700() -> None:
    """100,000 such znodes must fit into 70 MB."""
    world = World()
    session = world.connect(1)
    world.write(session, create(0, b"/bench"))
    count = 4_000
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        for n in range(count):
            world.items(world.slice(session, create(n, b"/bench/key-%07d" % n, b"v" * 100)))
            world.sink.outs[1].clear()
            world.sink.calls.clear()
            world.log.clear()
        world.tree.freeze()
        world.tree.digest_step(count * 2)
        cost = (tracemalloc.get_traced_memory()[0] - before) / count
    finally:
        tracemalloc.stop()
    assert cost < 700, f"{cost:.0f} bytes a znode"


WORKLOAD = """
import gc, sys
sys.path[:0] = [{here!r}]
from tree_load import Load
from tree_world import World, create, get_data, multi, op_check, op_create, op_delete, set_data
load, world = Load(7), World()
session = world.connect(1)
gc.collect()
gc.disable()
for slot in range(world.tree.slot + 1, 150):
    world.tree.apply(slot, load.batch(world.tree), world.sink)
    world.tree.read(load.read(world.tree), session, 1, world.sink)
    world.tree.digest_step(3)
world.seq = world.tree.origins[1][1]
session = world.connect(1)
world.write(session, *(create(n, b"/c%d" % n, flags=1) for n in range(50)))
world.write(session, multi(1, op_create(b"/m"), op_delete(b"/c1"), op_check(b"/none", 1)))
world.tree.begin_snapshot()
world.write(session, *(set_data(n, b"/c%d" % n, b"x") for n in range(50)))
while world.tree.snapshot_step(100) is not None:
    pass
world.read(session, get_data(1, b"/c1", watch=True))
world.tree.forget(1)
print(gc.collect())
"""


def test_a_workload_leaves_no_cycles_behind() -> None:
    """The garbage collector is off or frozen in production, so dropped objects must be freed without it.

    This runs in a process of its own, since other tests may leave objects behind in their threads.
    """
    assert run(WORKLOAD) == "0\n"


SCRIPT = """
import sys
sys.path[:0] = [{here!r}]
from hashlib import blake2b
from tree_load import Load
from tree_world import RecordingSink, state_of
from synod.core.tree import Tree
load, tree, sink, out = Load(11), Tree(), RecordingSink(), blake2b()
for slot in range(1, 200):
    tree.apply(slot, load.batch(tree), sink)
    sink.outs.setdefault(1, []).append(tree.read(load.read(tree), 1, 1, sink))
tree.freeze()
tree.digest_step(10**6)
for conn in sorted(sink.outs):
    for frame in sink.outs[conn]:
        out.update(frame)
for record in state_of(tree):
    out.update(record)
print(tree.digest(), out.hexdigest(), repr(sink.calls[-1]))
"""


def test_the_result_does_not_depend_on_the_seed_of_hashes() -> None:
    """Replicas are different processes, so nothing may depend on the order of a set or on hash()."""
    outputs = [run(SCRIPT, PYTHONHASHSEED=seed) for seed in ("0", "1", "4242")]
    assert len(outputs[0]) > 100
    assert len(set(outputs)) == 1


def run(script: str, **environment: str) -> str:
    """Run a script in a new Python process; returns its output."""
    return subprocess.run(
        [sys.executable, "-c", script.format(here=str(Path(__file__).parent))],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        check=True,
    ).stdout


def test_statistics() -> None:
    """The counts of znodes, ephemerals, watches and bytes, which operators see, follow every change."""
    world = World(Tree())
    assert (world.tree.znodes, world.tree.ephemerals, len(world.tree.watches)) == (4, 0, 0)
    session = world.connect(1)
    before = world.tree.approximate_bytes
    world.write(session, create(1, b"/a", b"123", 1), create(2, b"/b", None))
    world.read(session, get_data(1, b"/a", watch=True))
    assert (world.tree.znodes, world.tree.ephemerals, len(world.tree.watches)) == (6, 1, 1)
    assert world.tree.approximate_bytes == before + len(b"/a123/b")
