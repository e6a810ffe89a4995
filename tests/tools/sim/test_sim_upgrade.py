"""Cells of the frozen releases are upgraded to named disks, under load and faults: see `upgrade_world.py`."""

from __future__ import annotations

import pytest

from synod.base import SECOND
from synod.sim import Plan
from synod.tools.sim import summary
from tools.sim.members_world import join, promote
from tools.sim.upgrade_world import TODAY, UpgradeWorld, run_upgrade


def run(seeds: range | tuple[int, ...]) -> dict[str, int]:
    outcomes = [run_upgrade(seed) for seed in seeds]
    assert [(outcome.seed, outcome.violation) for outcome in outcomes if outcome.violation] == []
    return summary(outcomes)


@pytest.mark.slow
def test_cells_of_both_releases_are_upgraded_under_faults() -> None:
    """The monitor and all other checkers find nothing, and the log names the disks in the end."""
    assert {"0.1.0 to 0.2.0", "0.2.0 to today", "disks named", "lost disk replaced"} <= set(run(range(4)))


@pytest.mark.thorough
@pytest.mark.parametrize("first", range(100, 220, 40))
def test_many_upgrades(first: int) -> None:
    """The seeds include rollbacks, and empty disks of either version while the versions are mixed."""
    wanted = {
        "0.1.0 to today",
        "today to 0.2.0",
        "new disk of 0.2.0 among versions",
        "new disk of today among versions",
    }
    assert wanted <= set(run(range(first, first + 40)))


@pytest.mark.parametrize("formatted_by", ["0.1.0", TODAY])
def test_an_older_leader_gets_no_vote_from_a_disk_that_is_no_veteran(formatted_by: str) -> None:
    """An older leader counts votes by id. It has never met replica 3, so it cannot know whether that disk was wiped."""
    world = UpgradeWorld(1, "0.1.0", Plan.calm(clients=1))
    new = world.machines[3]
    world.first_version = formatted_by
    new.wipe()
    new.gone = "not installed yet"
    world.begin()
    world.drop_events("upgrade")
    world.run(world.now + 2 * SECOND)
    new.install(TODAY)
    new.gone = None
    new.start()
    world.run(world.now + SECOND)
    next(m for m in world.machines.values() if m is not new and not m.leads).kill(power_cut=False)
    chosen = world.monitor.mark
    world.run(world.now + 2 * SECOND)
    assert world.monitor.mark == chosen > 0
    assert "synod member replace 3" in new.replica.origin.refusal


def test_a_wiped_disk_that_the_last_release_refused_creates_no_cell_after_the_upgrade() -> None:
    """It is the only first voter of a cell that has grown, and it starts while the later members are down."""
    world = UpgradeWorld(1, "0.2.0", Plan.calm(replicas=1, clients=0))
    world.version_for_new_disk = lambda: "0.2.0"
    world.begin()
    world.drop_events("upgrade")
    world.run(world.now + 3 * SECOND)
    for id_ in (2, 3):
        promote(world, join(world, id_))
    wiped = world.machines[1]
    wiped.hurt = True
    wiped.wipe()
    wiped.start()
    world.run(world.now + 3 * SECOND)
    for machine in world.machines.values():
        machine.kill(power_cut=False)
    world.drop_events("restart")
    wiped.install(TODAY)
    wiped.start()
    world.run(world.now + 4 * SECOND)
    assert not wiped.replica.has_data
    assert "synod member replace 1" in wiped.replica.origin.why_waiting()
