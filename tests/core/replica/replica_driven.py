"""One replica of three, whose clock, disk and peers the test controls."""

import random
from dataclasses import replace

from synod.base import SECOND, Ballot, Configuration, Entry, Member, Micros, ReplicaId, Slot
from synod.core.paxos import Accept, Accepted, Heartbeat, HeartbeatAck, PaxosMessage, Prepare, Promise, TakeOver, decode
from synod.core.paxos import encode as encode_paxos
from synod.core.replica import (
    KIND_FIRST,
    Hello,
    LogRead,
    Replica,
    ReplicaMessage,
    ReplicaOptions,
    SnapshotRead,
    SnapshotWrite,
    TransferRead,
    decode_message,
    encode_message,
)
from synod.core.storage import Identity, MemoryFileSystem, Store, StoreOptions, format_directory
from synod.core.tree import FEATURE_LEVEL, Tree, encode_batch
from synod.wire import ConnectRequest, encode_connect_request, framed

FIRST = Ballot(1, 2)
"""Of replica 2, which led before the story begins."""

TURNS_MAX = 10_000

CELL = Configuration("c" * 32, tuple(Member(i, f"127.0.0.1:{i}") for i in (1, 2, 3)))


def hello(peer: ReplicaId, promised: Ballot = FIRST, last_slot: Slot = 0, **more: int) -> Hello:
    """The first message of a peer whose disk holds this much. By default it is a veteran."""
    shown = Hello(2, 2, bytes.fromhex(CELL.cell_id), CELL.digest(), peer, 1, 1, 1, 1, promised, last_slot)
    return replace(shown, **more)


def batch(*commands: bytes, cell_ms: int = 0) -> bytes:
    """The value of a slot."""
    return encode_batch(feature_level=FEATURE_LEVEL, cell_time_ms=cell_ms, wall_ms=0, commands=commands)


def entries(*slots: Slot, ballot: Ballot = FIRST) -> tuple[Entry, ...]:
    """Slots that hold nothing but the cell time."""
    return tuple(Entry(slot, ballot, batch()) for slot in slots)


class Driven:
    """A replica whose peers and disk do what the test says.

    Its disk is durable at once unless `disk_hangs`. Replica 2 votes for it and accepts its proposals unless
    `peer_hangs`; then `peer_goes_on` sends the missing answers."""

    cell = CELL
    """The members, which a subclass may replace."""
    wall_ms = 0
    """The wall clock, which stands still."""
    is_veteran = True
    """Whether the disk votes without being named, so that a story need not begin with the creation of the cell."""
    segment_bytes = 1 << 20
    """To make a large segment takes longer than the test."""

    def __init__(
        self, *log: Entry, id_: ReplicaId = 1, disk: int = 0, mark: Slot = 0, options: ReplicaOptions | None = None
    ) -> None:
        self.now: Micros = SECOND
        self.id, self.disk, self.options = id_, disk, options or ReplicaOptions()
        self.disk_hangs = self.peer_hangs = False
        self.jobs: list[LogRead | SnapshotRead | SnapshotWrite | TransferRead] = []
        """What it asked of its disk but to write the log: the test answers."""
        self.closed: list[ReplicaId] = []
        """The peers to which it has closed the connection."""
        self.hung_up: list[int] = []
        """The clients to which it has."""
        self.output: dict[int, bytes] = {}
        """What the clients were sent, by connection."""
        self.largest = 0
        """The most that a client was sent in one turn."""
        self.held = 0
        """The most bytes of answers that were made and could not be sent yet."""
        self.notes: list[str] = []
        """What it told the operator."""
        self.most = 0
        """The most that all clients were sent in one turn."""
        self._open: list[Accept] = []
        self._writing: list[int] = []
        self._step_unwritten = False  # of its snapshot
        self._fs = MemoryFileSystem()
        format_directory(self._fs, "/data", Identity(id_, 1, self.cell, disk))
        if log:
            before = self._opened()
            before.append(promised=log[-1].ballot, chosen_mark=mark, entries=log)
            before.sync()
            before.close()
        self._begin()

    def _opened(self) -> Store:
        small = StoreOptions(segment_bytes=self.segment_bytes)
        return Store.open(self._fs, "/data", cell_id=CELL.cell_id, replica_id=self.id, options=small)

    def lose_power(self) -> None:
        """Restart the process from what its disk has synced."""
        self._writing.clear()
        self._fs.crash(lambda: False, lambda _: 0)
        self._begin()

    def start(self, lost_upto: Slot = 0) -> None:
        """Restart the process from its disk, whose snapshot up to this slot may be damaged."""
        self.store.close()
        self._begin(lost_upto)

    def _begin(self, lost_upto: Slot = 0) -> None:
        self.store = self._opened()
        self.replica = Replica(
            id=self.id,
            configuration=self.cell,
            disk=self.disk,
            is_veteran=self.is_veteran,
            options=self.options,
            recovered=replace(self.store.recovered, lost_upto=lost_upto),
            tree=Tree(configuration=self.cell.encode()),
            boot=self.store.boot,
            rng=random.Random(1),
            draw_secret=bytes,
            now=self.now,
            wall_ms=self.wall_ms,
        )
        self.replica.tick(self.now, self.wall_ms)
        self.drain()

    def meet(self, *peers: Hello) -> None:
        """Connect to peers with these hellos."""
        for shown in peers:
            self.replica.peer_connected(self.replica.check_hello(encode_message(shown)), self.now)
            self.drain()

    def lead(self, level: int = 1) -> None:
        """Meet both peers, which have an empty disk and know this feature level, and be elected."""
        self.meet(hello(2, feature_level=level), hello(3, feature_level=level))
        for peer in (3, 2):  # whatever they say, they welcome it
            self.take(peer, Heartbeat(Ballot(1, peer), 0, 1, quorum_connected=True, read_only=False))
        self.take(2, TakeOver(self.replica.paxos.ballot))
        assert self.replica.paxos.serving

    def take(
        self, peer: ReplicaId, message: PaxosMessage | ReplicaMessage, turns: int = TURNS_MAX
    ) -> list[tuple[ReplicaId, object]]:
        """Hand in a message; returns the messages that are sent then, with their peers."""
        is_paxos = isinstance(message, PaxosMessage)
        self.replica.step(peer, encode_paxos(message) if is_paxos else encode_message(message), self.now)
        return self.drain(turns)

    def connect(self, conn: int, timeout_ms: int = 4_000) -> None:
        """Connect a client that asks for a session."""
        self.replica.client_opened(conn, self.now)
        self.say(conn, framed(encode_connect_request(ConnectRequest(0, timeout_ms, 0, bytes(16)))))

    def say(self, conn: int, data: bytes) -> None:
        """Hand in bytes of a client."""
        self.replica.client_data(conn, data, self.now)
        self.drain()

    def wait(self, micros: Micros) -> list[tuple[ReplicaId, object]]:
        """Let time pass, with a tick at each deadline."""
        sent = []
        until = self.now + micros
        while self.now < until:
            self.now = min(until, max(self.now + 1, self.replica.next_deadline()))
            self.replica.tick(self.now, self.wall_ms)
            sent += self.drain()
        return sent

    def drain(self, turns: int = TURNS_MAX) -> list[tuple[ReplicaId, object]]:
        """Do what the replica asks of its host until it is at rest, or for this many turns.

        Returns the messages that it sends.
        """
        sent: list[tuple[ReplicaId, object]] = []
        for _ in range(turns):
            ready = self.replica.ready()
            for write in ready.writes:
                self.store.append(
                    promised=write.promised, chosen_mark=write.chosen_mark, entries=write.entries, peers=write.peers
                )
                self._writing.append(write.id)
            written = bool(self._writing) and not self.disk_hangs
            if written:
                self.store.sync()
                self.replica.persisted(self._writing[-1], self.now)
                self._writing.clear()
            self.closed += ready.peer_closes
            self.notes += [note.text for note in ready.notes]
            self.hung_up += [conn for conn, _ in ready.client_closes]
            self.jobs += (*ready.log_reads, *ready.snapshot_reads, *ready.snapshot_writes)
            self._step_unwritten |= any(not step.last for step in ready.snapshot_writes)
            if self._step_unwritten and not self.disk_hangs:
                self._step_unwritten = False
                self.replica.snapshot_written(self.now)
            if ready.transfer_read is not None:
                self.jobs.append(ready.transfer_read)
            if ready.snapshot_install is not None:
                self.replica.snapshot_installed(ready.snapshot_install.slot, self.now)
            for part in ready.transfer_writes:
                self.replica.transfer_written(part.slot, part.offset + len(part.data), self.now)
            self.most = max(self.most, sum(len(data) for _, data in ready.client_output))
            connections = self.replica.frontend.connections.values()
            self.held = max(self.held, sum(len(part) for c in connections for part in c.out))
            for conn, data in ready.client_output:
                self.output[conn] = self.output.get(conn, b"") + data
                self.largest = max(self.largest, len(data))
            new = [
                (peer, decode_message(data) if data[0] >= KIND_FIRST else decode(data))
                for peer, data, _ in ready.messages
            ]
            for peer, message in new:
                if peer == 2:
                    self._vote(message)
            sent += new
            if not (new or written or ready.transfer_writes or ready.snapshot_install or ready.more):
                break
        return sent

    def peer_goes_on(self) -> None:
        """Have replica 2 accept all proposals that it has not answered."""
        self.peer_hangs = False
        held, self._open = self._open, []
        for accept in held:
            self._vote(accept)
        self.drain()

    def _vote(self, message: object) -> None:
        answer: PaxosMessage
        match message:
            case Prepare():
                answer = Promise(message.ballot, message.from_slot, 0, 0, (), ())
            case Accept() if self.peer_hangs:
                self._open.append(message)
                return
            case Accept():
                answer = Accepted(message.ballot, message.slot, 0, message.seq)
            case Heartbeat():
                answer = HeartbeatAck(message.ballot, message.seq, 0, accepts=True)
            case _:
                return
        self.replica.step(2, encode_paxos(answer), self.now)
