"""A leader whose disk hangs: it must not stay in office only because it still talks."""

from dataclasses import replace

from synod.base import SECOND
from synod.sim import Plan
from synod.tools.sim import World
from synod.tools.sim._machine import Machine  # a test of the simulator may open its machines

CALM = Plan.calm(replicas=3, clients=3)


def leader_of(world: World) -> Machine | None:
    return next((m for m in world.machines.values() if m.replica and m.replica.paxos.role == "leader"), None)


def test_a_leader_whose_disk_hangs_is_replaced_and_follows_when_it_goes_on() -> None:
    """It stands down within an election timeout and a tick; the others choose without it; nothing is lost."""
    world = World(6, CALM)
    world.begin()
    world.run(world.now + 3 * SECOND)
    hung = leader_of(world)
    assert hung is not None
    hung.disk_thread.waits_for_room = True  # nothing that it writes gets done
    world.run(world.now + 3 * SECOND)
    new = leader_of(world)
    assert new is not None
    assert new is not hung
    assert hung.replica is not None
    assert hung.replica.paxos.role == "follower"
    done = {client.id: client.finished for client in world.clients.values()}
    world.run(world.now + 5 * SECOND)
    assert sum(client.finished for client in world.clients.values()) > sum(done.values())
    hung.retry()
    world.run(world.now + 3 * SECOND)
    world.heal()
    world.demand_progress()
    world.check_histories()


def test_a_replica_that_hears_a_quorum_learns_from_peers_whose_disks_work() -> None:
    """It becomes the leader, although one of its peers never sends the missing slots."""
    world = World(3, replace(Plan.calm(replicas=5, clients=3), small=True))  # little is kept in memory
    machines, network = world.machines, world.network
    world.begin()
    world.run(world.now + 2 * SECOND)
    machines[1].kill(power_cut=False)
    world.run(world.now + 10 * SECOND)
    dead = leader_of(world)
    assert dead is not None
    hung, one, other = (machine for machine in machines.values() if machine.id not in (1, dead.id))
    dead.kill(power_cut=False)
    for a, b in ((one.id, other.id), (one.id, hung.id), (other.id, hung.id)):
        network.cut[a, b] = network.cut[b, a] = None
        network.disconnect(a, b)
    hung.hangs_until = world.now + 1000 * SECOND
    network.slow_ways[one.id, 1] = network.slow_ways[other.id, 1] = 5
    world.run(world.now + SECOND)
    machines[1].start()
    patience = world.now + 20 * SECOND
    while leader_of(world) is not machines[1]:
        assert world.now < patience
        world.run(world.now + SECOND)
