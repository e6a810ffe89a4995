"""The three rules in simulated cells: named disks vote, a disk has one origin, and creation needs every first seat."""

from dataclasses import replace

import pytest

from synod.base import MILLISECOND, SECOND, RemoteProtocolError
from synod.core.replica import BLANK
from synod.sim import Plan, Violation
from synod.tools.sim import World, run_seed, summary
from tools.sim.members_world import CALM, busy, end, leader_of, make, promote

FAULTY = replace(
    Plan.calm(clients=1), replacements=True, crashes=True, partitions=True, pauses=True, snapshots=True, small=True
)


def until_all_have_joined(world: World) -> None:
    """Run until the others have taken the creator's disk as their origin, and the creator has not heard of it."""
    for other in (2, 3):
        world.network.slow_ways[other, 1] = 100
    world.begin()
    while any(world.machines[other].replica.origin.durable == BLANK for other in (2, 3)):
        world.run(world.now + 100)
    world.network.heal()


def test_an_empty_disk_has_no_vote_although_no_peer_has_seen_the_lost_one_vote() -> None:
    """Rule 1. Only the log tells the two disks apart. The seat votes again once it is replaced and promoted."""
    world = World(5, CALM)
    until_all_have_joined(world)
    lost = world.machines[3]
    for other in (1, 2):
        world.network.cut[other, lost.id] = None
    world.run(world.now + 2 * SECOND)
    lost.wipe()
    lost.start()
    world.network.heal()
    world.run(world.now + SECOND)
    follower = world.machines[3 - leader_of(world).id]
    follower.kill(power_cut=False)
    chosen = world.monitor.mark
    world.run(world.now + 2 * SECOND)
    assert world.monitor.mark == chosen
    assert "synod member replace 3" in lost.replica.origin.refusal
    follower.start()
    world.run(world.now + 2 * SECOND)
    make(world, world.members.replaced(lost.id, "127.0.0.1:7003"))
    world.run(world.now + 2 * SECOND)
    promote(world, lost)
    assert lost.replica.paxos.votes


def test_a_disk_keeps_its_origin_when_it_meets_another_cell_with_the_same_configs() -> None:
    """Rule 2. The two cells have the same id and the same first members, and never mix."""
    world, other = busy(), busy(seed=6)
    host = world.machines[2]
    with pytest.raises(RemoteProtocolError) as refusal:
        host.replica.check_hello(other.machines[3].replica.hello(host.id))
    world.run(world.now + SECOND)
    assert "belongs to another cell" in str(refusal.value)


def test_a_cell_is_created_only_when_every_first_member_runs() -> None:
    """Rule 3. A majority of blank disks could be the wiped disks of a cell that exists."""
    world = World(5, CALM)
    world.machines[3].gone = "not installed yet"
    world.begin()
    world.run(world.now + 3 * SECOND)
    assert not world.monitor.has_origins
    world.machines[3].gone = None
    end(world)


@pytest.mark.parametrize("restores", [False, True])
def test_a_first_member_may_be_formatted_again_before_the_creation(restores: bool) -> None:
    """The creator has met the earlier disk, which held no vote. The slots of a backup are no votes either."""
    world = World(5, replace(CALM, clients=0, restores=restores))
    again, late = world.machines[2], world.machines[3]
    late.gone = "not installed yet"
    world.begin()
    world.run(world.now + SECOND)
    again.wipe()
    late.gone = None
    for machine in (again, late):
        machine.start()
    world.run(world.now + 2 * SECOND)
    assert again.replica.paxos.votes


def test_a_creation_whose_creator_is_lost_waits_until_all_are_formatted_again() -> None:
    """The others cannot know whether the lost disk has created the cell, so they create no second one."""
    world = World(5, CALM)
    until_all_have_joined(world)
    world.machines[1].wipe()
    world.machines[1].start()
    world.run(world.now + 3 * SECOND)
    assert world.monitor.mark == 0
    assert "format all replicas again" in world.machines[2].replica.origin.why_waiting()
    world.lost_creation.on_format_all()
    end(world)


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_power_cut_in_the_write_of_the_first_slot_does_not_prevent_the_cell(replicas: int) -> None:
    """The torn write can leave its promise without the slot. The creator then writes the slot again."""
    torn = 0
    for seed in range(20):
        world = World(seed, Plan.calm(replicas=replicas, clients=0))
        creator = world.machines[1]
        world.begin()
        while creator.replica.origin.wait.left > 100 * MILLISECOND:
            world.run(world.now + 50 * MILLISECOND)
        while not creator.replica.has_data:
            world.run(world.now + 50)
        creator.kill(power_cut=True)
        creator.start()
        torn += creator.replica.has_data and not world.monitor.mark
        world.run(world.now + 3 * SECOND)
        assert world.monitor.has_begun, seed
    assert torn


def test_new_disks_in_all_first_seats_create_a_second_cell() -> None:
    """No rule can prevent that, and the monitor notices it."""
    world = busy()
    for machine in world.machines.values():
        machine.wipe()
    for machine in world.machines.values():
        machine.start()
    with pytest.raises(Violation, match="second cell"):
        world.run(world.now + SECOND)


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 40), marks=pytest.mark.thorough)])
def test_a_cell_of_three_loses_and_replaces_disks_under_faults(seeds: range) -> None:
    """No acknowledged write is lost, even if the lost disk comes back, and the cell ends with three voters."""
    outcomes = [run_seed(seed, FAULTY) for seed in seeds]
    assert [(outcome.seed, outcome.violation) for outcome in outcomes if outcome.violation] == []
    assert summary(outcomes)["lost disk replaced"] > 0


@pytest.mark.thorough
@pytest.mark.parametrize("replicas", [1, 2, 3, 5])
def test_a_disk_is_lost_during_the_creation(replicas: int) -> None:
    """One cell begins and serves its clients, if necessary after all first members were formatted again."""
    plan = replace(FAULTY, replicas=replicas, late_starts=True)
    outcomes = [run_seed(seed, plan) for seed in range(12)]
    assert [(outcome.seed, outcome.violation) for outcome in outcomes if outcome.violation] == []
    assert summary(outcomes)["formatted again"] > 0


def test_a_creator_whose_backup_is_corrupted_waits_until_it_is_restored_again() -> None:
    """It would write the first slot before the slots of the backup."""
    world = World(5, replace(CALM, clients=0, restores=True))
    creator = world.machines[1]
    creator.hurt = True
    creator.rot_snapshot()
    world.begin()
    world.run(world.now + 3 * SECOND)
    assert not world.monitor.has_begun
    assert "restore the backup again" in creator.replica.origin.why_waiting()
    creator.wipe()
    creator.start()
    world.run(world.now + 3 * SECOND)
    assert world.monitor.has_begun
