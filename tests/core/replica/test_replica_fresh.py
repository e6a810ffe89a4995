"""A replica whose disk holds nothing: the disk may be new, or it may have been emptied and have lost votes."""

import dataclasses

import pytest

from synod.base import DataDirError
from synod.core.storage import Store
from synod.server._status import why_not_ready
from synod.sim import Plan
from synod.tools.sim import World

CALM = Plan.calm(replicas=3, clients=2)


def test_a_new_cell_begins_when_all_its_first_voters_have_met() -> None:
    """With fewer, two emptied disks of three would begin an empty cell beside the one that has everything."""
    world = World(7, CALM)
    for id_ in (1, 2):
        world.machines[id_].start()
    world.run(world.now + 3_000_000)
    for id_ in (1, 2):
        replica = world.machines[id_].replica
        assert replica is not None
        assert replica.paxos.role == "electing"
        assert "waiting to connect to replica 3" in why_not_ready(replica)
    world.machines[3].start()
    world.run(world.now + 3_000_000)
    assert sorted(m.replica.paxos.role for m in world.machines.values() if m.replica) == [
        "follower",
        "follower",
        "leader",
    ]


def test_a_wiped_replica_makes_no_quorum_with_one_that_never_saw_it_vote() -> None:
    """A value that it had accepted may be chosen, and only the old leader would know."""
    world = World(8, dataclasses.replace(CALM, wipes=True))
    for machine in world.machines.values():
        machine.start()
    world.run(world.now + 3_000_000)
    leader = next(m.id for m in world.machines.values() if m.replica and m.replica.paxos.role == "leader")
    wiped, other = (m for m in world.machines.values() if m.id != leader)
    wiped.wipe()
    world.machines[leader].kill(power_cut=True)
    wiped.start()
    world.run(world.now + 5_000_000)
    assert wiped.replica is not None
    assert not wiped.replica.paxos.votes
    assert f"synod member replace {wiped.id}" in why_not_ready(wiped.replica)
    assert other.replica is not None
    assert other.replica.paxos.role == "electing"


def test_a_replica_whose_disk_was_rolled_back_is_told_by_any_peer_that_noticed_and_stops_for_good() -> None:
    """Only the leader has seen the lost votes, and the third replica would have counted its vote."""
    world = World(9, CALM)
    world.begin()
    world.run(world.now + 1_000_000)
    old = next(m for m in world.machines.values() if m.replica and m.replica.paxos.role == "follower")
    image = old.fs.copy()
    world.run(world.now + 3_000_000)
    leader = next(m for m in world.machines.values() if m.replica and m.replica.paxos.role == "leader")
    assert old.replica is not None
    assert leader.id != old.id
    old.put_back(image)
    old.start()
    assert old.replica is not None
    assert not old.replica.stopped, "by itself it cannot know"
    world.run(world.now + 3_000_000)
    assert old.replica is None
    assert f"synod member replace {old.id}" in str(old.gone)
    assert world.counts["forgetful replica stopped"] == 1
    # The disk is marked, so that no later start uses it, whichever peers are there then.
    with pytest.raises(DataDirError, match="has forgotten what it had promised or accepted"):
        Store.open(old.fs, "/data", cell_id=old.configuration.cell_id, replica_id=old.id)
    world.run(world.now + 3_000_000)
    assert {m.replica.paxos.role for m in world.machines.values() if m.replica} == {"leader", "follower"}
