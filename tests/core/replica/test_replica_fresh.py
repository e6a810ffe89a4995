"""A replica whose disk holds nothing: the disk may be new, or it may have been emptied and have lost votes."""

from __future__ import annotations

import dataclasses

import pytest
from synod.core.replica._admission import Admission

from synod.base import BALLOT_ZERO, DataDirError
from synod.core.storage import Store
from synod.server._status import why_not_ready
from synod.sim import Plan, World
from synod.tools.sim._machine import Machine  # a test of the simulator may open its machines

CALM = Plan.calm(replicas=3, clients=2)


def begun(without: int, plan: Plan = CALM, seed: int = 7) -> World:
    """A cell that two of three replicas have begun after all had met; the disk of the third one holds nothing yet."""
    world = World(seed, plan)
    world.machines[without].hangs_until = world.now + 10_000_000
    for machine in world.machines.values():
        machine.start()
    while not all(m.replica and m.replica.admitted for m in world.machines.values()):
        world.run(world.now + 10)
    world.machines[without].fs.crash(lambda: False)  # its power fails before it has written anything
    world.machines[without].kill(power_cut=False)
    world.machines[without].hangs_until = 0
    world.run(world.now + 3_000_000)
    return world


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
        assert "waiting to be accepted by replica 3" in why_not_ready(replica)
    world.machines[3].start()
    world.run(world.now + 3_000_000)
    assert sorted(m.replica.paxos.role for m in world.machines.values() if m.replica) == [
        "follower",
        "follower",
        "leader",
    ]


def test_a_disk_that_holds_nothing_votes_once_all_others_have_welcomed_it() -> None:
    """It may have been emptied, and any of the others may be the one that knows its vote."""
    world = begun(without=3)
    machine = world.machines[3]
    world.machines[1].kill(power_cut=False)
    machine.start()
    world.run(world.now + 3_000_000)
    assert machine.replica is not None
    assert not machine.replica.admitted
    assert all(m.replica.paxos.role != "leader" for m in world.machines.values() if m.replica), "two cannot tell"
    world.machines[1].start()
    world.run(world.now + 3_000_000)
    assert machine.replica.admitted
    assert machine.replica.paxos.leader is not None


def test_a_new_replica_that_clients_wait_for_is_welcomed_by_a_peer_that_hears_of_it_late() -> None:
    """A process that sends requests and has promised nothing has a wiped disk, so a new replica sends none."""
    world = begun(without=3, plan=Plan.calm(replicas=3, clients=6), seed=1)
    follower = next(m.id for m in world.machines.values() if m.replica and m.replica.paxos.role == "follower")
    world.network.cut[3, follower] = world.network.cut[follower, 3] = None
    machine = world.machines[3]
    machine.start()
    for client in world.clients:
        world.at(world.now + 1, "client", client)
    world.run(world.now + 1_000_000)
    assert machine.replica is not None
    assert any(client.machine == 3 for client in world.clients.values())
    assert not machine.replica.admitted
    world.network.heal()
    world.run(world.now + 3_000_000)
    assert machine.replica.admitted
    assert 3 in machine.replica.tree.origins, "and then it does"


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
    assert wiped.replica.paxos.abstaining
    assert other.replica is not None
    assert other.replica.paxos.role == "electing"


def cut(world: World, a: int, b: int) -> None:
    world.network.cut[a, b] = world.network.cut[b, a] = None
    world.network.disconnect(a, b)


def test_an_emptied_disk_is_known_to_a_replica_that_had_voted_for_nothing() -> None:
    """That replica had met all others and was cut off before the first ballot. Both must not begin the cell again."""
    world = World(7, CALM)
    one, two, three = (world.machines[id_] for id_ in (1, 2, 3))
    for machine in world.machines.values():
        machine.start()
    while not all(m.replica and m.replica.admitted for m in world.machines.values()):
        world.run(world.now + 10)
    assert one.replica is not None
    assert one.replica.paxos.ballot == BALLOT_ZERO
    cut(world, 1, 2), cut(world, 1, 3)
    world.run(world.now + 3_000_000)
    cut(world, 2, 3)
    three.wipe()
    world.network.cut.pop((1, 3)), world.network.cut.pop((3, 1))
    three.start()
    world.run(world.now + 1_000_000)
    world.network.cut.pop((1, 2)), world.network.cut.pop((2, 1))
    while one.replica.paxos.ballot == BALLOT_ZERO:
        world.run(world.now + 10)
    two.kill(power_cut=False)
    world.run(world.now + 10_000_000)
    assert three.replica is not None
    assert not three.replica.admitted


@pytest.mark.parametrize(("replicas", "again"), [(3, 1), (3, 2), (5, 2), (5, 4)])
def test_disks_may_be_formatted_again_until_the_first_vote(replicas: int, again: int) -> None:
    """All had met. No disk holds a vote, so the cell begins with the new disks, and no replica needs a restart."""
    world = World(3, Plan.calm(replicas=replicas, clients=1))
    machines = list(world.machines.values())
    world.begin()
    while not all(m.replica and m.replica.is_founder for m in machines):
        world.run(world.now + 100)
    assert all(m.replica.paxos.ballot == BALLOT_ZERO for m in machines)
    for machine in machines[:again]:
        machine.wipe()
        machine.start()
    world.run(world.now + 5_000_000)
    assert all(m.replica.admitted and m.replica.tree.slot > 0 for m in machines)


def test_a_late_hello_of_an_earlier_disk_does_not_keep_a_new_cell_from_beginning() -> None:
    """It arrives when the replica was formatted again, and is connected with its new disk."""
    world = World(3, Plan.calm(replicas=3, clients=1))
    one, two, three = world.machines.values()
    for machine in (one, two):
        machine.start()
    late = two.replica.hello(1)
    two.wipe()
    two.start()
    world.run(world.now + 1_000_000)
    assert 2 in one.replica.peers.connected
    world.network.disk_checks.on_hello(1, 2, 0, late, 0)
    three.start()
    world.run(world.now + 5_000_000)
    assert all(m.replica.is_founder for m in (one, two, three))
    assert one.replica.peers.history.disk_of(2) == two.disk


def test_a_replica_that_has_just_met_the_last_first_voter_can_say_what_it_waits_for() -> None:
    assert "waiting briefly" in Admission((), fresh=True, timeout=0).why()


def test_a_first_voter_that_has_gone_is_not_counted_on() -> None:
    """It may be formatted again before the cell begins.

    A replica that had begun with its earlier disk would always refuse it.
    """
    world = World(
        7, dataclasses.replace(Plan.calm(replicas=3, clients=0), members=True)
    )  # with the wait for later members
    one, _, three = (world.machines[id_] for id_ in (1, 2, 3))
    for machine in world.machines.values():
        machine.start()
    world.run(world.now + 1_000_000)
    assert not any(m.replica.is_founder for m in world.machines.values() if m.replica)
    three.kill(power_cut=False)
    one.kill(power_cut=False)
    one.start()
    world.run(world.now + 3_000_000)
    three.wipe()
    three.start()
    world.run(world.now + 5_000_000)
    assert any(m.leads for m in world.machines.values())


def test_a_first_voter_that_is_restarted_before_it_votes_needs_no_other_but_a_founder() -> None:
    """Its log says which peers it has met, and that it has never voted. The third one may be dead by then."""
    world = World(
        3, dataclasses.replace(Plan.calm(replicas=3, clients=2), members=True)
    )  # with the wait for later members
    one, two, three = (world.machines[id_] for id_ in (1, 2, 3))
    one.start()
    one.kill(power_cut=False)
    two.start()
    three.start()
    world.run(world.now + 2_000_000)
    one.start()
    world.run(world.now + 500_000)
    one.kill(power_cut=False)
    world.run(world.now + 5_000_000)
    assert two.leads or three.leads
    three.kill(power_cut=False)
    one.start()
    world.run(world.now + 5_000_000)
    assert one.leads or two.leads


def with_a_first_state() -> tuple[World, Machine, Machine, Machine]:
    """A cell of three that has voted, its leader and followers. The last one's disk is again as it was formatted."""
    world = World(5, Plan.calm(replicas=3, clients=1))
    first = {id_: machine.fs.copy() for id_, machine in world.machines.items()}
    world.begin()
    world.run(world.now + 3_000_000)
    leader = next(m for m in world.machines.values() if m.leads)
    other, old = (m for m in world.machines.values() if m is not leader)
    old.put_back(first[old.id])
    return world, leader, other, old


def test_the_first_state_of_a_disk_votes_no_more_once_a_peer_has_refused_it() -> None:
    """Another peer may have seen none of its votes, and accept the disk by its number."""
    world, leader, other, old = with_a_first_state()
    cut(world, leader.id, other.id)
    world.run(world.now + 1_000_000)
    old.start()
    world.run(world.now + 5_000_000)
    assert old.replica is None or not old.replica.admitted


@pytest.mark.parametrize("is_refused", [False, True])
def test_no_timeout_overrules_the_refusal_of_an_empty_disk(is_refused: bool) -> None:
    """A founder that knows the disk lets it vote after a wait, but not if another peer has seen a vote that it lacks."""
    admission = Admission([2, 3], fresh=True, timeout=1_000_000, timeout_if_known=1_000_000)
    if is_refused:
        admission.refused(2, "this disk has voted before")
    admission.disk_accepted(3)
    admission.is_known()
    for now in range(0, 10_000_000, 10_000):
        admission.tick(now)
    assert admission.ended() != is_refused


def test_a_refusal_of_an_empty_disk_outlives_a_restart() -> None:
    """The peer that knows its votes may be down by then, and another one would accept the disk by its number."""
    world, leader, other, old = with_a_first_state()
    cut(world, other.id, old.id)
    old.start()
    world.run(world.now + 1_000_000)
    leader.kill(power_cut=True)
    old.kill(power_cut=True)
    world.network.heal()
    old.start()
    world.run(world.now + 10_000_000)
    assert old.replica is None or not old.replica.admitted


def test_a_new_cell_begins_when_each_first_voter_has_met_each_other_one() -> None:
    """Otherwise one of them could accept the emptied disk of another one, whose votes it has never seen."""
    world = World(3, Plan.calm(replicas=5, clients=0))
    cut(world, 4, 5)
    for machine in world.machines.values():
        machine.start()
    world.run(world.now + 5_000_000)
    assert not any(m.replica.admitted for m in world.machines.values() if m.replica)
    assert world.machines[1].replica is not None
    assert "waiting for replicas 4 and 5 to be up and connected to all other replicas" in why_not_ready(
        world.machines[1].replica
    )
    world.network.heal()
    world.run(world.now + 3_000_000)
    assert all(m.replica.admitted for m in world.machines.values() if m.replica)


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
