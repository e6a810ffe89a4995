"""A cell that begins with a backup keeps its contents, ends its sessions, and repeats none of its zxids."""

from __future__ import annotations

from dataclasses import replace

import pytest

from synod.base import SECOND
from synod.sim import Plan, Violation, World, run_seed
from synod.tools.sim._restored import KEPT

RESTORED = replace(Plan.calm(), restores=True)


@pytest.mark.parametrize("versions", [False, True])
def test_a_restored_cell_keeps_its_promises_under_faults(versions: bool) -> None:
    """The first state is a snapshot like any other: replicas restart from it, and are upgraded on it."""
    outcome = run_seed(1, replace(RESTORED, clients=2, crashes=True, snapshots=True, versions=versions))
    assert outcome.violation is None
    assert outcome.faults["cell restored"] == 1
    assert outcome.operations > 0


def test_an_ephemeral_of_the_backup_stays_for_its_timeout() -> None:
    """Its holder may still rely on a lease of the earlier cell."""
    world = World(1, replace(RESTORED, clients=0))
    world.begin()
    tree = world.machines[1].replica.tree
    world.run(world.now + 4 * SECOND)
    assert f"{KEPT}/holder".encode() in tree.nodes
    world.run(world.now + 3 * SECOND)
    assert f"{KEPT}/holder".encode() not in tree.nodes


def test_the_judge_misses_contents_of_the_backup() -> None:
    """All replicas agree, so no other judge would speak."""
    world = World(1, replace(RESTORED, clients=0))
    world.begin()
    world.machines[1].replica.tree.nodes[KEPT.encode()].data = b""
    with pytest.raises(Violation, match="was in the backup"):
        world.check_histories()
