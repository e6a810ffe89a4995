"""A follower passes the writes of its clients on to whichever replica leads."""

import asyncio

import synod
from synod.base import MILLISECOND, SECOND
from synod.sim import Plan, Simulation
from synod.tools.sim import World


def test_a_write_that_the_leader_never_got_goes_to_the_next_one():
    """The client stays connected and gets its answer."""
    world = World(0, Plan.calm(replicas=3, clients=0))
    world.begin()
    world.run(3 * SECOND)
    leader = next(machine for machine in world.machines.values() if machine.replica.paxos.serving)
    follower = next(machine for machine in world.machines.values() if machine is not leader)
    steps = []

    async def write():
        async with synod.connect(f"replica-{follower.id}:2181") as cell:
            await cell.create("/first")
            world.network.cut[follower.id, leader.id] = None
            steps.append("sent")
            steps.append(await cell.create("/second"))
            await asyncio.sleep(60)

    Simulation(world).process(write, forever=True)
    for _ in range(1_000):
        if not steps:
            world.run(world.now + MILLISECOND)
    world.run(world.now + 20 * MILLISECOND)
    assert steps == ["sent"]
    leader.kill(power_cut=False)
    world.run(world.now + 2 * SECOND)
    assert steps == ["sent", "/second"]
