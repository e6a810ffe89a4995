"""The voters do not change while the election after the change would need a replica with a damaged record."""

from dataclasses import replace
from itertools import combinations
from types import SimpleNamespace

import pytest

from synod.base import MILLISECOND, SECOND, ConfigError
from synod.server.http._admin import _stoppable
from synod.tools.sim import World
from synod.tools.sim._machine import (
    DIRECTORY,  # a test of the simulator may open its machines
    Machine,
)
from synod.wire import Delete
from tools.sim.members_world import CALM, ask, end, join, leader_of, make

IN_FLIGHT = 8
"""Slots that a leader proposes at once over distance."""


def distant_cell() -> World:
    """An idle cell of three voters and the learner 4, each at its own site."""
    world = World(0, replace(CALM, clients=1, session_timeout_ms=30_000))
    for a, b in combinations((1, 2, 3, 4), 2):
        world.set_distance(a, b, 40 * MILLISECOND)
    world.begin()
    world.run(world.now + 3 * SECOND)
    join(world, 4)
    world.quiet = True
    world.run(world.now + SECOND)
    return world


def damage_an_unchosen_slot(world: World, hurt: Machine) -> None:
    """The leader proposes slots that no other voter gets, and the record of the last one rots at this machine.

    The leader stays down, unless it is that machine.
    """
    leader, client = leader_of(world), world.clients[1]
    client.move_to(leader)
    world.run(world.now + SECOND)
    for voter in world.members.voters:
        world.network.cut[leader.id, voter] = None
    for number in range(IN_FLIGHT):
        client.ask(Delete(f"/unchosen{number}", -1), lambda _header, _reader: None)
        world.run(world.now + 20 * MILLISECOND)
    world.run(world.now + 50 * MILLISECOND)
    for machine in (leader,) if hurt is leader else (leader, hurt):
        machine.kill(power_cut=True)
    hurt.hurt = True
    for name in hurt.fs.list_dir(DIRECTORY):
        at = hurt.fs.durable_bytes(f"{DIRECTORY}/{name}").find(f"/unchosen{IN_FLIGHT - 1}".encode())
        if at >= 0:
            hurt.fs.rot(f"{DIRECTORY}/{name}", at)
    world.network.heal()
    world.run(world.now + SECOND // 2)
    hurt.start()
    world.run(world.now + SECOND)
    assert hurt.replica is not None
    assert hurt.replica.paxos.unknown


def write_for_a_while(world: World) -> None:
    world.quiet = False
    world.run(world.now + 3 * SECOND)


def test_no_voter_goes_if_the_cell_would_need_a_damaged_one() -> None:
    """The two that stay could never decide the damaged slot, and so never elect a leader. Writes repair it."""
    world = distant_cell()
    hurt = leader_of(world)
    damage_an_unchosen_slot(world, hurt)
    third = next(id_ for id_ in world.members.voters if id_ not in (hurt.id, leader_of(world).id))
    with pytest.raises(ConfigError, match=f"would need replica {hurt.id}, whose log has a corrupted record"):
        ask(world, world.members.removed(third))
    write_for_a_while(world)
    make(world, world.members.removed(third))
    end(world)


def test_the_leader_is_not_stoppable_if_the_election_would_need_a_damaged_voter() -> None:
    """The same holds for a restart as for a removal."""
    world = distant_cell()
    damage_an_unchosen_slot(world, leader_of(world))

    def answer() -> int:
        return _stoppable(
            SimpleNamespace(replica=leader_of(world).replica), SimpleNamespace(query_params={})
        ).status_code

    assert answer() == 503
    write_for_a_while(world)
    assert answer() == 200


def test_a_damaged_voter_may_be_removed() -> None:
    """The others are a quorum without it."""
    world = distant_cell()
    hurt = leader_of(world)
    damage_an_unchosen_slot(world, hurt)
    make(world, world.members.removed(hurt.id))
    write_for_a_while(world)
    end(world)


def test_a_damaged_learner_is_not_promoted() -> None:
    """One voter of three is down. With four voters the next election would need the learner, and fail."""
    world = distant_cell()
    learner = world.machines[4]
    damage_an_unchosen_slot(world, learner)
    with pytest.raises(ConfigError, match="would have no quorum"):
        ask(world, world.members.promoted(4, learner.disk))
    write_for_a_while(world)
    make(world, world.members.promoted(4, learner.disk))
    end(world)
