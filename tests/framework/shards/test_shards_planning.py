"""What the planner does about an instance that counts as lost, with the real client in simulated time."""

import asyncio

import pytest

import synod
from synod.formats.services import Instance
from synod.framework.directory import KeyRules
from synod.framework.shards import Ownership, ProbeResult
from synod.sim import Plan, Simulation, run

SHARDS = 4


async def ask(instance: Instance) -> ProbeResult:
    return ProbeResult.REFUSED if instance.name == "deaf" else ProbeResult.ANSWERED


async def appears(cell: synod.Cell, path: str) -> None:
    async for change in cell.watch(path):
        if change.stat is not None:
            return


@pytest.mark.parametrize("fenced", [False, True])
def test_the_locks_of_a_lost_instance_are_broken_only_if_the_service_is_fenced(fenced):
    """It may live, and write to its keys until it hears of the loss. Only a store that checks tokens prevents that."""
    is_held: list[bool] = []
    owners: set[str | None] = set()

    def scenario(world: Simulation) -> None:
        async def deaf(hosts: str) -> None:
            """Live, hold all shards, and follow no table."""
            async with synod.connect(hosts) as cell:
                await cell.create(
                    "/shards/shop/instances/deaf", Instance("", "c:1").encode(), ephemeral=True, makepath=True
                )
                locks = [cell.lock(f"/shards/shop/owners/{number:03x}") for number in range(SHARDS)]
                for lock in locks:
                    await lock.acquire()
                await cell.create("/ready")
                await asyncio.sleep(10.0)
                is_held.extend(lock.held for lock in locks)
                await cell.create("/done")

        async def other(hosts: str, name: str) -> None:
            async with synod.connect(hosts) as cell:
                await appears(cell, "/ready")
                ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), name, fenced=fenced, count=SHARDS)
                await ownership.agree()
                await ownership.start(Instance(name, f"{name}:1"), ask)
                await appears(cell, "/done")
                owners.update(ownership.directory.table.instances)
                await ownership.close()

        world.process(deaf, world.hosts)
        world.process(other, world.hosts, "a")
        world.process(other, world.hosts, "b")

    assert run(scenario, seed=1, plan=Plan.calm(replicas=1)).violation is None
    assert is_held == [not fenced] * SHARDS
    assert owners == {"a", "b"}
