"""A simulated cell with an edge site, whose link a test cuts and restores."""

from dataclasses import replace

from synod.base import SECOND, Change
from synod.sim import Plan
from synod.tools.sim import World
from synod.tools.sim._machine import Machine  # a test of the simulator may open its machines

SITE = 4
"""The observer at the site."""
PLAN = replace(Plan.calm(replicas=3, clients=0), delay=20_000, heartbeat=100_000)
"""Round trips of 20 ms."""
SNAPSHOTS = replace(PLAN, snapshots=True, small=True)


def with_site(seed: int, plan: Plan) -> World:
    """A cell with an observer."""
    world = World(seed, plan)
    world.begin()
    world.run(world.now + 2 * SECOND)
    leader = next(m for m in world.machines.values() if m.running and m.replica and m.replica.paxos.serving)
    assert leader.replica is not None
    before = leader.replica.configuration
    after = before.added(SITE, "127.0.0.1:7004", "observer")
    leader.replica.change_members(Change(after, before.digest(), world.rng.randbytes(16)), leader.now())
    leader.drain()
    world.run(world.now + 3 * SECOND)
    assert world.machines[SITE].replica is not None
    return world


def site(world: World) -> Machine:
    return world.machines[SITE]


def cut(world: World, *, told: bool) -> None:
    """Nothing passes between the site and the voters; `told`: the connections close as well."""
    for other in (1, 2, 3):
        world.network.cut[SITE, other] = world.network.cut[other, SITE] = None
        if told:
            world.network.disconnect(SITE, other)


def mend(world: World) -> None:
    world.network.heal()
    for other in (1, 2, 3):
        world.after(1_000, "connect", SITE, other)
