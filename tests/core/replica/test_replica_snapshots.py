"""When a snapshot is due, by the size of the log on the disk, and how long it is kept."""

import struct
from collections.abc import Callable
from itertools import pairwise

import pytest
from replica_alone import new_replica
from replica_driven import FIRST, Driven, entries, hello

from synod.base import MILLISECOND, SECOND, Configuration, Member, Micros
from synod.core.paxos import Fetch, Heartbeat, PaxosOptions, Slots
from synod.core.replica import Ready, ReplicaOptions, SnapshotAsk, SnapshotRead, SnapshotWrite
from synod.core.replica._snapshot_sender import LOADING_MAX, PIN_MAX, SnapshotSender
from synod.core.replica._snapshots import BUSY_PACES, REPLACE_PAUSE
from synod.core.replica._transfer import DOWNLOAD_TIMEOUT
from synod.core.tree import Tree
from synod.wire import ACL, OP_CREATE, OP_EXISTS, OP_SET_DATA, OPEN_ACL, Create, SetACL, SetData, encode_request, frame

ONE = Configuration("c" * 32, (Member(1, "127.0.0.1:1"),))
CONNECT = struct.pack(">iiqiqi", 44, 0, 0, 30_000, 0, 16) + bytes(16)
LOG_BYTES = 256 << 10
EXISTS = struct.pack(">i", 2) + b"/1" + b"\0"


class Writer:
    """The only replica of a cell, its disk, and a client that waits for each of its writes."""

    def __init__(self, log_block_bytes: int = 4096, snapshot_pace: Micros = 0) -> None:
        options = ReplicaOptions(
            snapshot_log_bytes=LOG_BYTES,
            snapshot_pace=snapshot_pace,
            snapshot_step_bytes=256,
            log_block_bytes=log_block_bytes,
        )
        self.steps: list[Micros] = []
        self.now = SECOND
        self.snapshots = self.xid = 0
        self.store, self.replica = new_replica(ONE, self.now, options)
        while not self.replica.paxos.serving:
            self.pass_time()
        self.replica.client_opened(1, self.now)
        self.replica.client_data(1, CONNECT, self.now)
        self.pass_time()

    def pass_time(self) -> None:
        self.now += 10 * MILLISECOND
        self.replica.tick(self.now, 0)
        more = True
        while more:
            ready = self.replica.ready()
            more = ready.more
            for write in ready.writes:
                self.store.append(
                    promised=write.promised, chosen_mark=write.chosen_mark, entries=write.entries, peers=write.peers
                )
                self.store.sync()
                self.replica.persisted(write.id, self.now)
                more = True
            for chunk in ready.snapshot_writes:
                self.snapshots += chunk.first
                self.steps.append(self.now)
                if chunk.last:
                    self.replica.snapshot_saved(chunk.slot, 0, self.now)
                else:
                    self.replica.snapshot_written(self.now)

    def writes_until_snapshot(self, most: int) -> int:
        before = self.snapshots
        for count in range(1, most + 1):
            self.xid += 1
            create = Create(f"/{self.xid}", bytes(10), OPEN_ACL)
            self.replica.client_data(1, frame(self.xid, OP_CREATE, create.encode()), self.now)
            while f"/{self.xid}".encode() not in self.replica.tree.nodes:
                self.pass_time()
            if self.snapshots > before:
                return count
        return most + 1


def test_a_lone_writer_of_small_values_has_a_snapshot_when_its_log_has_grown() -> None:
    """Each write takes a block of the log. Counted by values alone, the log would grow to gigabytes first."""
    writer = Writer()
    writer.writes_until_snapshot(100)
    blocks = LOG_BYTES // 4096
    assert blocks // 2 < writer.writes_until_snapshot(100) <= blocks
    assert Writer(log_block_bytes=0).writes_until_snapshot(100) > 100


@pytest.mark.parametrize("hangs", [False, True])
def test_a_write_that_waits_behind_a_step_of_a_snapshot_is_no_sign_of_a_hung_disk(hangs: bool) -> None:
    """A cell writes while a sync takes less than three election timeouts, and a leader whose disk hangs steps down.

    The sync of a step and that of the write take longer together. Each leader would step down until the snapshot is done.
    """
    writer = Writer()
    assert writer.writes_until_snapshot(100) <= 100
    replica, timeout = writer.replica, PaxosOptions().election_timeout

    def wait(span: Micros) -> Ready:
        writer.now += span
        replica.tick(writer.now, 0)
        return replica.ready()

    replica.client_data(1, frame(1_000, OP_CREATE, Create("/late", b"", OPEN_ACL).encode()), writer.now)
    ready = wait(10 * MILLISECOND)
    assert ready.snapshot_writes
    assert ready.writes or wait(10 * MILLISECOND).writes
    wait(timeout * 3 // 4)
    replica.disk_worked(writer.now)
    wait(timeout * 3 // 4)
    if hangs:
        wait(timeout // 4 + MILLISECOND)
    assert replica.paxos.serving is not hangs


@pytest.mark.parametrize("writing", [True, False])
def test_a_snapshot_takes_its_time_while_clients_are_served(writing: bool) -> None:
    """Each step delays reads and writes, so the pauses between steps are longer while there are any."""
    writer = Writer(snapshot_pace=10 * MILLISECOND)
    assert writer.writes_until_snapshot(100) <= 100
    begun = len(writer.steps)
    for number in range(3 * BUSY_PACES):
        if writing:
            writer.writes_until_snapshot(1)
        else:
            writer.replica.client_data(1, frame(1_000 + number, OP_EXISTS, EXISTS), writer.now)
            writer.pass_time()
    pauses = [after - before for before, after in pairwise(writer.steps[begun:])]
    assert pauses
    assert min(pauses) >= BUSY_PACES * 10 * MILLISECOND > 10 * MILLISECOND
    writer.pass_time()
    idle = len(writer.steps)
    for _ in range(3 * BUSY_PACES):
        writer.pass_time()
    assert 10 * MILLISECOND in [after - before for before, after in pairwise(writer.steps[idle:])]


def walking(values: int, size: int) -> Driven:
    """A leader with this many values that has begun a snapshot, and whose disk has not written the first step."""
    driven = Driven(options=ReplicaOptions(snapshot_log_bytes=values * size, log_block_bytes=0))
    driven.lead()
    driven.connect(1, 30_000)
    for number in range(values):
        driven.disk_hangs = number == values - 1
        driven.say(1, frame(number, OP_CREATE, Create(f"/{number}", bytes(size), OPEN_ACL).encode()))
    driven.wait(MILLISECOND)
    return driven


def steps(driven: Driven, time: Micros) -> list[SnapshotWrite]:
    """The steps of a snapshot that are handed out in this time."""
    driven.jobs.clear()
    driven.wait(time)
    return [job for job in driven.jobs if isinstance(job, SnapshotWrite)]


def test_a_snapshot_waits_for_the_disk() -> None:
    """The log's writes would stand behind all steps that the disk has not written."""
    driven = walking(values=20, size=500_000)
    assert len([job for job in driven.jobs if isinstance(job, SnapshotWrite)]) == 1
    assert steps(driven, SECOND) == []
    driven.disk_hangs = False
    assert len(steps(driven, SECOND)) > 1


def test_a_snapshot_of_large_values_takes_its_time() -> None:
    """It is written no faster than one of small values, in steps of the same size."""
    driven = walking(values=20, size=500_000)
    driven.disk_hangs = False
    options = driven.options
    chunks = [step.chunk for step in steps(driven, SECOND // 4)]
    assert len(chunks) > 2
    assert max(map(len, chunks)) <= options.snapshot_step_bytes
    assert len(chunks) <= SECOND // 4 // options.snapshot_pace


def test_a_replica_whose_clients_wait_for_a_disk_is_not_idle() -> None:
    """A faster snapshot would delay them even more."""
    driven = walking(values=20, size=500_000)
    pace = driven.options.snapshot_pace
    count = 0
    for _ in range(10 * BUSY_PACES):
        driven.replica.snapshot_written(driven.now)  # but not the log
        count += len(steps(driven, pace))
    assert 0 < count <= 10


def next_snapshot(driven: Driven) -> SnapshotWrite:
    """Write until a snapshot is complete; returns its last step."""
    driven.jobs.clear()
    while not any(isinstance(job, SnapshotWrite) and job.last for job in driven.jobs):
        driven.say(1, frame(1, OP_SET_DATA, SetData("/", bytes(LOG_BYTES)).encode()))
        driven.wait(100 * MILLISECOND)
    last = next(job for job in driven.jobs if isinstance(job, SnapshotWrite) and job.last)
    driven.replica.snapshot_saved(last.slot, 0, driven.now)
    return last


def test_a_snapshot_stays_while_a_peer_fetches_it() -> None:
    """Otherwise the peer would start again with each new snapshot while clients write, and never catch up."""
    driven = Driven(options=ReplicaOptions(snapshot_log_bytes=LOG_BYTES, snapshot_pace=0))
    driven.lead()
    driven.connect(1, 30_000)
    lent = next_snapshot(driven).slot
    driven.take(3, SnapshotAsk(0, 0))
    assert [next_snapshot(driven).keep for _ in range(3)] == [(lent,)] * 3


def test_nothing_is_kept_for_a_peer_that_has_stopped_asking() -> None:
    """A peer that is gone must not hold a snapshot and the log on this disk. Its last ask starts the wait."""
    sender = SnapshotSender(1 << 17)
    sender.serve(2, SnapshotAsk(0, 0), 7, 0, Ready())
    sender.serve(2, SnapshotAsk(7, 4096), 7, SECOND, Ready())
    sender.reads_log(3, 10, SECOND)
    assert sender.slots(20, SECOND + DOWNLOAD_TIMEOUT) == (7, 9)
    assert sender.slots(20, SECOND + DOWNLOAD_TIMEOUT + 1) == (7,)
    assert sender.slots(20, SECOND + LOADING_MAX) == (7,)
    assert sender.slots(20, SECOND + LOADING_MAX + 1) == ()


def test_the_log_stays_while_a_peer_loads_the_snapshot_and_reads_on() -> None:
    """The log behind a snapshot is as much needed as the snapshot: without it a distant peer would start again."""
    small = PaxosOptions(cache_bytes_max=LOG_BYTES)
    options = ReplicaOptions(paxos=small, snapshot_log_bytes=LOG_BYTES, snapshot_pace=0, log_block_bytes=0)
    driven = Driven(options=options)
    driven.lead()
    driven.connect(1, 60_000)
    lent = next_snapshot(driven).slot
    driven.take(3, SnapshotAsk(lent, 1000))
    ask = next(job for job in driven.jobs if isinstance(job, SnapshotRead))
    driven.replica.snapshot_read(ask.id, bytes(24), 1024, driven.now)
    driven.wait(2 * DOWNLOAD_TIMEOUT)  # it loads the state
    assert next_snapshot(driven).keep == (lent,)
    for slot in (lent + 1, lent + 3):
        driven.take(3, Fetch(slot))
        assert next_snapshot(driven).keep == (slot - 1,)
    driven.wait(2 * DOWNLOAD_TIMEOUT)
    assert next_snapshot(driven).keep == (), "it has caught up, or is gone"


def test_the_log_stays_for_a_peer_that_is_answered_from_memory() -> None:
    """With small writes the memory reaches back several snapshots. The peer would start again, however often it asks."""
    driven = Driven(options=ReplicaOptions(snapshot_log_bytes=LOG_BYTES, snapshot_pace=0, log_block_bytes=0))
    driven.lead()
    driven.connect(1, 60_000)
    lent = next_snapshot(driven).slot
    driven.take(3, SnapshotAsk(lent, 0))
    next_snapshot(driven)
    for _ in range(LOADING_MAX // SECOND + 1):
        driven.say(1, frame(1, OP_SET_DATA, SetData("/", b"").encode()))
        driven.take(3, Fetch(lent + 1))
        driven.wait(SECOND)
    assert next_snapshot(driven).keep == (lent,)


def test_a_peer_that_comes_back_for_the_same_snapshot_has_the_whole_time() -> None:
    """The hour of its earlier try is over, and the cell has taken no snapshot since."""
    sender = SnapshotSender(1 << 17)
    sender.serve(2, SnapshotAsk(0, 0), 7, 0, Ready())
    sender.serve(2, SnapshotAsk(0, 0), 7, 2 * PIN_MAX, Ready())
    assert sender.slots(20, 2 * PIN_MAX + SECOND) == (7,)


def ended(driven: Driven) -> list[int]:
    """The slots of the snapshots whose last step was handed to the disk."""
    return [job.slot for job in driven.jobs if isinstance(job, SnapshotWrite) and job.last]


def test_a_state_that_was_learned_again_is_saved_at_once() -> None:
    """The snapshot of it was damaged: until there is a new one, each start begins with fetching it."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.start(lost_upto=4)
    driven.meet(hello(2, last_slot=4))
    driven.take(2, Heartbeat(FIRST, 4, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(3, 4, False, entries(3, 4)))
    driven.wait(SECOND)
    assert ended(driven) == [4]


def test_a_state_that_was_learned_again_is_saved_although_a_snapshot_began_on_the_way() -> None:
    """That snapshot lacks some of the lost slots: without a later one, the damage is back at the next start."""
    driven = Driven(*entries(1, 2), mark=2, options=ReplicaOptions(snapshot_log_bytes=LOG_BYTES))
    driven.start(lost_upto=4)
    driven.meet(hello(2, last_slot=4))
    driven.take(2, Heartbeat(FIRST, 4, 1, quorum_connected=True, read_only=False))
    driven.replica.snapshots.log_grown = LOG_BYTES
    driven.wait(100 * MILLISECOND)
    driven.replica.snapshot_saved(2, 0, driven.now)
    driven.take(2, Slots(3, 4, False, entries(3, 4)))
    driven.wait(SECOND)
    assert ended(driven) == [2, 4]


def test_a_state_that_was_learned_again_is_saved_when_there_is_room() -> None:
    """The log of an idle cell does not grow, so no other snapshot is due. Each try fills the disk: they have pauses."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.start(lost_upto=4)
    driven.meet(hello(2, last_slot=4))
    driven.take(2, Heartbeat(FIRST, 4, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(3, 4, False, entries(3, 4)))
    driven.wait(SECOND)
    driven.replica.snapshot_saved(0, 0, driven.now)  # no room: the disk names the snapshot that it had before
    driven.wait(REPLACE_PAUSE // 2)
    assert ended(driven) == [4]
    driven.wait(REPLACE_PAUSE)
    assert ended(driven) == [4, 4]
    driven.replica.snapshot_saved(4, 0, driven.now)
    driven.take(2, Slots(5, 5, False, entries(5)))
    driven.wait(2 * REPLACE_PAUSE)
    assert driven.replica.tree.slot == 5
    assert ended(driven) == [4, 4]


class Silent:
    """Ignores all callbacks of a tree, as a replica without clients does."""

    origin = boot = 0

    def __getattr__(self, _: str) -> Callable[..., None]:
        return lambda *_: None


def test_a_snapshot_holds_whole_slots() -> None:
    """A slot with much work is applied in several turns, and a snapshot that is due waits for its end."""
    driven = Driven(options=ReplicaOptions(snapshot_log_bytes=1 << 20))
    log: list[tuple[int, bytes]] = []
    driven.replica.observer = lambda slot, value: log.append((slot, value))
    driven.lead()
    driven.connect(1)
    driven.connect(2)
    driven.say(1, frame(1, OP_CREATE, Create("/x", b"", OPEN_ACL).encode()))
    named = tuple(ACL(1, "ip", f"10.0.0.{n}") for n in range(200))
    lists = [SetACL("/x", (*named, ACL(31, "world", "anyone"), ACL(1, "ip", f"10.0.1.{n}"))) for n in range(100)]
    driven.replica.client_data(1, b"".join(encode_request(n, one) for n, one in enumerate(lists)), driven.now)
    driven.drain(5)
    assert driven.replica.tree.is_applying
    driven.say(2, encode_request(1, SetData("/", bytes(900_000))))
    driven.wait(SECOND)
    steps = [job for job in driven.jobs if isinstance(job, SnapshotWrite)]
    assert steps[-1].last
    taken = Tree.restore([step.chunk for step in steps[:-1]])
    before = Tree(configuration=taken.configuration)
    for slot, value in log[: taken.slot]:
        before.apply(slot, value, Silent())
    assert before.slot == taken.slot == steps[0].slot
    assert before.compute_digest() == taken.compute_digest()
