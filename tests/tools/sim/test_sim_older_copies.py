"""The tripwire for an older copy of a disk. No guarantee covers such a copy, but peers that have seen more of the disk refuse it."""

from dataclasses import replace

import pytest

from synod.base import MILLISECOND, SECOND
from synod.tools.sim import World, run_seed
from synod.tools.sim._machine import Machine  # a test of the simulator may open its machines
from tools.sim.members_world import CALM, busy, end, leader_of


def put_back_an_older_copy(world: World, machine: Machine) -> None:
    machine.keep_image()
    world.run(world.now + SECOND)
    assert machine.image is not None
    machine.hurt = True
    machine.put_back(machine.image)


@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
def test_an_older_copy_is_refused_and_never_starts_again(leads: bool) -> None:
    """The replica stops, marks its directory, and names the cure. The other voters continue."""
    world = busy()
    machine = next(m for m in world.machines.values() if (m is leader_of(world)) == leads)
    put_back_an_older_copy(world, machine)
    machine.start()
    world.run(world.now + SECOND)
    assert f"synod member replace {machine.id}" in str(machine.gone)
    machine.gone = None
    machine.start()
    assert "may have forgotten a vote" in str(machine.gone)
    end(world)


def test_an_older_copy_does_not_vote_while_it_waits_for_the_peer_that_knows_better() -> None:
    """The third voter has missed the copy's last votes and accepts it. Together they would choose other values."""
    world = busy()
    leader = leader_of(world)
    copy, behind = (m for m in world.machines.values() if m is not leader)
    behind.kill(power_cut=False)
    put_back_an_older_copy(world, copy)
    for machine in (copy, behind):
        world.network.cut[leader.id, machine.id] = None
    behind.start()
    world.run(world.now + SECOND)
    copy.start()
    world.run(world.now + 350 * MILLISECOND)
    assert not copy.leads
    assert not behind.leads
    world.network.heal()
    world.run(world.now + SECOND)
    assert "has forgotten what it had promised or accepted" in str(copy.gone)
    end(world)


def test_a_plan_can_still_ask_for_older_copies() -> None:
    """No seed draws `old_disks`. In a calm cell, the tripwire notices each copy."""
    outcome = run_seed(1, replace(CALM, clients=1, old_disks=True))
    assert outcome.violation is None
    assert outcome.faults["older disk"] == outcome.faults["forgetful replica stopped"]
