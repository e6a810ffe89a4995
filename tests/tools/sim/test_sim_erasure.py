"""A deleted or overwritten value leaves the disk of every replica within three timed snapshots, however quiet the cell."""

import dataclasses
import struct

import pytest
from members_world import leader_of
from site_world import SITE, cut, mend, with_site

from synod.base import SECOND, Micros
from synod.core.replica import ReplicaOptions
from synod.sim import Plan
from synod.tools.sim import World, run_seed
from synod.tools.sim._machine import DIRECTORY, Machine  # a test of the simulator may open its machines
from synod.wire import ConnectRequest, Create, Delete, SetData, encode_connect_request, encode_request, framed

EVERY = 4 * SECOND
"""Stands for the six hours between two timed snapshots."""
DAY = 4 * EVERY

SECRET = b"ada@example.com"
CLOSE_SESSION = framed(struct.pack(">ii", 1, -11))


class Timed(Plan):
    """A plan whose replicas take timed snapshots within a run."""

    every = EVERY

    def options(self, build: int = 0) -> ReplicaOptions:
        return dataclasses.replace(super().options(build), snapshot_every=self.every)


class Hasty(Timed):
    every = SECOND


QUIET = Timed(**dataclasses.asdict(dataclasses.replace(Plan.calm(clients=0), heartbeat=100_000)))


@pytest.fixture
def roomy_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a real disk, a quiet cell does not fill a segment."""
    monkeypatch.setattr(Machine, "_segment_bytes", lambda _: 1 << 18)


def wait(world: World, micros: Micros) -> None:
    world.run(world.now + micros)


def send(world: World, *changes: Create | Delete | SetData) -> None:
    """Make these changes in a session of their own."""
    leader, conn = leader_of(world), world.now
    replica = leader.replica
    replica.client_opened(conn, leader.now())
    connect = framed(encode_connect_request(ConnectRequest(0, 4_000, 0, bytes(16))))
    for data in (connect, b"".join(encode_request(1, change) for change in changes) + CLOSE_SESSION):
        replica.client_data(conn, data, leader.now())
        leader.drain()
        wait(world, SECOND // 10)


def files(machine: Machine) -> dict[str, bytes]:
    return {name: machine.fs.durable_bytes(f"{DIRECTORY}/{name}") for name in machine.fs.list_dir(DIRECTORY)}


def holders(world: World) -> set[int]:
    """The machines that have the secret in any file. It is stored many times over, since sector tags split some copies."""
    return {id_ for id_, machine in world.machines.items() if any(SECRET in data for data in files(machine).values())}


def with_secret(*, in_snapshots: bool) -> World:
    """Three voters and an observer, whose logs have the secret, and perhaps their snapshots too."""
    world = with_site(1, QUIET)
    send(world, Create("/kept", b"kept"), Create("/user", SECRET * 8))
    wait(world, 2 * EVERY if in_snapshots else SECOND)
    assert holders(world) == {1, 2, 3, SITE}
    return world


def restart(machine: Machine) -> None:
    machine.kill(power_cut=True)
    machine.start()


def test_the_time_between_snapshots_leaves_room_for_a_fourth_within_a_day() -> None:
    assert 4 * ReplicaOptions().snapshot_every <= 24 * 3_600 * SECOND


@pytest.mark.usefixtures("roomy_segments")
@pytest.mark.parametrize("in_snapshots", [False, True])
@pytest.mark.parametrize("change", [Delete("/user"), SetData("/user", b"anonymous")])
def test_a_quiet_cell_erases_an_old_value(change: Delete | SetData, in_snapshots: bool) -> None:
    world = with_secret(in_snapshots=in_snapshots)
    send(world, change)
    wait(world, DAY)
    assert holders(world) == set()


@pytest.mark.usefixtures("roomy_segments")
def test_a_cell_that_keeps_writing_erases_an_old_value() -> None:
    world = with_secret(in_snapshots=True)
    send(world, Delete("/user"))
    until = world.now + DAY
    while world.now < until:
        send(world, SetData("/kept", b"again"))
        wait(world, SECOND)
    assert holders(world) == set()


@pytest.mark.usefixtures("roomy_segments")
def test_replicas_that_restart_between_any_two_timed_snapshots_erase_an_old_value() -> None:
    world = with_secret(in_snapshots=True)
    send(world, Delete("/user"))
    for _ in range(8):
        for machine in world.machines.values():
            restart(machine)
        wait(world, DAY // 8)
    assert holders(world) == set()


@pytest.mark.usefixtures("roomy_segments")
def test_an_observer_that_was_cut_off_erases_the_value_after_it_has_fetched_a_snapshot() -> None:
    world = with_secret(in_snapshots=True)
    cut(world, told=True)
    send(world, Delete("/user"))
    wait(world, DAY)
    assert holders(world) == {SITE}
    mend(world)
    wait(world, DAY)
    assert holders(world) == set()


@pytest.mark.usefixtures("roomy_segments")
def test_an_idle_cell_stops_taking_snapshots_until_the_next_change() -> None:
    world = with_secret(in_snapshots=False)
    wait(world, DAY)
    before = [files(world.machines[id_]) for id_ in (1, 2, 3)], world.counts["snapshot"]
    wait(world, DAY)
    assert ([files(world.machines[id_]) for id_ in (1, 2, 3)], world.counts["snapshot"]) == before
    send(world, Delete("/user"))
    wait(world, DAY)
    assert holders(world) == set()


@pytest.mark.usefixtures("roomy_segments")
def test_a_single_replica_still_survives_a_corrupted_snapshot_after_erasing() -> None:
    world = World(1, dataclasses.replace(QUIET, replicas=1))
    world.begin()
    wait(world, 3 * SECOND)
    send(world, Create("/kept", b"kept"), Create("/user", SECRET * 8), Delete("/user"))
    assert holders(world) == {1}
    wait(world, DAY)
    assert holders(world) == set()
    machine = world.machines[1]
    machine.kill(power_cut=True)
    machine.fs.rot(f"{DIRECTORY}/{max(name for name in files(machine) if name.endswith('.snap'))}", 100)
    machine.start()
    wait(world, 3 * SECOND)
    assert machine.replica.tree.nodes[b"/kept"].data == b"kept"
    assert b"/user" not in machine.replica.tree.nodes


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(n, marks=pytest.mark.thorough) for n in range(3, 300))])
def test_timed_snapshots_keep_every_guarantee_under_faults(seed: int) -> None:
    assert run_seed(seed, Hasty(**dataclasses.asdict(World(seed).plan))).violation is None
