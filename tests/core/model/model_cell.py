"""A cell of real replicas on real stores, which takes a few large steps: the subject of `model_search`.

Each node runs the `Replica` and the `Store` of the server, on a disk in memory. After each step, all messages are
delivered and all disks work until nothing is left to do. The exceptions are what a step holds back: the jobs of a
stalled disk, results of a disk that wait for the event loop, and snapshots in transfer. Time passes only in steps that
say so.

These invariants must always hold:

- one value is chosen for each slot, and only that value is applied or reported as chosen (`Truth`);
- every quorum of the voters knows each chosen value (`Cell.check_memory`);
- once all intact replicas run and are connected, one leads, writes are chosen, and all catch up (`Cell.heal`).
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from model_freeze import Image

from synod.base import (
    BALLOT_ZERO,
    MILLISECOND,
    SECOND,
    Ballot,
    Change,
    ConfigError,
    Configuration,
    Corruption,
    DataDirError,
    Entry,
    Member,
    Micros,
    NoSpace,
    RemoteProtocolError,
    Role,
    is_change,
)
from synod.core.disk_jobs import JobRunner
from synod.core.paxos import Accept, Accepted, Fetch, PaxosOptions, Prepare, Slots, TakeOver, decode, encode
from synod.core.replica import (
    KIND_FIRST,
    Departed,
    DigestAsk,
    DiskWrite,
    LogRead,
    Replica,
    ReplicaOptions,
    RolledBackDisk,
    SnapshotAsk,
    SnapshotChunk,
    SnapshotRead,
    TransferWrite,
    encode_message,
)
from synod.core.storage import Identity, MemoryFileSystem, Store, StoreOptions, format_directory, mark_rolled_back
from synod.core.storage._segment import TAG
from synod.core.tree import Tree

Step = tuple[Any, ...]
"""The name of a `Cell.step_...` and its arguments."""

DIRECTORY = "/data"
BLOCK = 4096
STEP_TIME = 6 * MILLISECOND
TURNS_MAX = 5_000
HEAL_TIMEOUTS = 30
"""15 s: a replica waits up to 10 s for a peer that closed its connection during the transfer of a snapshot."""
SNAPSHOT_KINDS = frozenset(encode_message(message)[0] for message in (SnapshotAsk(0, 0), SnapshotChunk(0, 0, 0, b"")))


class Wrong(AssertionError):
    """An invariant does not hold."""


@dataclass
class FixedRng:
    """An Rng without randomness. Each replica always draws its own number, so that their timeouts differ."""

    id: int

    def randrange(self, start: int, stop: int, /) -> int:
        return start + (stop - start) * self.id // 8

    def getrandbits(self, k: int, /) -> int:
        return self.id


class Truth:
    """The chosen values: those that a quorum of the slot's voters has accepted at one ballot."""

    def __init__(self, first: Configuration) -> None:
        self.members = [first]  # the voters of slot k + 1
        self.values: list[bytes] = []  # of slot k + 1
        self.ballots: list[Ballot] = []
        self.proposed: dict[tuple[int, Ballot], bytes] = {}
        self.accepted: dict[tuple[int, Ballot], frozenset[tuple[int, int, int]]] = {}

    def proposes(self, slot: int, ballot: Ballot, value: bytes) -> None:
        if self.proposed.setdefault((slot, ballot), value) != value:
            raise Wrong(f"two values are proposed in slot {slot} at ballot {ballot}")

    def creates(self, value: bytes) -> None:
        """Note the first slot, which the creator of the cell writes as chosen."""
        if self.values[:1] not in ([], [value]):
            raise Wrong("two cells are created")
        if not self.values:
            self.values.append(value)
            self.ballots.append(Ballot(0, self.members[0].voters[0]))
            self.members.append(self.members[0].after(value))

    def accepts(self, who: tuple[int, int, int], slot: int, ballot: Ballot) -> None:
        """Note an acceptance that is durable and reported. `who` is a replica, its incarnation and its disk."""
        if (slot, ballot) not in self.proposed:
            return  # a slot that is chosen at an earlier ballot
        self.accepted[slot, ballot] = self.accepted.get((slot, ballot), frozenset()) | {who}
        if slot <= len(self.values):
            self.check_value(slot, ballot)
        while self.advance():
            pass

    def has_quorum(self, slot: int, ballot: Ballot) -> bool:
        members = self.members[slot - 1]
        return 2 * sum(members.votes(*who) for who in self.accepted[slot, ballot]) > len(members.voters)

    def check_value(self, slot: int, ballot: Ballot) -> None:
        if self.proposed[slot, ballot] != self.values[slot - 1] and self.has_quorum(slot, ballot):
            raise Wrong(f"two values are chosen in slot {slot}, at ballots {self.ballots[slot - 1]} and {ballot}")

    def advance(self) -> bool:
        """Find the chosen value of the next slot, if there is one. The slots before it determine its voters."""
        slot = len(self.values) + 1
        ballots = [ballot for at, ballot in self.accepted if at == slot]
        first = next((ballot for ballot in ballots if self.has_quorum(slot, ballot)), None)
        if first is None:
            return False
        value, members = self.proposed[slot, first], self.members[-1]
        self.values.append(value)
        self.ballots.append(first)
        self.members.append(members.after(value) if is_change(value) else members)
        for ballot in ballots:
            self.check_value(slot, ballot)
        return True

    def relies(self, who: str, slot: int, value: bytes) -> None:
        """Check that a value which a replica treats as chosen is the chosen one."""
        if slot > len(self.values):
            raise Wrong(f"{who} slot {slot}, where nothing is chosen")
        if value != self.values[slot - 1]:
            raise Wrong(f"{who} a value of slot {slot} that was not chosen")


@dataclass
class Applied:
    """Gets each value that a replica applies."""

    truth: Truth
    id: int

    def __call__(self, slot: int, value: bytes) -> None:
        self.truth.relies(f"replica {self.id} applies", slot, value)


@dataclass
class Results:
    """Queues each result of a disk job as the name of the replica's method and its arguments; see `JobResults`."""

    answers: deque[tuple[Any, ...]]

    def on_full(self, full: NoSpace) -> None:
        raise full  # no disk of the model fills up

    def log_read(self, request: LogRead, entries: list[Entry]) -> None:
        self.answers.append(("log_read", (request.id, entries)))

    def snapshot_written(self) -> None:
        self.answers.append(("snapshot_written", ()))

    def snapshot_saved(self, slot: int, log_start: int) -> None:
        self.answers.append(("snapshot_saved", (slot, log_start)))

    def snapshot_read(self, request: SnapshotRead, data: bytes, total: int) -> None:
        self.answers.append(("snapshot_read", (request.id, data, total)))

    def transfer_written(self, slot: int, upto: int) -> None:
        self.answers.append(("transfer_written", (slot, upto)))

    def transfer_read(self, slot: int, chunks: Iterator[bytes]) -> None:
        self.answers.append(("transfer_read", (slot, list(chunks))))

    def snapshot_installed(self, slot: int) -> None:
        self.answers.append(("snapshot_installed", (slot,)))

    def snapshot_refused(self, slot: int, upto: int, no_room: bool, reason: str) -> None:
        self.answers.append(("snapshot_refused", (slot, upto, no_room)))


@dataclass
class Node:
    """A machine with a disk and a process, which may stop and start again."""

    id: int
    segment_blocks: int
    incarnation: int = 1
    disk: int = 0
    fs: MemoryFileSystem = field(default_factory=MemoryFileSystem)
    image: Image | None = None  # an older state of the disk
    written: dict[int, tuple[Ballot, bytes]] = field(default_factory=dict)  # the votes on the disk
    peers: bytes = b""  # what the disk stores about the peers
    gone: str | None = None  # why it must not start
    hurt: bool = False  # its disk has lost something
    store: Store | None = None
    runner: JobRunner | None = None
    replica: Replica | None = None
    jobs: deque[Any] = field(default_factory=deque)
    answers: deque[tuple[Any, ...]] = field(default_factory=deque)
    own: dict[int, list[tuple[int, Ballot]]] = field(
        default_factory=dict
    )  # by write: the acceptances of its own proposals
    lent: dict[int, Micros] = field(default_factory=dict)  # snapshots that peers are fetching, with the start time
    stalls_after: int | None = None  # the disk does this number of jobs and then hangs
    late: bool = False  # the replica does not get the results of the disk yet

    @property
    def who(self) -> tuple[int, int, int]:
        return self.id, self.incarnation, self.disk


@dataclass(frozen=True)
class Shape:
    """The size and the options of a cell.

    Args:
        voters: number of voters; they have the first ids.
        observers: number of observers, which have the next ids.
        learners: number of learners, which follow.
        spares: number of machines that are not members yet.
        segment_blocks: for each replica, the size of a log segment. A small one is trimmed early.
        snapshots: replicas that take a snapshot after each slot.
        chunk_bytes: size of a snapshot's piece in one message.
        calm: whether a heartbeat passes after each step. It lets a leader prove its disk.
    """

    voters: int = 3
    observers: int = 0
    learners: int = 0
    spares: int = 0
    segment_blocks: tuple[int, ...] = (8, 8, 8, 8, 8)
    snapshots: tuple[int, ...] = ()
    chunk_bytes: int = 1 << 17
    calm: bool = False


def changed(members: Configuration, what: str, node: Node) -> Configuration:
    """Compute the members after a change.

    Raises:
        ConfigError: the change is not possible.
    """
    match what:
        case "added":
            return members.added(node.id, f"h:{node.id}")
        case "replaced":
            return members.replaced(node.id, f"h:{node.id}")
        case "promoted":
            return members.promoted(node.id, node.disk)
    return members.removed(node.id)


class Cell:
    """All nodes, the connections between them, and the chosen values."""

    def __init__(self, shape: Shape) -> None:
        roles: list[Role] = ["voter"] * shape.voters + ["observer"] * shape.observers + ["learner"] * shape.learners
        ids = range(1, len(roles) + shape.spares + 1)
        members = (Member(i, f"h:{i}", role=role) for i, role in enumerate(roles, 1))
        self.first = Configuration("5e" * 16, tuple(members))
        self.truth = Truth(self.first)
        self.now = SECOND
        self.calm = shape.calm
        self.disks = 0
        self.nodes = {i: Node(i, shape.segment_blocks[i - 1]) for i in ids}
        self.sides: tuple[int, ...] = ()
        self.links: dict[tuple[int, int], deque[bytes]] = {}
        self.snapshot_messages: int | None = None  # number of snapshot messages that may still arrive; None: all
        self.eager = ReplicaOptions(
            paxos=PaxosOptions(cache_bytes_max=0),
            snapshot_pace=0,
            snapshot_log_bytes=1,
            snapshot_every=1 << 60,  # the wall clocks are days apart, and `Shape` says who takes snapshots
            transfer_chunk_bytes=shape.chunk_bytes,
        )
        self.lazy = replace(self.eager, snapshot_log_bytes=1 << 40)
        self.options = {i: self.eager if i in shape.snapshots else self.lazy for i in ids}
        for node in self.nodes.values():
            self.format(node)

    @property
    def running(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.replica is not None]

    def is_known(self, i: int) -> bool:
        """Whether a machine is or was a member."""
        return any(members.member(i) is not None for members in self.truth.members)

    def peers_of(self, i: int) -> list[int]:
        return [b for a, b in self.links if a == i]

    # -- disks

    def format(self, node: Node) -> None:
        self.disks += 1
        node.disk = self.disks
        node.fs = MemoryFileSystem()
        node.written, node.peers, node.gone = {}, b"", None
        format_directory(node.fs, DIRECTORY, Identity(node.id, node.incarnation, self.first, node.disk))

    def work(self, node: Node) -> bool:
        """Report a result of a disk, or do its next job. Returns False when there is nothing to do."""
        if node.answers and not node.late:
            name, args = node.answers.popleft()
            if name == "persisted":
                for slot, ballot in node.own.pop(*args):
                    self.truth.accepts(node.who, slot, ballot)
            if node.replica is not None:
                getattr(node.replica, name)(*args, self.now)
            return True
        if not node.jobs or node.store is None or node.stalls_after == 0:
            return False
        if node.stalls_after is not None:
            node.stalls_after -= 1
        self.do(node, node.store, node.jobs.popleft())
        return True

    def work_all(self, node: Node) -> bool:
        busy = False
        while self.work(node):
            busy = True
        return busy

    def do(self, node: Node, store: Store, job: Any) -> None:
        """Run one job with the server's code, and queue its result in `node.answers`."""
        if isinstance(job, DiskWrite):
            store.append(promised=job.promised, chosen_mark=job.chosen_mark, entries=job.entries, peers=job.peers)
            store.sync()
            self.wrote(node, job)
            node.answers.append(("persisted", (job.id,)))
            return
        assert node.runner is not None
        node.runner.run(job)
        node.runner.finish_commit()
        name, args = node.answers[-1]
        if name == "snapshot_refused" and not isinstance(job, TransferWrite):  # only a snapshot's source gets damaged
            raise Wrong(f"replica {node.id} cannot use the snapshot of slot {job.slot} that it has received")
        if isinstance(job, SnapshotRead):
            _, data, _ = args
            if not data and self.now - node.lent.get(job.slot, -SECOND) < SECOND:
                raise Wrong(f"replica {node.id} deletes the snapshot of slot {job.slot} while a peer fetches it")
            node.lent[job.slot] = self.now

    def wrote(self, node: Node, job: DiskWrite) -> None:
        node.peers = job.peers
        for slot, ballot, value in job.entries:
            node.written[slot] = (ballot, value)
            if ballot.round == 0:
                self.truth.creates(value)
            self.truth.proposes(slot, ballot, value)
        # A leader does not report its acceptance of its own proposal: it counts once the leader knows that it is
        # durable.
        node.own[job.id] = [(entry.slot, entry.ballot) for entry in job.entries if entry.ballot.replica == node.id]

    # -- processes

    def start(self, node: Node) -> None:
        try:
            store = node.store = Store.open(
                node.fs,
                DIRECTORY,
                cell_id=self.first.cell_id,
                replica_id=node.id,
                options=StoreOptions(segment_bytes=BLOCK * node.segment_blocks),
            )
        except (Corruption, DataDirError) as refusal:
            if not node.hurt:
                raise Wrong(f"replica {node.id} refuses to start: {refusal}") from refusal
            node.gone = str(refusal)
            return
        results = Results(node.answers)
        node.runner = JobRunner(store, results, results.on_full)
        recovered = store.recovered
        snapshot = Tree.restore(store.snapshot_chunks()) if recovered.snapshot_slot else None
        node.replica = Replica(
            id=node.id,
            configuration=self.first,
            incarnation=node.incarnation,
            disk=node.disk,
            options=self.options[node.id],
            recovered=recovered,
            tree=snapshot or Tree(configuration=self.first.encode()),
            boot=store.boot,
            rng=FixedRng(node.id),
            draw_secret=bytes,
            now=self.now,
            wall_ms=self.wall_ms(node),
        )
        node.replica.observer = Applied(self.truth, node.id)
        self.connect_all()

    def stop(self, node: Node, *, power: bool = False) -> None:
        """End the process. Only a power loss removes what the disk still had to write."""
        if node.replica is None:
            return
        while not power and node.jobs and node.store is not None:
            self.do(node, node.store, node.jobs.popleft())
        node.replica = node.store = node.runner = None
        for left in (node.jobs, node.answers, node.own, node.lent):
            left.clear()
        node.stalls_after, node.late = None, False
        node.fs.crash(lambda: True, lambda count: count)
        for other in self.nodes:
            self.disconnect(node.id, other)

    def wall_ms(self, node: Node) -> int:
        """Each replica has another wall clock, so that no two leaders propose the same value."""
        return node.id * 1_000_000_000 + self.now // MILLISECOND

    # -- connections

    def connect_all(self) -> None:
        for one in self.running:
            for two in self.running:
                if one.id < two.id and (one.id in self.sides) == (two.id in self.sides):
                    self.connect(one, two)

    def connect(self, one: Node, two: Node) -> None:
        """Connect two running replicas, unless one refuses the other."""
        if (one.id, two.id) in self.links or one.replica is None or two.replica is None:
            return
        hellos = []
        for host, guest in ((one.replica, two), (two.replica, one)):
            try:
                hellos.append((host, host.check_hello(guest.replica.hello(host.id))))
            except RolledBackDisk as refusal:
                if not guest.hurt:
                    raise Wrong(f"replica {host.id} refuses replica {guest.id}: {refusal}") from refusal
                guest.replica.disk_rolled_back(host.id, str(refusal), self.now)
            except RemoteProtocolError as refusal:
                guest.replica.refused(host.id, isinstance(refusal, Departed), self.now)
        if len(hellos) == 2:
            self.links[one.id, two.id] = deque()
            self.links[two.id, one.id] = deque()
            for host, hello in hellos:
                host.peer_connected(hello, self.now)

    def disconnect(self, a: int, b: int) -> None:
        """Close a connection. Messages in transit are lost."""
        if self.links.pop((a, b), None) is not None:
            del self.links[b, a]
            for at, peer in ((a, b), (b, a)):
                replica = self.nodes[at].replica
                if replica is not None:
                    replica.peer_closed(peer, self.now)

    def send(self, node: Node, peer: int, data: bytes) -> None:
        if data[0] < KIND_FIRST:
            message = decode(data)
            if isinstance(message, Accept):
                self.truth.proposes(message.slot, message.ballot, message.value)
            elif isinstance(message, Accepted):
                self.truth.accepts(node.who, message.slot, message.ballot)
            elif isinstance(message, Slots):
                for entry in message.entries:
                    self.truth.relies(f"replica {node.id} teaches", entry.slot, entry.value)
        if (node.id, peer) in self.links:
            self.links[node.id, peer].append(data)

    def deliver(self, a: int, b: int) -> bool:
        """Deliver the next message of a connection. Other messages overtake snapshots that are held back."""
        link = self.links.get((a, b), ())
        held = self.snapshot_messages == 0
        at = next((at for at, data in enumerate(link) if not (held and data[0] in SNAPSHOT_KINDS)), None)
        if at is None:
            return False
        data = link[at]
        del link[at]
        if data[0] in SNAPSHOT_KINDS and self.snapshot_messages is not None:
            self.snapshot_messages -= 1
        replica = self.nodes[b].replica
        if replica is not None:
            replica.step(a, data, self.now)
        return True

    # -- the cycle

    def turn(self, node: Node) -> bool:
        """Do what a replica asks for. Returns False when there is nothing to do."""
        replica = node.replica
        if replica is None:
            return False
        ready = replica.ready()
        if ready.stop is not None:
            if ready.disk_rolled_back:
                mark_rolled_back(node.fs, DIRECTORY, ready.stop)
            known = [other.replica.configuration for other in self.running if other.replica]
            removed = any(configuration.has_left(node.id, node.incarnation) for configuration in known)
            if not (removed or (ready.disk_rolled_back and node.hurt)):
                raise Wrong(f"replica {node.id} stops: {ready.stop}")
            self.stop(node)
            node.gone = ready.stop
            return True
        jobs = [*ready.writes, *ready.log_reads, *ready.snapshot_writes, *ready.snapshot_reads, *ready.transfer_writes]
        if ready.transfer_read is not None:
            jobs.append(ready.transfer_read)
        if ready.snapshot_install is not None:
            jobs.append(ready.snapshot_install)
        node.jobs.extend(jobs)
        for peer, data, _ in ready.messages:
            self.send(node, peer, data)
        for peer in ready.peer_closes:
            while self.deliver(node.id, peer):  # earlier messages arrive
                pass
            self.disconnect(node.id, peer)
        return ready.more or bool(jobs or ready.messages)

    def settle(self) -> None:
        """Run until nothing is left to do."""
        for _ in range(TURNS_MAX):
            busy = False
            for node in self.nodes.values():
                while self.turn(node) | self.work_all(node):  # one turn: loading a snapshot takes several
                    busy = True
            for a, b in list(self.links):
                busy |= self.deliver(a, b)
            if not busy:
                return
        raise Wrong("the cell does not come to rest")

    def pass_time(self, micros: Micros) -> None:
        until = self.now + micros
        while self.now < until:
            due = min((node.replica.next_deadline() for node in self.running), default=until)
            self.now = min(until, max(self.now + MILLISECOND, due))
            for node in self.running:
                node.replica.tick(self.now, self.wall_ms(node))
            self.connect_all()
            self.settle()

    # -- what must hold

    def check_memory(self) -> None:
        """Check that every quorum of the voters knows each chosen value. Otherwise it could choose another one."""
        truth, members = self.truth, self.truth.members[-1]
        voting = [node for node in self.running if members.votes(*node.who) and node.replica.paxos._can_vote()]
        marks = {node.id: node.replica.paxos.chosen_mark for node in voting}
        for slot in range(min(marks.values(), default=0) + 1, len(truth.values) + 1):
            ballot = truth.ballots[slot - 1]
            without = [
                node.id
                for node in voting
                if marks[node.id] < slot
                and node.written.get(slot, (BALLOT_ZERO,))[0] < ballot
                and slot not in node.replica.paxos.unknown
            ]
            if 2 * len(without) > len(members.voters):
                raise Wrong(f"replicas {without} vote, and do not know what was chosen in slot {slot}")

    def ask_all(self) -> None:
        """Check what each replica would report as chosen: its whole log, and its snapshot."""
        for node in self.running:
            if not node.jobs and not node.answers and node.replica.snapshot_slot != node.store.snapshot_slot:
                raise Wrong(f"replica {node.id} does not know of its snapshot of slot {node.store.snapshot_slot}")
            if self.peers_of(node.id) and node.replica.paxos.chosen_mark > node.store.log_start:
                self.step_ask(node.id)
                while self.turn(node) | self.work_all(node):
                    pass

    def heal(self) -> None:
        """Run and connect all intact replicas. One must lead, writes must be chosen, and all must catch up."""
        self.snapshot_messages = None
        for node in self.nodes.values():
            node.stalls_after, node.late = None, False
        self.step_part()
        for node in self.nodes.values():
            if node.replica is None and node.gone is None and self.is_known(node.id):
                self.start(node)
        self.settle()
        upto = len(self.truth.values) + 1
        for _ in range(HEAL_TIMEOUTS):
            self.step_wait(1)
            members = self.truth.members[-1]
            sound = [node for node in self.nodes.values() if members.votes(*node.who) and not node.hurt]
            if 2 * len(sound) <= len(members.voters):
                return
            leader = next((node for node in self.running if node.replica.paxos.serving), None)
            if leader is not None and len(self.truth.values) < upto:
                self.perform(("write", leader.id))
            if min(0 if node.replica is None else node.replica.tree.slot for node in sound) >= upto:
                return
        raise Wrong(f"replicas {[node.id for node in sound]} are sound, and the cell does not go on")

    # -- steps

    def perform(self, step: Step) -> None:
        """Take one step, and run until nothing is left to do."""
        self.now += STEP_TIME
        kind, *args = step
        getattr(self, f"step_{kind}")(*args)
        self.settle()
        if self.calm:
            self.pass_time(self.lazy.paxos.heartbeat + MILLISECOND)

    def step_start(self, i: int) -> None:
        self.start(self.nodes[i])

    def step_created(self) -> None:
        """Let the others fetch the first slot from the creator, without an election."""
        for i in self.peers_of(1):
            prepare = encode(Prepare(self.nodes[1].replica.paxos.ballot, len(self.truth.values) + 1))
            self.nodes[i].replica.step(1, prepare, self.now)
        self.settle()
        self.now += 3_600 * SECOND  # otherwise the creator keeps its whole log for the peers that have just fetched

    def step_stop(self, i: int) -> None:
        self.stop(self.nodes[i])

    def step_power(self, i: int) -> None:
        """Cut the power of a machine."""
        self.stop(self.nodes[i], power=True)

    def step_restart(self, i: int) -> None:
        self.stop(self.nodes[i])
        self.start(self.nodes[i])

    def step_wipe(self, i: int) -> None:
        """Empty and format a disk, and start the process again."""
        node = self.nodes[i]
        self.stop(node, power=True)
        self.format(node)
        node.hurt = True
        self.start(node)

    def step_back(self, i: int, first: int) -> None:
        """Restore a disk to its state at the start of the search.

        All other replicas run. The ones in `first` are connected at once, the others a moment later.
        """
        node = self.nodes[i]
        self.stop(node, power=True)
        node.fs = node.image.fs.copy()
        node.written = dict(node.image.written)
        node.gone, node.hurt = None, True
        self.sides = (i, first)
        self.start(node)
        self.settle()
        self.step_part()

    def step_rot(self, i: int) -> None:
        """Damage the newest snapshot, and start the process again."""
        node = self.nodes[i]
        self.stop(node)
        newest = f"{DIRECTORY}/{max(name for name in node.fs.list_dir(DIRECTORY) if name.endswith('.snap'))}"
        node.fs.rot(newest, node.fs.size(newest) - 1)
        node.hurt = True
        self.start(node)

    def step_spoil(self, i: int) -> None:
        """Damage the value of the last vote in the log, and start the process again."""
        node = self.nodes[i]
        self.stop(node)
        _, value = node.written.pop(max(node.written))
        for name in node.fs.list_dir(DIRECTORY):
            at = node.fs.durable_bytes(f"{DIRECTORY}/{name}").find(value[TAG:]) if name.endswith(".seg") else -1
            if at >= 0:
                node.fs.rot(f"{DIRECTORY}/{name}", at)
                node.hurt = True
        self.start(node)

    def step_lead(self, i: int) -> None:
        """Let a replica start an election, as after the timeout of the last leader."""
        replica = self.nodes[i].replica
        replica.step(self.peers_of(i)[0], encode(TakeOver(replica.paxos.ballot)), self.now)

    def step_write(self, i: int) -> None:
        """Let a leader propose a value that no other leader has proposed."""
        node = self.nodes[i]
        node.replica.tick(self.now, self.wall_ms(node))
        node.replica._step_own(i, DigestAsk(), self.now)

    def step_change(self, i: int, what: str, other: int) -> None:
        """Let a leader propose a change: one member is `added`, `removed`, `promoted` or `replaced`."""
        replica, node = self.nodes[i].replica, self.nodes[other]
        try:
            after = changed(replica.configuration, what, node)
            replica.change_members(Change(after, replica.configuration.digest(), bytes(16)), self.now)
        except ConfigError:
            return
        self.settle()
        member = self.truth.members[-1].member(other)
        if member is not None and member.incarnation > node.incarnation:
            self.stop(node)
            node.incarnation = member.incarnation
            self.format(node)
            node.hurt = False
        if member is not None and node.replica is None and node.gone is None:
            self.start(node)

    def step_part(self, *sides: int) -> None:
        """Disconnect these replicas from all others. Without any, all are connected."""
        self.sides = sides
        for a, b in list(self.links):
            if (a in sides) != (b in sides):
                self.disconnect(a, b)
        self.connect_all()

    def step_save(self, i: int) -> None:
        """Let a replica take a snapshot."""
        replica = self.nodes[i].replica
        replica.options = self.eager
        self.settle()
        replica.options = self.options[i]

    def step_stall(self, i: int, after: int) -> None:
        """Let the disk of a replica do this number of jobs, and then hang."""
        self.nodes[i].stalls_after = after

    def step_go(self, i: int) -> None:
        """Let the disk work again."""
        self.nodes[i].stalls_after = None

    def step_late(self, i: int) -> None:
        """Hold back the results of a disk, as when the event loop of its replica is busy."""
        self.nodes[i].late = True

    def step_tell(self, i: int) -> None:
        """Deliver the results that were held back."""
        self.nodes[i].late = False

    def step_ask(self, i: int) -> None:
        """Let a peer fetch the whole log of a replica."""
        node = self.nodes[i]
        node.replica.step(self.peers_of(i)[0], encode(Fetch(node.store.log_start + 1)), self.now)

    def step_snapshots(self, arrive: int | None) -> None:
        """Let this number of snapshot messages arrive, and hold back the others. None: all arrive."""
        self.snapshot_messages = arrive

    def step_wait(self, timeouts: int) -> None:
        """Let time pass."""
        self.pass_time(timeouts * self.lazy.paxos.election_timeout)
