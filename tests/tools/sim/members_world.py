"""Membership changes in a simulated cell."""

import dataclasses

from synod.base import SECOND, Change, Configuration
from synod.sim import Plan
from synod.tools.sim import World
from synod.tools.sim._machine import Machine  # a test of the simulator may open its machines

CALM = Plan.calm(replicas=3, clients=2)


def busy(replicas: int = 3, seed: int = 5) -> World:
    """A cell that has served its clients for a while."""
    world = World(seed, dataclasses.replace(CALM, replicas=replicas))
    world.begin()
    world.run(world.now + 3 * SECOND)
    return world


def leader_of(world: World) -> Machine:
    return next(m for m in world.machines.values() if m.running and m.replica and m.replica.paxos.serving)


def ask(world: World, after: Configuration, *, moves: bool = False) -> Change:
    """The leader is asked for other members; gives the change once it is proposed."""
    leader = leader_of(world)
    assert leader.replica is not None
    change = Change(after, leader.replica.configuration.digest(), world.rng.randbytes(16), moves)
    leader.replica.change_members(change, leader.now())
    leader.drain()
    return change


def make(world: World, after: Configuration, *, moves: bool = False) -> None:
    """The same, and it is made."""
    ask(world, after, moves=moves)
    for _ in range(100):
        if world.members.generation == after.generation:
            return world.run(world.now + SECOND)
        world.run(world.now + SECOND // 20)
    raise AssertionError("the change was not made")


def join(world: World, id_: int) -> Machine:
    """A new replica is added and started."""
    make(world, world.members.added(id_, f"127.0.0.1:{7000 + id_}"))
    world.run(world.now + 2 * SECOND)
    return world.machines[id_]


def promote(world: World, machine: Machine) -> None:
    make(world, world.members.promoted(machine.id, machine.disk))


def end(world: World) -> None:
    world.heal()
    world.demand_progress()
    world.check_histories()
