"""A snapshot that travels to a replica that is far behind survives what happens to the connection."""

import dataclasses
import itertools
import random

import pytest

from synod.base import MILLISECOND, SECOND, NoSpace, StorageError
from synod.core.paxos import Accept, PaxosOptions, Slots, decode
from synod.core.replica import Ready, ReplicaOptions, SnapshotAsk, SnapshotChunk, decode_message, encode_message
from synod.core.replica._messages import KIND_FIRST
from synod.core.replica._snapshot_sender import SnapshotSender
from synod.core.replica._snapshots import REPLACE_PAUSE
from synod.core.replica._transfer import DISK_FULL_PAUSE
from synod.core.storage import Store
from synod.sim import Plan
from synod.tools.sim import World
from synod.tools.sim._machine import (
    DIRECTORY,  # a test of the simulator may open its machines
    Machine,
)
from synod.tools.sim._network import Network
from synod.wire import Create

pytestmark = pytest.mark.slow

PLAN = dataclasses.replace(Plan.calm(replicas=3, clients=3), snapshots=True)


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int, SnapshotAsk | SnapshotChunk]]:
    """Everything that was said about snapshots: who, to whom, what."""
    said: list[tuple[int, int, SnapshotAsk | SnapshotChunk]] = []
    send = Network.send

    def spied(self: Network, a: int, b: int, message: bytes) -> None:
        if message[0] in (69, 70):
            said.append((a, b, decode_message(message)))
        send(self, a, b, message)

    monkeypatch.setattr(Network, "send", spied)
    return said


def far_behind(plan: Plan = PLAN) -> tuple[World, Machine]:
    """A cell in which one replica was away until no log reaches back to its last slot."""
    world = World(11, plan)
    world.begin()
    world.run(world.now + 2 * SECOND)
    away = next(m for m in world.machines.values() if m.replica and m.replica.paxos.role != "leader")
    slot = away.replica.tree.slot
    away.kill(power_cut=False)
    for _ in range(60):
        world.run(world.now + SECOND)
        others = [m for m in world.machines.values() if m is not away]
        if all(m.store.log_start > slot + 1 for m in others):
            return world, away
    raise AssertionError("the logs were never trimmed")


def run_until_some_has_come(world: World, machine: Machine) -> int:
    """Until some of a snapshot has come, and not all of it; how many bytes are there."""
    for _ in range(50_000):
        download = machine.replica.transfer.download
        if download is not None and download.received:
            return download.received
        world.run(world.now + MILLISECOND // 10)
    raise AssertionError("no transfer was seen")


def leader(world: World) -> int:
    """The id of the leader."""
    return next(m.id for m in world.machines.values() if m.replica and m.replica.paxos.role == "leader")


def test_a_broken_transfer_goes_on_where_it_was(told) -> None:
    """The connection breaks in the middle: the next ask names the offset, and what had come is not sent again."""
    world, machine = far_behind()
    machine.start()
    come = run_until_some_has_come(world, machine)
    source, slot, total = (
        machine.replica.transfer.download.peer,
        machine.replica.transfer.download.slot,
        machine.replica.transfer.download.total,
    )
    del told[:]
    world.network.disconnect(machine.id, source)
    for _ in range(100):
        world.run(world.now + 100 * MILLISECOND)
        if machine.replica.snapshot_slot >= slot:
            break
    assert machine.replica.snapshot_slot == slot
    asks = [what for a, _, what in told if isinstance(what, SnapshotAsk) and a == machine.id]
    assert asks
    assert all((ask.slot, ask.offset >= come) == (slot, True) for ask in asks), asks
    sent = sum(len(what.data) for _, b, what in told if isinstance(what, SnapshotChunk) and b == machine.id)
    assert sent <= total - come + 2 * machine.replica.options.transfer_chunk_bytes
    world.demand_progress()
    world.check_histories()


def test_a_transfer_from_a_crowded_disk_names_the_cure_and_ends_with_it(monkeypatch) -> None:
    """A source without spare space deletes the snapshot during a slow transfer, again and again."""
    world, machine = far_behind(dataclasses.replace(PLAN, small=True))
    notes: list[str] = []
    monkeypatch.setattr(world, "note", lambda _machine, _kind, text: notes.append(text))
    world.clients[1].ask(Create("/large", random.Random(1).randbytes(10_000)), lambda *_: None)
    world.run(world.now + 2 * SECOND)
    world.network.chunk_wait_max = SECOND // 2
    with monkeypatch.context() as crowded:
        crowded.setattr(Store, "_has_space_for_peers", lambda _: False)
        machine.start()
        slot, patience = machine.replica.snapshot_slot, world.now + 30 * SECOND
        while sum("free disk space on replica" in text for text in notes) < 2:
            assert world.now < patience
            world.run(world.now + 100 * MILLISECOND)
    while machine.replica.snapshot_slot == slot:
        assert world.now < patience
        world.run(world.now + 100 * MILLISECOND)


def test_a_source_that_does_not_come_back_is_given_up(told) -> None:
    """After ten seconds another replica is asked, from the beginning: its file is another one."""
    world, machine = far_behind()
    machine.start()
    run_until_some_has_come(world, machine)
    source = world.machines[machine.replica.transfer.download.peer]
    source.kill(power_cut=False)
    for _ in range(300):
        world.run(world.now + 100 * MILLISECOND)
        if machine.replica.tree.slot > 0 and machine.replica.transfer.download is None:
            break
    assert {b for a, b, what in told if isinstance(what, SnapshotAsk)} == set(world.machines) - {machine.id}
    source.start()
    world.demand_progress()
    world.check_histories()


def test_a_snapshot_of_ones_own_is_given_up_for_one_from_a_peer() -> None:
    """It would be of a state that is about to go; later ones are taken as before."""
    world, machine = far_behind()
    machine.start()
    run_until_some_has_come(world, machine)
    replica = machine.replica
    snapshots = replica.snapshots
    snapshots._begin(replica.tree)
    snapshots._next_step_at = world.now + 20 * SECOND  # as a large one, it is still under way when the peer's has come
    assert snapshots.next_deadline() is not None
    for _ in range(100_000):
        world.run(world.now + MILLISECOND // 10)
        if replica.transfer.download is None:
            break
    assert not snapshots.is_under_way, "its own is given up as soon as the peer's has arrived"
    for _ in range(100):
        world.run(world.now + 100 * MILLISECOND)
        if replica.transfer.download is None and replica.transfer.installing is None:
            break
    taken_over = replica.snapshot_slot
    assert machine.replica is replica, "it lives"
    for _ in range(60):
        world.run(world.now + SECOND)
        if replica.snapshot_slot > taken_over:
            break
    assert replica.snapshot_slot > taken_over, "it takes snapshots again"
    kept = [n for n in machine.fs.list_dir(DIRECTORY) if n.endswith(".snap")]
    assert len(kept) <= 2
    world.demand_progress()
    world.check_histories()


def test_a_snapshot_without_room_is_fetched_again_after_a_pause_and_from_whom_it_was(told) -> None:
    """At once it would fill the disk again and again; and it is not the peer's fault."""
    world, machine = far_behind()
    machine.start()
    run_until_some_has_come(world, machine)
    replica = machine.replica
    source = replica.transfer.download.peer
    partial = f"{DIRECTORY}/snapshot-transfer.tmp"
    healthy = machine.fs.fail

    def full(operation: str, path: str) -> StorageError | None:
        """Room for the log's next segment, and not for as much as a snapshot."""
        return NoSpace(f"{path}: full") if (operation, path) == ("write", partial) else healthy(operation, path)

    machine.fs.fail = full
    for _ in range(1000):
        world.run(world.now + MILLISECOND)
        if replica.transfer.download is None:
            break
    assert replica.transfer.download is None
    assert not machine.fs.exists(partial), "its room is given back"
    del told[:]
    world.run(world.now + DISK_FULL_PAUSE - SECOND)
    assert machine.replica is replica, "it lives"
    assert [what for a, _, what in told if isinstance(what, SnapshotAsk) and a == machine.id] == []
    assert replica.transfer.bad_sources == {}
    machine.fs.fail = healthy
    world.run(world.now + 4 * SECOND)
    assert {b for a, b, what in told if isinstance(what, SnapshotAsk) and a == machine.id} <= {source, leader(world)}
    assert replica.snapshot_slot > 0, "it catches up when there is room"
    world.demand_progress()
    world.check_histories()


def test_a_late_refusal_of_a_transfer_that_was_given_up_is_not_one_of_the_present_one() -> None:
    """A slow disk may tell of it so late: another peer's snapshot is on its way, and goes on."""
    world, machine = far_behind()
    machine.start()
    run_until_some_has_come(world, machine)
    replica = machine.replica
    download = replica.transfer.download
    for slot, upto in ((download.slot - 1, download.received), (download.slot, download.received + 1), (0, 0)):
        for no_room in (False, True):
            replica.snapshot_refused(slot, upto, no_room, machine.now())
            assert replica.transfer.download is download
    assert replica.transfer.bad_sources == {}
    for _ in range(100):
        world.run(world.now + 100 * MILLISECOND)
        if replica.snapshot_slot >= download.slot:
            break
    assert replica.snapshot_slot == download.slot
    replica.snapshot_refused(download.slot, 0, False, machine.now())
    assert replica.transfer.bad_sources == {}, "it has long been installed"
    world.demand_progress()
    world.check_histories()


def with_real_chunks(monkeypatch: pytest.MonkeyPatch) -> World:
    """A cell with the settings of a server, but for snapshots that come sooner."""
    monkeypatch.setattr(Plan, "options", lambda *_: ReplicaOptions(snapshot_log_bytes=200_000, log_block_bytes=0))
    return World(1, dataclasses.replace(PLAN, clients=1))


def behind_a_large_state(world: World) -> Machine:
    """Leave the cell idle, with a stopped replica that needs a snapshot of some hundred kilobytes."""
    world.begin()
    world.run(world.now + 2 * SECOND)
    away = next(m for m in world.machines.values() if not m.leads)
    slot = away.replica.tree.slot
    away.kill(power_cut=False)
    world.run(world.now + SECOND)
    for number in range(100):
        world.clients[1].ask(Create(f"/n{number}", random.Random(number).randbytes(8_000)), lambda *_: None)
        world.run(world.now + 20 * MILLISECOND)
    world.quiet = True
    world.run(world.now + 2 * SECOND)
    assert all(m.store.log_start > slot + 1 for m in world.machines.values() if m is not away)
    return away


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("kbit", "round_trip"), [(384, 20 * MILLISECOND), (64, 20 * MILLISECOND), (100_000, 3 * SECOND)]
)
def test_a_snapshot_comes_once_over_a_narrow_or_long_link(monkeypatch, kbit: int, round_trip: int) -> None:
    """A chunk that is asked for again while it is on its way delays the next one, until the transfer starts anew."""
    world = with_real_chunks(monkeypatch)
    away = behind_a_large_state(world)
    store = world.machines[leader(world)].store
    size = store.snapshot_read(store.snapshot_slot, 0, 1)[1]
    send, free_at, sent = Network.send, 0, 0

    def narrow(self: Network, a: int, b: int, message: bytes) -> None:
        nonlocal free_at, sent
        if message[0] != 70:
            send(self, a, b, message)
            return
        sent += len(message)
        free_at = max(free_at, world.now) + len(message) * 8_000 // kbit
        world.at(free_at + round_trip, "message", a, b, self._life[self._pair(a, b)], message)

    monkeypatch.setattr(Network, "send", narrow)
    away.start()
    patience = world.now + size * 9_000 // kbit + 15 * round_trip + 3 * SECOND
    while not away.replica.snapshot_slot:
        assert world.now < patience
        world.run(world.now + SECOND)
    assert sent < 1.1 * size


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("slow", ["lender", "borrower"])
@pytest.mark.parametrize("pattern", [(1_200,), (0, 1_200), (0, 0, 0, 700, 700, 700, 700, 700, 700, 700, 700, 700)])
def test_slow_disks_do_not_make_the_chunks_small(monkeypatch, slow: str, pattern: tuple[int, ...]) -> None:
    """The link is broad: each chunk costs a wait for a disk, whatever its size. 0.8 MB are 200 of the smallest chunks."""
    world = with_real_chunks(monkeypatch)
    away = behind_a_large_state(world)
    after, send, delays, chunks = world.after, Network.send, itertools.cycle(pattern), []

    def slowly(delay: int, kind: str, *what: object) -> None:
        is_slow = kind == "disk" and (what[0] == away.id) == (slow == "borrower") and away.replica.transfer.download
        after(delay + next(delays) * MILLISECOND if is_slow else delay, kind, *what)

    def count(self: Network, a: int, b: int, message: bytes) -> None:
        chunks.extend([message] if message[0] == 70 else [])
        send(self, a, b, message)

    away.start()
    monkeypatch.setattr(world, "after", slowly)
    monkeypatch.setattr(Network, "send", count)
    while not away.replica.snapshot_slot:
        assert len(chunks) < 30
        assert world.now < 200 * SECOND
        world.run(world.now + SECOND)


def test_a_snapshot_comes_in_large_chunks_after_the_lent_log_was_deleted_for_room(monkeypatch) -> None:
    """The peer asks for the log with each heartbeat. Each read of the missing slot began its loan again, at 4 KiB a chunk."""
    paxos = PaxosOptions(cache_bytes_max=10_000)
    options = ReplicaOptions(paxos=paxos, snapshot_log_bytes=200_000, log_block_bytes=0)
    monkeypatch.setattr(Plan, "options", lambda *_: options)
    world = World(1, dataclasses.replace(PLAN, clients=1))
    world.begin()
    world.run(world.now + 2 * SECOND)
    source = world.machines[leader(world)]
    late = next(m for m in world.machines.values() if not m.leads)
    send, is_stuck, chunks = Network.send, True, []

    def far(self: Network, a: int, b: int, message: bytes) -> None:
        if message[0] == 70:
            chunks.append(message)
            world.at(world.now + 200 * MILLISECOND, "message", a, b, self._life[self._pair(a, b)], message)
        elif not (
            is_stuck and b == late.id and message[0] < KIND_FIRST and isinstance(decode(message), Accept | Slots)
        ):
            send(self, a, b, message)

    monkeypatch.setattr(Network, "send", far)
    world.clients[1].ask(Create("/first", bytes(20_000)), lambda *_: None)
    world.run(world.now + 5 * SECOND)
    for number in range(100):
        world.clients[1].ask(Create(f"/n{number}", random.Random(number).randbytes(8_000)), lambda *_: None)
        world.run(world.now + 20 * MILLISECOND)
    world.quiet = True
    world.run(world.now + 2 * SECOND)
    assert source.store.log_start <= late.replica.tree.slot, "the log is lent"
    assert source.store.reclaim(), "as when the next segment finds no room"
    assert source.store.log_start > late.replica.tree.slot
    is_stuck = False
    while late.replica.tree.slot < source.replica.tree.slot:
        assert len(chunks) < 30
        assert world.now < 200 * SECOND
        world.run(world.now + SECOND)
    assert chunks


@pytest.mark.parametrize("at", [11, 13, 5_000], ids=["layout", "feature level", "znode"])
def test_a_snapshot_that_holds_no_valid_state_is_fetched_from_another_peer(monkeypatch, at: int) -> None:
    """A bit has flipped in the leader's memory before the checksums of its file were made."""
    write = Store.snapshot_write

    def flip(self: Store, chunk: bytes) -> None:
        is_first = chunk.startswith(b"synodtree")
        if len(chunk) > at and (is_first or at > 100) and self is world.machines[leader(world)].store:
            chunk = chunk[:at] + bytes([chunk[at] ^ 8]) + chunk[at + 1 :]
        write(self, chunk)

    monkeypatch.setattr(Store, "snapshot_write", flip)
    world = with_real_chunks(monkeypatch)
    away = behind_a_large_state(world)
    notes: list[str] = []
    monkeypatch.setattr(world, "note", lambda _machine, _kind, text: notes.append(text))
    away.start()
    world.run(world.now + 5 * SECOND)
    assert sum("is invalid" in note for note in notes) == 1
    assert away.replica.tree.slot == world.machines[leader(world)].replica.tree.slot


@pytest.mark.parametrize("asks", [(0,), (0, 4_096), (0, 4_096, 4_096)], ids=["first", "last", "last twice"])
def test_a_snapshot_is_kept_for_a_peer_whose_disk_stalls(asks: tuple[int, ...]) -> None:
    """The peer asks for nothing while it writes a chunk, or loads them all."""
    loans, out = SnapshotSender(1 << 17), Ready()
    for offset in asks:
        loans.serve(2, SnapshotAsk(7, offset), 7, SECOND, out)
        read = out.snapshot_reads[-1]
        loans.read(read.id, bytes(min(read.bytes_max, 12_000 - offset)), 12_000, SECOND, out)
    assert loans.slots(100, 60 * SECOND) == (7,)
    assert loans.slots(100, 600 * SECOND) == ()


def refuse_snapshots(machine: Machine) -> list[str]:
    """Leave a disk no room for snapshots of its own. The returned list grows with each try."""
    tries: list[str] = []

    def full(operation: str, path: str) -> StorageError | None:
        if (operation, path) != ("write", f"{DIRECTORY}/snapshot-writing.tmp"):
            return None
        tries.append(path)
        return NoSpace(f"{path}: full")

    machine.fs.fail = full
    return tries


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("left", [None, 0, 10, 5_000], ids=["deleted", "emptied", "half a header", "cut short"])
def test_a_snapshot_whose_file_the_leader_has_lost_is_fetched_from_another_peer(monkeypatch, left: int | None) -> None:
    """The leader has no room for another snapshot, and names the lost one in each answer."""
    world = with_real_chunks(monkeypatch)
    away = behind_a_large_state(world)
    source = world.machines[leader(world)]
    path = f"{DIRECTORY}/snapshot-{source.store.snapshot_slot:016x}.snap"
    content = source.fs.durable_bytes(path)
    source.fs.unlink(path)
    if left is not None:
        source.fs.append_new(path).pwrite(0, content[:left])
    refuse_snapshots(source)
    away.start()
    world.run(world.now + 60 * SECOND)
    assert source.leads
    assert away.replica.tree.slot == source.replica.tree.slot


def behind_the_leader_alone(monkeypatch: pytest.MonkeyPatch) -> tuple[World, Machine, Machine]:
    """Leave the cell idle, with slots that only the leader's snapshot has as chosen ones. Returns it and a stopped replica.

    The third replica has voted for these slots while it waited for a snapshot, and at a ballot that is over.
    """
    world = with_real_chunks(monkeypatch)
    late = behind_a_large_state(world)
    source = world.machines[leader(world)]
    stopped = next(m for m in world.machines.values() if m not in (late, source))
    send = Network.send
    with monkeypatch.context() as patch:
        patch.setattr(Network, "send", lambda self, a, b, message: message[0] == 70 or send(self, a, b, message))
        late.start()
        world.run(world.now + SECOND)
        stopped.kill(power_cut=False)
        world.quiet = False
        world.run(world.now + 5 * SECOND)
        for number in range(100):
            world.clients[1].ask(Create(f"/m{number}", random.Random(number).randbytes(8_000)), lambda *_: None)
            world.run(world.now + 20 * MILLISECOND)
        world.quiet = True
        world.run(world.now + 2 * SECOND)
        source.kill(power_cut=False)
        source.start()
        world.run(world.now + 5 * SECOND)
    assert source.leads
    return world, source, stopped


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("at", [3, 300_000, -3, None], ids=["header", "chunk", "digest", "deleted"])
def test_a_damaged_snapshot_that_no_other_replica_has_is_written_again(monkeypatch, at: int | None) -> None:
    """The damage of one disk is repaired. Both followers would fetch the same file, and refuse it, without end."""
    world, source, stopped = behind_the_leader_alone(monkeypatch)
    path = f"{DIRECTORY}/snapshot-{source.store.snapshot_slot:016x}.snap"
    if at is None:
        source.fs.unlink(path)
    else:
        source.fs.rot(path, at)
    stopped.start()
    world.run(world.now + 15 * SECOND)
    assert {m.replica.tree.slot for m in world.machines.values()} == {source.replica.tree.slot}


def test_a_damaged_snapshot_is_written_again_only_after_a_pause_while_there_is_no_room(monkeypatch) -> None:
    """Each try fills the disk, and the peers ask all the time."""
    world, source, _ = behind_the_leader_alone(monkeypatch)
    source.fs.rot(f"{DIRECTORY}/snapshot-{source.store.snapshot_slot:016x}.snap", 3)
    tries = refuse_snapshots(source)
    world.run(world.now + REPLACE_PAUSE)
    assert len(tries) == 1
    source.fs.fail = None
    world.run(world.now + 15 * SECOND)
    assert {m.replica.tree.slot for m in world.machines.values() if m.replica} == {source.replica.tree.slot}


def test_a_damaged_snapshot_of_the_last_slot_is_written_again(monkeypatch) -> None:
    """An idle cell has no later slot to take a snapshot of. Here it does not ask for one for its timed snapshots either."""
    monkeypatch.setattr("synod.core.replica._erasure.ASK_AFTER_MAX", 3_600 * SECOND)
    world = with_real_chunks(monkeypatch)
    away = behind_a_large_state(world)
    source = world.machines[leader(world)]
    asker = next(machine for machine in world.machines.values() if machine not in (away, source))
    for _ in range(2):  # the first new snapshot is that of the last slot
        source.fs.rot(f"{DIRECTORY}/snapshot-{source.store.snapshot_slot:016x}.snap", 3)
        source.replica.step(asker.id, encode_message(SnapshotAsk(0, 0)), source.now())
        world.run(world.now + REPLACE_PAUSE + SECOND)
        assert source.store.snapshot_slot == source.replica.tree.slot
        assert list(source.store.snapshot_chunks())
