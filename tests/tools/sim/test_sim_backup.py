"""A backup under load is the state at its slot, and that slot is not older than the request."""

import asyncio
import dataclasses
from types import SimpleNamespace

import pytest

from synod.base import MILLISECOND, SECOND
from synod.core.replica import Backup, DigestReport, encode_message
from synod.core.replica._digests import SLOTS_KEPT_MAX
from synod.core.storage import open_snapshot, parse_snapshot
from synod.core.tree import Tree, summarize
from synod.server.http import _backup as server
from synod.sim import Plan
from synod.tools.sim import World
from synod.tools.sim._machine import (
    DIRECTORY,  # a test of the simulator may open its machines
    Machine,
)
from synod.tools.sim._network import Network

CALM = Plan.calm(replicas=3, clients=4)


def busy(seed: int, plan: Plan = CALM) -> World:
    """A cell that has served its clients for a while."""
    world = World(seed, plan)
    world.begin()
    world.run(world.now + 3 * SECOND)
    return world


def leader_of(world: World) -> Machine:
    return next(m for m in world.machines.values() if m.replica and m.replica.paxos.role == "leader")


def begin(world: World, machine: Machine) -> Backup:
    assert machine.replica is not None
    assert machine.replica.begin_backup(machine.now(), machine.wall_ms())
    machine.drain()
    made = machine.replica.backup
    assert made is not None
    return made


def run_until_complete(world: World, made: Backup) -> None:
    for _ in range(400):
        if made.complete or made.error:
            break
        world.run(world.now + 50 * MILLISECOND)
    assert made.error is None
    assert made.complete


def state_at(world: World, slot: int) -> Tree:
    """The slow twin: every batch that was ever applied, once more."""

    class Nobody:
        origin = boot = 0

        def output(self, *_: object) -> None:
            return None

        watcher = output

        def __getattr__(self, name: str) -> object:
            return lambda *_: None

    tree = Tree(configuration=world.machines[1].configuration.encode())
    for number in range(1, slot + 1):
        tree.apply(number, world.oracles.values[number], Nobody())
    tree.freeze()
    while tree.digest_step(10_000):
        pass
    return tree


@pytest.mark.parametrize(("seed", "of_leader"), [(1, False), (2, True), (3, False)])
def test_a_backup_under_load_is_the_state_at_its_slot(seed: int, of_leader: bool) -> None:
    """Every write that was acknowledged before is in it; a quorum agrees on its digest; the file says the same."""
    world = busy(seed, dataclasses.replace(CALM, snapshots=True))
    machine = next(m for m in world.machines.values() if (m is leader_of(world)) == of_leader)
    acknowledged = max(m.replica.tree.slot for m in world.machines.values() if m.replica)
    made = begin(world, machine)
    assert not machine.replica.begin_backup(machine.now(), machine.wall_ms()), "one at a time"
    run_until_complete(world, made)
    assert made.slot > acknowledged
    assert world.machines[1].replica.tree.slot > made.slot, "clients were served meanwhile"
    data = machine.fs.durable_bytes(f"{DIRECTORY}/snapshot-{made.slot:016x}.snap")
    slot, chunks = parse_snapshot(data, bytes.fromhex(machine.configuration.cell_id), "x")
    summary = summarize(chunks)
    twin = state_at(world, made.slot)
    assert (slot, summary.head.zxid, summary.znodes - 1) == (made.slot, made.zxid, made.znodes)
    assert made.digest == summary.digest.to_bytes(16, "big") == twin.digest().to_bytes(16, "big")
    machine.replica.end_backup()
    world.demand_progress()
    world.check_histories()


def test_a_replica_that_is_behind_does_not_back_up_the_past() -> None:
    """A digest that was logged for another backup, before this one was asked for, is passed over."""
    world = busy(4)
    leader = leader_of(world)
    behind, other = (m for m in world.machines.values() if m is not leader)
    for peer in (leader, other):
        world.network.cut[peer.id, behind.id] = None
        world.network.cut[behind.id, peer.id] = None
    first = begin(world, other)
    run_until_complete(world, first)
    assert behind.replica.tree.slot < first.slot
    world.run(world.now + SECOND)
    acknowledged = leader.replica.tree.slot
    made = begin(world, behind)
    world.network.heal()
    run_until_complete(world, made)
    assert first.slot < acknowledged < made.slot
    assert made.tries == 1, "it began at the old slot, and only a missing digest made it begin again"


def test_a_backup_outlives_a_change_of_leaders() -> None:
    """The new leader is asked for it again."""
    world = busy(5)
    leader = leader_of(world)
    machine = next(m for m in world.machines.values() if m is not leader)
    made = begin(world, machine)
    leader.kill(power_cut=True)
    run_until_complete(world, made)
    assert leader_of(world) is not leader


def test_a_backup_outlives_the_next_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients write so much that another snapshot is saved before the digests of the peers arrive."""
    world = busy(6, dataclasses.replace(CALM, snapshots=True))
    machine = leader_of(world)
    send = Network.send
    late: list[tuple[int, int, bytes]] = []

    def hold_digests(self: Network, a: int, b: int, message: bytes) -> None:
        if message[0] == encode_message(DigestReport(1, bytes(16)))[0]:
            late.append((a, b, message))
        else:
            send(self, a, b, message)

    monkeypatch.setattr(Network, "send", hold_digests)
    made = begin(world, machine)
    while not 0 < made.slot < machine.replica.snapshot_slot:
        assert world.now < 30 * SECOND
        world.run(world.now + 50 * MILLISECOND)
    assert not made.complete
    for a, b, message in late:
        send(world.network, a, b, message)
    run_until_complete(world, made)


def serve(world: World, machine: Machine, made: Backup, monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait for a backup as the server does, with its timeouts, in the time of the world; check the file."""

    async def sleep(seconds: float) -> None:
        world.run(world.now + int(seconds * SECOND))

    async def is_disconnected() -> bool:
        return False

    loop = SimpleNamespace(time=lambda: world.now / SECOND)
    monkeypatch.setattr(server, "asyncio", SimpleNamespace(get_running_loop=lambda: loop, sleep=sleep))
    host = SimpleNamespace(
        replica=machine.replica,
        config=machine.configuration,
        open_snapshot=lambda slot: open_snapshot(machine.fs, DIRECTORY, slot),
    )
    header, file = asyncio.run(server._made(host, made, SimpleNamespace(is_disconnected=is_disconnected)))
    slot, chunks = parse_snapshot(file.pread(0, file.size()), header.cell_id, "x")
    assert (slot, summarize(chunks).digest.to_bytes(16, "big")) == (header.slot, header.digest)


def test_a_backup_begins_again_if_the_peers_have_skipped_its_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    """The peers hash more slowly, and are busy with an earlier digest when they apply the slot of the backup."""
    world = busy(7, dataclasses.replace(CALM, clients=1, big_state=1_200))
    machine = leader_of(world)
    step = Tree.digest_step
    monkeypatch.setattr(Tree, "digest_step", lambda tree, n: step(tree, n if tree is machine.replica.tree else 5))
    machine.replica.leadership.log_digest()
    while not machine.replica.tree.digest_slot:
        assert world.now < 30 * SECOND
        world.run(world.now + MILLISECOND)
    made = begin(world, machine)
    while not made.slot:
        assert world.now < 30 * SECOND
        world.run(world.now + MILLISECOND)
    skipped = made.slot
    serve(world, machine, made, monkeypatch)
    assert made.slot > skipped


def test_a_backup_outlives_many_later_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    """This replica hashes slowly, as after its start, and its peers report later slots in the meantime."""
    world = busy(8, dataclasses.replace(CALM, clients=1, big_state=1_200))
    leader = leader_of(world)
    machine = next(m for m in world.machines.values() if m is not leader)
    step = Tree.digest_step
    with monkeypatch.context() as slow:
        slow.setattr(Tree, "digest_step", lambda tree, n: step(tree, 1 if tree is machine.replica.tree else n))
        made = begin(world, machine)
        world.run(world.now + 100 * MILLISECOND)
        for _ in range(2 * SLOTS_KEPT_MAX):
            leader.replica.leadership.log_digest()
            leader.drain()
            world.run(world.now + 20 * MILLISECOND)
    first = made.slot
    assert made.digest is None
    serve(world, machine, made, monkeypatch)
    assert made.slot == first


def test_a_backup_waits_for_a_long_snapshot_that_is_under_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot of a million znodes takes 46 s under load: longer than a backup waits for a leader."""
    world = busy(9, dataclasses.replace(CALM, clients=1, big_state=300, snapshots=True))
    machine = leader_of(world)
    monkeypatch.setattr(server, "SLOT_WITHIN_S", 0.3)
    before = machine.replica.snapshot_slot
    while machine.replica.snapshot_slot == before or machine.replica.snapshots.may_begin(machine.replica.tree):
        assert world.now < 60 * SECOND
        world.run(world.now + 10 * MILLISECOND)
    serve(world, machine, begin(world, machine), monkeypatch)


def test_a_backup_that_no_quorum_confirms_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each try writes a snapshot, so there are few of them."""
    world = busy(10)
    made = begin(world, leader_of(world))
    send = Network.send

    def lose_its_digests(self: Network, a: int, b: int, message: bytes) -> None:
        if made.digest is None or message != encode_message(DigestReport(made.slot, made.digest)):
            send(self, a, b, message)

    monkeypatch.setattr(Network, "send", lose_its_digests)
    world.run(world.now + 10 * SECOND)
    assert made.error == "no quorum has reported its digest at any of 5 slots"
