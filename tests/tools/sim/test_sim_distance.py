"""Replicas at three sites: several slots in flight let more writes through, and change nothing else."""

import asyncio
from dataclasses import replace

import pytest

import synod
from synod.base import MILLISECOND, SECOND
from synod.core.replica import ReplicaOptions
from synod.tools.sim import Plan, Simulation, World, _machine

WRITERS = 12
"""At each site."""
MEASURED_S = 1


def writes(monkeypatch: pytest.MonkeyPatch, far: int) -> int:
    """How many writes come through in a simulated second, 40 ms from site to site, with so many slots in flight."""
    options = Plan.options

    def limited(self: Plan, build: int = 0) -> ReplicaOptions:
        given = options(self, build)
        return replace(given, paxos=replace(given.paxos, in_flight_slots_far=far))

    monkeypatch.setattr(Plan, "options", limited)
    world = World(1, Plan.calm(replicas=3, clients=0))
    for a, b in ((1, 2), (1, 3), (2, 3)):
        world.set_distance(a, b, 40 * MILLISECOND)
    done = [0]

    async def load(simulation: Simulation, replica: int) -> None:
        async def write(cell: synod.Cell, number: int) -> None:
            await cell.create(f"/{replica}-{number}", b"")
            await asyncio.sleep(number / 200)  # clients do not begin at one moment
            while True:
                await cell.set(f"/{replica}-{number}", b"x")
                done[0] += simulation.now > 3

        async with synod.connect(f"replica-{replica}:2181") as cell:
            await asyncio.gather(*(write(cell, number) for number in range(WRITERS)))

    def scenario() -> None:
        simulation = Simulation(world)
        for replica in world.machines:
            simulation.process(load, simulation, replica, forever=True)

    world.scenario = scenario
    world.begin()
    world.run((3 + MEASURED_S) * SECOND)
    for process in world.processes.values():
        process.bury()
    monkeypatch.undo()
    return done[0]


@pytest.mark.slow
def test_several_slots_in_flight_let_more_writes_through(monkeypatch):
    """At 40 ms, requests no longer wait for the slot before their own."""
    one, eight = (writes(monkeypatch, far) for far in (1, 8))
    assert eight > 1.4 * one, (one, eight)


@pytest.mark.parametrize("level", [1, 2])
def test_a_batch_that_outlasts_two_leaders_moves_no_cell_time(monkeypatch, level):
    """It is chosen after the batches of a later leader, with a time that would make every session look silent for a minute."""
    monkeypatch.setattr(_machine, "FEATURE_LEVEL", level)
    world = World(1, replace(Plan.calm(replicas=3, clients=6), in_flight=8))
    world.begin()

    def run_until(happened):
        until = world.now + 5 * SECOND
        while not happened():
            assert world.now < until
            world.run(world.now + MILLISECOND)

    run_until(lambda: all(client.session for client in world.clients.values()))
    world.quiet = True
    world.run(world.now + SECOND)
    old, *rest = sorted(world.machines.values(), key=lambda machine: not machine.leads)
    for client in world.clients.values():
        client.move_to(old)
    world.run(world.now + 60 * SECOND)
    assert old.replica.tree.feature_level == level
    for machine in rest:
        world.network.cut[old.id, machine.id] = world.network.cut[machine.id, old.id] = None
    for client in world.clients.values():
        client.write_now()
        world.run(world.now + 10 * MILLISECOND)
    last_slot = old.replica.disk.slot
    began_ms = old.replica.tree.cell_time_ms
    run_until(lambda: any(machine.replica.tree.cell_time_ms > began_ms for machine in rest))
    second, third = sorted(rest, key=lambda machine: not machine.leads)
    assert second.replica.disk.slot < last_slot
    second.kill(power_cut=False)
    world.network.heal()
    run_until(lambda: third.replica.tree.slot > last_slot)
    assert third.replica.tree.cell_time_ms < began_ms + 10_000


@pytest.mark.parametrize("level", [1, 2])
def test_cell_time_is_logged_though_a_slot_is_always_open(monkeypatch, level):
    """Else each new leader would begin with the time of the one before, and a dead client's session would never end."""
    monkeypatch.setattr(_machine, "FEATURE_LEVEL", level)
    world = World(1, Plan.calm(replicas=3, clients=0))
    for a, b in ((1, 2), (1, 3), (2, 3)):
        world.set_distance(a, b, 40 * MILLISECOND)
    simulation = Simulation(world)

    async def write_steadily() -> None:
        async with synod.connect(simulation.hosts) as cell, asyncio.TaskGroup() as writes:
            while True:
                writes.create_task(cell.set("/", b"x"))
                await asyncio.sleep(0.01)

    process = simulation.process(write_steadily, forever=True)
    world.begin()
    world.run(world.now + 4 * SECOND)
    tree = world.machines[1].replica.tree
    before = tree.cell_time_ms
    world.run(world.now + 3 * SECOND)
    process.bury()
    assert tree.cell_time_ms > before + 2_000
