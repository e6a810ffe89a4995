"""Disks that are slow, hang or are full for long: the cell goes on, and nothing piles up before them."""

import itertools
from dataclasses import replace
from typing import Any

import pytest

from synod.base import MILLISECOND, SECOND, Micros
from synod.core.paxos import PaxosOptions
from synod.core.replica import DiskWrite, ReplicaOptions
from synod.sim import Plan
from synod.tools.sim import World
from synod.tools.sim._machine import Machine  # a test of the simulator may open its machines
from synod.wire import Create

CALM = Plan.calm(replicas=3, clients=2)


class SlowDisks(World):
    """A world in which each sync of some machines takes as long as the test says."""

    sync: Micros = 0
    slow: tuple[int, ...] = ()

    def after(self, delay: Micros, kind: str, *arguments: Any) -> None:
        """See `Schedule`."""
        is_slow = self.sync and kind == "disk" and arguments[0] in self.slow
        super().after(self.sync if is_slow else delay, kind, *arguments)


def leader_of(world: World) -> Machine | None:
    return next((m for m in world.machines.values() if m.running and m.replica and m.replica.paxos.serving), None)


def follower_of(world: World) -> Machine:
    return next(m for m in world.machines.values() if m is not leader_of(world))


def waiting(machine: Machine) -> list[DiskWrite]:
    """The writes that the disk has not finished."""
    thread = machine.disk_thread
    assert thread is not None
    return [job for job in (*thread._waiting, *thread._busy) if isinstance(job, DiskWrite)]


@pytest.mark.parametrize(("sync_ms", "slow"), [(300, (1, 2, 3)), (1_500, (1, 2, 3)), (1_200, (2, 3))])
def test_a_cell_whose_disks_are_slow_keeps_its_leader_and_elects_another_one(
    sync_ms: int, slow: tuple[int, ...]
) -> None:
    """A write waits for the one before it, and a ballot for two disks: that takes longer than the election timeout."""
    world = SlowDisks(1, CALM)
    world.begin()
    world.run(world.now + 3 * SECOND)
    world.sync, world.slow = sync_ms * MILLISECOND, slow
    world.run(world.now + 20 * SECOND)  # at first each disk seems to hang
    leader = leader_of(world)
    assert leader is not None
    finished = sum(client.finished for client in world.clients.values())
    world.run(world.now + 15 * SECOND)
    assert leader_of(world) is leader
    assert sum(client.finished for client in world.clients.values()) > finished + 5
    leader.kill(power_cut=False)
    world.run(world.now + 8 * world.sync + 2 * SECOND)
    assert leader_of(world) not in (None, leader)
    world.sync = 0
    world.heal()
    world.demand_progress()
    world.check_histories()


def test_a_write_that_waits_behind_other_syncs_is_no_sign_of_a_hung_disk() -> None:
    """Each sync takes less than three election timeouts. A new segment, or a snapshot's commit, takes several syncs."""
    world = World(1, CALM)
    world.begin()
    world.run(world.now + 3 * SECOND)
    for machine in world.machines.values():
        machine.sync_takes = 1_400 * MILLISECOND
    world.run(world.now + 40 * SECOND)  # at first each disk seems to hang
    leader = leader_of(world)
    assert leader is not None
    assert leader.replica is not None
    ballot, mark = leader.replica.paxos.ballot, leader.replica.paxos.chosen_mark
    world.run(world.now + 90 * SECOND)
    assert leader_of(world) is leader
    assert leader.replica.paxos.ballot == ballot
    assert leader.replica.paxos.chosen_mark > mark + 5
    leader.hangs_until = world.now + 30 * SECOND
    world.run(world.now + 4 * SECOND)
    assert leader_of(world) is not leader


def writes_on(world: World, within: Micros) -> bool:
    """Whether, after this time, the cell has a leader that stays and has slots chosen."""
    world.run(world.now + within)
    leader = leader_of(world)
    if leader is None or leader.replica is None:
        return False
    mark = leader.replica.paxos.chosen_mark
    world.run(world.now + 3 * SECOND)
    return leader_of(world) is leader and leader.replica.paxos.chosen_mark > mark


@pytest.mark.parametrize(
    ("replicas", "rate", "size", "slots"),
    [(3, 1_250_000, 900_000, 1), (5, 650_000, 900_000, 1), (3, 15_000, 20_000, 1), (3, 1_000_000, 900_000, 4)],
)
def test_large_writes_do_not_stop_a_cell_whose_disks_have_little_throughput(
    monkeypatch: pytest.MonkeyPatch, replicas: int, rate: int, size: int, slots: int
) -> None:
    """A new leader's promise is quick, and the open slots that it writes again are not: it must not stand down for them."""
    monkeypatch.setattr(Plan, "options", lambda *_: ReplicaOptions(paxos=PaxosOptions(in_flight_slots_max=slots)))
    world = World(1, replace(Plan.calm(replicas=replicas, clients=slots), throttled=rate))
    world.begin()
    world.run(world.now + 3 * SECOND)
    if slots > 1:
        follower_of(world).kill(power_cut=False)  # each quorum has the leader, which writes all open slots at once
        world.run(world.now + SECOND)
    for client in world.clients.values():
        client.ask(Create(f"/large{client.id}", bytes(size)), lambda *_: None)
    assert writes_on(world, within=(6 if slots == 1 else 30) * SECOND)


def test_a_disk_that_was_slow_for_a_large_write_hangs_as_soon_as_ever_with_a_small_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader stands down within an election timeout and a tick."""
    monkeypatch.setattr(Plan, "options", lambda *_: ReplicaOptions())
    world = World(1, replace(CALM, throttled=650_000))
    world.begin()
    world.run(world.now + 3 * SECOND)
    world.clients[1].ask(Create("/large", bytes(900_000)), lambda *_: None)
    assert writes_on(world, within=6 * SECOND)
    leader = leader_of(world)
    assert leader is not None
    leader.hangs_until = world.now + 30 * SECOND
    world.run(world.now + SECOND)
    assert leader_of(world) is not leader


def test_the_backlog_of_a_hanging_disk_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a follower keeps all that the cell writes in memory, for as long as its disk hangs."""
    options = Plan.options

    def limited(self: Plan, build: int = 0) -> ReplicaOptions:
        return replace(options(self, build), unwritten_bytes_max=4_000, log_block_bytes=100)

    monkeypatch.setattr(Plan, "options", limited)
    world = World(3, CALM)
    world.begin()
    world.run(world.now + 3 * SECOND)
    hung = follower_of(world)
    hung.hangs_until = world.now + 30 * SECOND
    world.run(world.now + 15 * SECOND)
    assert hung.replica is not None
    assert hung.replica.paxos.abstaining
    writes = len(waiting(hung))
    served = {client.id: client.finished for client in world.clients.values()}
    world.run(world.now + 15 * SECOND)
    assert len(waiting(hung)) == writes
    assert all(client.finished > served[client.id] for client in world.clients.values()), "its clients move"
    world.run(world.now + 3 * SECOND)
    assert not hung.replica.paxos.abstaining
    world.heal()
    world.demand_progress()
    world.check_histories()


def test_a_disk_that_is_full_for_long_has_no_queue_of_writes() -> None:
    """They would fill it again as soon as there is room."""
    world = World(11, CALM)
    world.begin()
    world.run(world.now + 3 * SECOND)
    full = follower_of(world)
    full.full_until = 1 << 60
    world.run(world.now + 20 * SECOND)
    assert full.replica is not None
    assert full.replica.paxos.abstaining
    assert len(waiting(full)) <= 2
    full.full_until = 0
    world.run(world.now + 3 * SECOND)
    assert not full.replica.paxos.abstaining
    world.heal()
    world.demand_progress()
    world.check_histories()


def test_a_cell_writes_on_disks_that_are_slow_and_quick_by_turns() -> None:
    """One quick write does not make the next slow one look like a disk that hangs."""
    world = World(1, CALM)
    world.begin()
    world.run(world.now + 3 * SECOND)
    after, turns = world.after, {id_: itertools.cycle((300, 1_000)) for id_ in world.machines}

    def by_turns(delay: Micros, kind: str, *arguments: Any) -> None:
        after(next(turns[arguments[0]]) * MILLISECOND if kind == "disk" else delay, kind, *arguments)

    world.after = by_turns
    assert writes_on(world, within=20 * SECOND)
