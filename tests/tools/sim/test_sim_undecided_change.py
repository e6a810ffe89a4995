"""A replica starts while some disk holds a change of the members that is accepted, and not known to be chosen."""

from __future__ import annotations

from dataclasses import replace

import pytest
from test_sim_members import CALM, ask, busy, end, join, leader_of, make, promote

from synod.base import MILLISECOND, SECOND, Micros
from synod.core.replica import decode_message, encode_message
from synod.core.storage import MemoryFileSystem
from synod.sim import World
from synod.tools.sim._machine import Machine  # a test of the simulator may open its machines


def cut(world: World, a: int, b: int) -> None:
    world.network.cut[a, b] = world.network.cut[b, a] = None
    world.network.disconnect(a, b)


def test_a_change_that_was_never_chosen_does_not_delay_the_next_leader() -> None:
    """A dead leader is replaced at once. The hello of a former leader has told a restarted voter of a change that lost."""
    world = busy()
    world.quiet = True
    world.run(world.now + SECOND)
    former = leader_of(world)
    for voter in world.members.voters:
        world.network.cut[former.id, voter] = None
    ask(world, world.members.added(4, "127.0.0.1:7004"))
    world.run(world.now + 50 * MILLISECOND)
    former.kill(power_cut=False)
    world.network.heal()
    world.run(world.now + SECOND)
    leader = leader_of(world)
    third = next(m for m in world.machines.values() if m not in (former, leader))
    third.kill(power_cut=False)
    cut(world, former.id, leader.id)
    third.start()
    former.start()
    world.run(world.now + 50 * MILLISECOND)
    world.network.heal()
    world.run(world.now + 3 * SECOND // 2)
    assert world.members.generation == 0
    leader_of(world).kill(power_cut=False)
    world.run(world.now + SECOND // 2)
    assert any(machine.leads for machine in world.machines.values())
    world.quiet = False
    end(world)


def before_a_promotion(*, holds_it: bool) -> tuple[World, Machine]:
    """Put back a copy from before a promotion was chosen. The other old voter has accepted the promotion, and nothing since.

    Returns the world and the machine with the copy. Its link to the promoted replica, which leads, is cut.
    """
    world = World(5, replace(CALM, replicas=2))
    world.begin()
    world.run(world.now + 3 * SECOND)
    new = join(world, 3)
    world.quiet = True
    world.run(world.now + SECOND)
    old = leader_of(world)
    other = world.machines[3 - old.id]
    world.set_distance(old.id, other.id, 40 * MILLISECOND)
    old.keep_image()
    ask(world, world.members.promoted(new.id, new.disk))
    world.run(world.now + 15 * MILLISECOND)
    if holds_it:
        old.keep_image()
    while not world.members.votes(new.id, 1, new.disk):
        world.run(world.now + MILLISECOND)
    cut(world, other.id, old.id)
    cut(world, other.id, new.id)
    world.set_distance(old.id, other.id, 0)
    world.quiet = False
    world.run(world.now + 3 * SECOND)
    if old.replica is not None and old.leads:
        old.replica.hand_over(old.now(), new.id)
    world.run(world.now + 2 * SECOND)
    assert leader_of(world) is new

    old.hurt = True
    assert old.image is not None
    old.put_back(old.image)
    del world.network.cut[old.id, other.id], world.network.cut[other.id, old.id]
    cut(world, old.id, new.id)  # the server calls again within half a second
    return world, old


def test_a_copy_that_holds_an_undecided_promotion_waits_for_the_promoted_replica() -> None:
    """Each slot has one value. The other old voter knows as little as the copy, and the two are a quorum of the new voters."""
    world, old = before_a_promotion(holds_it=True)
    old.start()
    world.run(world.now + 400 * MILLISECOND)
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert "must not vote until it is re-admitted" in str(old.gone)
    end(world)


@pytest.mark.parametrize("pause", [0, 6 * SECOND])
def test_a_copy_that_misses_a_promotion_waits_after_a_pause_too(pause: Micros) -> None:
    """Each slot has one value. A process that stands still at its start can learn of no later members in that time."""
    world, old = before_a_promotion(holds_it=False)
    old.start()
    old.paused_until = world.now + pause
    world.wake_at(old, old.paused_until + 1)
    world.run(old.paused_until)
    world.run(world.now + 400 * MILLISECOND)
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert "must not vote until it is re-admitted" in str(old.gone)
    end(world)


def test_a_copy_that_misses_a_promotion_waits_after_a_broken_connection_too() -> None:
    """Each slot has one value. The peer whose hello has told of the promotion is back a moment later."""
    world, old = before_a_promotion(holds_it=False)
    old.start()
    world.run(world.now + 50 * MILLISECOND)
    other = 3 - old.id
    assert old.replica is not None
    assert other in old.replica.peers.heard
    cut(world, old.id, other)
    world.run(world.now + 100 * MILLISECOND)
    del world.network.cut[old.id, other], world.network.cut[other, old.id]
    world.run(world.now + 330 * MILLISECOND)
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert "must not vote until it is re-admitted" in str(old.gone)
    end(world)


def test_a_copy_that_becomes_the_only_voter_waits_for_later_members() -> None:
    """Each slot has one value. The removed voter was down since, and helps the copy to the removal and no further."""
    world = World(5, replace(CALM, replicas=2, members=True))
    world.begin()
    world.drop_events("operator", "fault")
    world.run(world.now + 4 * SECOND)
    world.quiet = True
    world.run(world.now + SECOND)
    old = leader_of(world)
    removed = world.machines[3 - old.id]
    world.set_distance(old.id, removed.id, 40 * MILLISECOND)
    ask(world, world.members.removed(removed.id))
    world.run(world.now + 15 * MILLISECOND)
    old.keep_image()
    while removed.id in world.members.voters:
        world.run(world.now + MILLISECOND)
    removed.kill(power_cut=False)
    world.set_distance(old.id, removed.id, 0)
    world.run(world.now + SECOND)
    later = [join(world, id_) for id_ in (3, 4)]
    for machine in later:
        promote(world, machine)
        cut(world, removed.id, machine.id)

    old.hurt = True
    assert old.image is not None
    old.put_back(old.image)
    for machine in later:
        cut(world, old.id, machine.id)  # the server calls again within half a second
    removed.start()
    old.start()
    world.run(world.now + 400 * MILLISECOND)
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert "must not vote until it is re-admitted" in str(old.gone)
    world.quiet = False
    end(world)


def test_a_copy_that_misses_a_promotion_waits_after_a_late_hello_too() -> None:
    """Each slot has one value. A proxy has kept a hello of the second connection since before the promotion."""
    world, old = before_a_promotion(holds_it=False)
    other = world.machines[3 - old.id]
    assert other.replica is not None
    late = replace(decode_message(other.replica.hello(old.id)), changes=1)
    old.start()
    world.run(world.now + 50 * MILLISECOND)
    world.network.hear_late(old.id, other.id, encode_message(late))
    world.run(world.now + 430 * MILLISECOND)
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert "must not vote until it is re-admitted" in str(old.gone)
    end(world)


def test_a_copy_of_a_newly_formatted_disk_waits_for_later_voters() -> None:
    """Each slot has one value. The other first voters have never seen a vote of that disk, and accept the copy."""
    world = World(6, CALM)
    old = world.machines[3]
    formatted = old.fs.copy()
    world.begin()
    while not all(m.replica is not None and m.replica.is_founder for m in world.machines.values()):
        world.run(world.now + MILLISECOND)
    old.kill(power_cut=False)
    world.run(world.now + 3 * SECOND)
    for id_ in (4, 5):
        promote(world, join(world, id_))
    world.quiet = True
    leader = leader_of(world)
    assert leader.replica is not None
    leader.replica.hand_over(leader.now(), 4)
    world.run(world.now + 2 * SECOND)
    assert leader_of(world).id == 4
    for first in (1, 2):
        for other in (3, 4, 5):
            cut(world, first, other)
    old.start()
    world.quiet = False
    world.run(world.now + 5 * SECOND)
    assert leader_of(world).id >= 4

    old.hurt = True
    old.put_back(formatted)
    for first, later in ((1, 4), (2, 5)):
        del world.network.cut[old.id, first], world.network.cut[first, old.id]
        cut(world, old.id, later)  # the server calls again within half a second
    old.start()
    world.run(world.now + 350 * MILLISECOND)
    for later in (4, 5):
        del world.network.cut[old.id, later], world.network.cut[later, old.id]
    world.run(world.now + 3 * SECOND)
    assert old.refused
    end(world)


def test_a_copy_that_is_still_writing_a_fetched_promotion_waits_for_the_promoted_replica() -> None:
    """Each slot has one value. Until its sync ends, the copy knows as many changes as its peer, and only the old voters."""
    world = World(5, replace(CALM, replicas=2))
    world.begin()
    world.run(world.now + 3 * SECOND)
    new = join(world, 3)
    world.quiet = True
    world.run(world.now + SECOND)
    old = leader_of(world)
    other = world.machines[3 - old.id]
    world.set_distance(old.id, other.id, 40 * MILLISECOND)
    old.keep_image()
    ask(world, world.members.promoted(new.id, new.disk))
    while not world.members.votes(new.id, 1, new.disk):
        world.run(world.now + MILLISECOND)
    cut(world, other.id, old.id)
    world.set_distance(old.id, other.id, 0)
    world.run(world.now + 3 * SECOND)
    if old.replica is not None and old.leads:
        old.replica.hand_over(old.now(), new.id)
    world.run(world.now + 2 * SECOND)
    assert leader_of(world) is new
    cut(world, other.id, new.id)
    world.quiet = False
    world.run(world.now + 3 * SECOND)

    old.hurt = True
    assert old.image is not None
    old.put_back(old.image)
    del world.network.cut[old.id, other.id], world.network.cut[other.id, old.id]
    cut(world, old.id, new.id)  # the server calls again within half a second
    old.start()
    old.hangs_until = world.now + 350 * MILLISECOND
    world.run(world.now + 300 * MILLISECOND)
    assert old.replica is not None
    assert old.replica.paxos.only_learns
    world.run(world.now + 100 * MILLISECOND)
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert "must not vote until it is re-admitted" in str(old.gone)
    end(world)


def test_a_copy_waits_for_later_voters_although_a_removed_voter_with_an_emptied_disk_accepts_it() -> None:
    """Each slot has one value. The removed voter has forgotten the later changes, and the third voter has missed them."""
    world = World(6, replace(CALM, replicas=2, members=True))
    world.begin()
    world.drop_events("operator", "fault")
    world.run(world.now + 4 * SECOND)
    world.quiet = True
    removed = leader_of(world)
    behind = 3 - removed.id
    world.install(3, 1)
    old = world.machines[3]
    formatted = old.fs.copy()
    cut(world, behind, old.id)
    make(world, world.members.added(old.id, "127.0.0.1:7003"))
    old.start()
    world.run(world.now + SECOND)
    promote(world, old)
    for other in (removed.id, 4):
        cut(world, behind, other)
    promote(world, join(world, 4))
    leader = leader_of(world)
    assert leader.replica is not None
    leader.replica.hand_over(leader.now(), 4)
    world.run(world.now + SECOND)
    make(world, world.members.removed(removed.id))
    world.quiet = False
    world.run(world.now + 3 * SECOND)

    removed.wipe()
    old.hurt = True
    old.put_back(formatted)
    del world.network.cut[old.id, behind], world.network.cut[behind, old.id]
    cut(world, old.id, 4)  # the server calls again within half a second
    removed.start()
    old.start()
    world.run(world.now + 390 * MILLISECOND)
    assert old.replica is not None
    assert old.replica.paxos.only_learns
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert "must not vote until it is re-admitted" in str(old.gone)
    end(world)


def founded(world: World, old: Machine) -> None:
    """Begin a cell, and stop one of its founders before the first vote."""
    world.begin()
    world.drop_events("operator", "fault")
    world.quiet = True
    while not all(m.replica is not None and m.replica.is_founder for m in world.machines.values()):
        world.run(world.now + MILLISECOND)
    old.kill(power_cut=False)
    world.run(world.now + 3 * SECOND)


def put_back_beside_an_emptied_voter(world: World, old: Machine, copy: MemoryFileSystem) -> None:
    """Let replicas 4 and 5 take the place of 1, unknown to 2. Then 2 and the emptied 1 reach a copy of 3 before them."""
    for other in (1, 3, 4, 5):
        cut(world, 2, other)
    if old.replica is None:
        old.start()
    world.run(world.now + 3 * SECOND)
    for id_ in (4, 5):
        promote(world, join(world, id_))
    leader = leader_of(world)
    assert leader.replica is not None
    leader.replica.hand_over(leader.now(), 4)
    world.run(world.now + SECOND)
    make(world, world.members.removed(1))
    world.quiet = False
    world.run(world.now + SECOND)

    removed = world.machines[1]
    removed.wipe()
    old.hurt = True
    old.put_back(copy)
    del world.network.cut[old.id, 2], world.network.cut[2, old.id]
    for later in (4, 5):
        cut(world, removed.id, later)  # no member calls a removed replica
        cut(world, old.id, later)  # the server calls again within half a second
    removed.start()
    old.start()
    world.run(world.now + 390 * MILLISECOND)
    assert old.replica is not None
    assert old.replica.paxos.only_learns or not old.replica.admitted
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert old.refused
    end(world)


@pytest.mark.parametrize("copied", ["formatted", "founder"])
def test_a_copy_without_a_vote_waits_for_later_voters_although_an_emptied_disk_accepts_it(copied: str) -> None:
    """Each slot has one value. The founder that accepts the copy has seen neither its votes nor a change of the members."""
    world = World(6, replace(CALM, members=True))
    old = world.machines[3]
    formatted = old.fs.copy()
    founded(world, old)
    put_back_beside_an_emptied_voter(world, old, formatted if copied == "formatted" else old.fs.copy())


def test_a_copy_that_is_no_founder_does_not_trust_the_first_disk_that_it_meets() -> None:
    """Each slot has one value. Power failed before the replica had written down the true disk of the removed voter."""
    world = World(12, replace(CALM, members=True))
    old = world.machines[3]
    cut(world, 1, old.id)
    world.begin()
    world.drop_events("operator", "fault")
    world.quiet = True
    world.run(world.now + 2 * SECOND)
    old.hangs_until = world.now + 200 * MILLISECOND
    world.network.heal()
    while not all(m.replica is not None and m.replica.is_founder for m in world.machines.values()):
        world.run(world.now + MILLISECOND)
    old.kill(power_cut=True)
    world.run(world.now + 2 * SECOND)
    assert leader_of(world).id == 2, "a ballot of replica 1 in the copy's log would show that its disk was emptied"
    cut(world, 1, old.id)
    old.start()
    world.run(world.now + 2 * SECOND)
    assert old.replica is not None
    assert old.replica.peers.history.disk_of(1) is None
    cut(world, 2, 1)
    cut(world, 2, old.id)
    old.keep_image()
    assert old.image is not None
    del world.network.cut[old.id, 1], world.network.cut[1, old.id]
    put_back_beside_an_emptied_voter(world, old, old.image)
