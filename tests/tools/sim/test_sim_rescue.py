"""At any moment of a simulated cell under faults, the survivor that ranks first has every acknowledged write."""

from dataclasses import fields, replace
from pathlib import Path

import pytest

from synod.base import MILLISECOND, SECOND
from synod.core.rescue import Survivor, replay
from synod.core.storage import read_directory
from synod.tools.backup._rescue import _replay
from synod.tools.sim import World
from synod.tools.sim._machine import DIRECTORY, Machine

Groups = dict[int, tuple[int, int]]
"""The last applied group of requests from each replica. Groups apply in order, and are acknowledged when they apply."""


def unstable_world(seed: int) -> World:
    """Make a cell with sound disks, several slots in flight, lost messages and many elections."""
    plan = World(seed).plan
    off = {field.name: False for field in fields(plan) if isinstance(getattr(plan, field.name), bool)}
    off |= {field.name: 0.0 for field in fields(plan) if isinstance(getattr(plan, field.name), float)}
    on = dict.fromkeys(("crashes", "pauses", "partitions", "hand_overs", "snapshots"), True)
    sizes = {"replicas": 3, "clients": 6, "in_flight": 8, "big_state": 0, "loss": 0.05}
    times = {"delay": 10 * MILLISECOND, "fault_every": 300 * MILLISECOND}
    return World(seed, replace(plan, **off | on | sizes | times))


def from_disk(machine: Machine) -> Survivor:
    return _replay(Path(DIRECTORY), read_directory(machine.fs.copy(), DIRECTORY)).state


def from_memory(machine: Machine) -> Survivor:
    replica = machine.replica
    return replay(replica.tree, replica.entries_in_memory(), replica.paxos.chosen_mark)


def has_all(survivor: Survivor, acknowledged: Groups) -> bool:
    return all(survivor.tree.origins.get(origin, (0, 0)) >= group for origin, group in acknowledged.items())


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 20))])
def test_the_first_survivor_has_every_acknowledged_write(seed: int) -> None:
    """The disks are read whenever a log mixes ballots. In the end, the running replicas save their memory."""
    world, acknowledged = unstable_world(seed), {}
    machines = world.machines.values()
    world.begin()
    for _ in range(6 * SECOND // (5 * MILLISECOND)):
        world.run(world.now + 5 * MILLISECOND)
        replicas = [machine.replica for machine in machines if machine.replica is not None]
        for replica in replicas:
            for origin, group in replica.tree.origins.items():
                acknowledged[origin] = max(group, acknowledged.get(origin, group))
        if any(
            entry.slot > replica.paxos.chosen_mark and entry.ballot < replica.paxos.ballot and replica.paxos.leader
            for replica in replicas
            for entry in replica.paxos.entries
        ):
            survivors = [*map(from_disk, machines)]
            highest = max(survivor.position for survivor in survivors)
            found = [(survivor.position, has_all(survivor, acknowledged)) for survivor in survivors]
            assert (highest, False) not in found
    survivors = [from_disk(machine) if machine.replica is None else from_memory(machine) for machine in machines]
    assert acknowledged
    assert has_all(max(survivors, key=lambda survivor: survivor.position), acknowledged)
