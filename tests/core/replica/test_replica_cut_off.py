"""A replica that is cut off disconnects its clients before their sessions end, whatever became of their pings.

Three replicas run in virtual time. Links, disks and pauses follow a script or a seed.
"""

import heapq
import itertools
import random
from collections import deque
from collections.abc import Callable
from dataclasses import replace

import pytest

from synod.base import MILLISECOND, SECOND, Configuration, Member, Micros
from synod.core.paxos import PaxosOptions
from synod.core.replica import KIND_FIRST, Forward, Replica, ReplicaOptions, decode_message
from synod.core.storage import Identity, MemoryFileSystem, Store, StoreOptions, format_directory
from synod.core.tree import Tree
from synod.wire import (
    OP_PING,
    XID_PING,
    ConnectRequest,
    GetData,
    SetData,
    decode_connect_response,
    encode_connect_request,
    encode_request,
    frame,
    framed,
)

IDS = (1, 2, 3)
CELL = Configuration("c" * 32, tuple(Member(id_, f"127.0.0.1:{id_}") for id_ in IDS))
OUTSTANDING_MAX = 4
OPTIONS = ReplicaOptions()
ELECTION = OPTIONS.paxos.election_timeout

PING = frame(XID_PING, OP_PING)
READ = encode_request(1, GetData("/", watch=False))
WRITE = encode_request(1, SetData("/none", b""))
FLOOD = WRITE * 2 * OUTSTANDING_MAX + PING


class Cell:
    """Three replicas. A link that is cut holds its messages back until it heals, as TCP does."""

    def __init__(
        self,
        seed: int = 0,
        *,
        reads: str = "linearizable",
        latency: Micros = MILLISECOND,
        options: ReplicaOptions = OPTIONS,
    ) -> None:
        self.now = SECOND
        self.latency = latency
        self.sync = self.log_read = MILLISECOND
        self.clients: list[Client] = []
        self.pauses: list[tuple[int, Micros, Micros]] = []
        self.replicas: dict[int, Replica] = {}
        self._events: list[tuple[Micros, int, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._cuts: dict[tuple[int, int], list[bytes]] = {}
        self._logs: dict[int, dict] = {id_: {} for id_ in IDS}
        self._synced_at = dict.fromkeys(IDS, 0)
        self._paused_until = dict.fromkeys(IDS, 0)
        self._tick_at = dict.fromkeys(IDS, self.now)
        options = replace(options, reads=reads, outstanding_requests_max=OUTSTANDING_MAX)
        for id_ in IDS:
            files = MemoryFileSystem()
            format_directory(files, "/d", Identity(id_, 1, CELL, id_))
            small = StoreOptions(segment_bytes=1 << 16)
            store = Store.open(files, "/d", cell_id=CELL.cell_id, replica_id=id_, options=small)
            self.replicas[id_] = Replica(
                id=id_,
                configuration=CELL,
                disk=id_,
                options=options,
                recovered=store.recovered,
                tree=Tree(configuration=CELL.encode()),
                boot=store.boot,
                rng=random.Random(seed * 7 + id_),
                draw_secret=bytes,
                now=self.now,
                wall_ms=0,
            )
        for peer, hello in [(b, self.replicas[a].hello(b)) for a, b in itertools.permutations(IDS, 2)]:
            self.replicas[peer].peer_connected(self.replicas[peer].check_hello(hello), self.now)
        self.run(3 * SECOND)

    def leader(self) -> int:
        """The replica with the highest ballot among those that lead, or among all."""
        return max(self.replicas.values(), key=lambda r: (r.leadership is not None, r.paxos.ballot)).id

    def follower(self) -> int:
        return self.leader() % len(IDS) + 1

    def cut(self, id_: int, *, out: bool = True, in_: bool = True) -> None:
        for a, b in itertools.permutations(IDS, 2):
            if (out and a == id_) or (in_ and b == id_):
                self._cuts.setdefault((a, b), [])

    def heal(self) -> None:
        cuts, self._cuts = self._cuts, {}
        for (a, b), held in cuts.items():
            for data in held:
                self._send(a, b, data)

    def reconnect(self) -> None:
        """Heal the cuts by new connections: the messages that were held back are lost."""
        cuts, self._cuts = self._cuts, {}
        for a, b in sorted({*cuts, *((b, a) for a, b in cuts)}):
            replica = self.replicas[b]
            self.tell(b, replica.peer_closed, a)
            self.tell(b, replica.peer_connected, replica.check_hello(self.replicas[a].hello(b)))

    def pause(self, id_: int, micros: Micros) -> None:
        if self._paused_until[id_] <= self.now:
            self._paused_until[id_] = self.now + micros
            self.pauses.append((id_, self.now, self.now + micros))

    def tell(self, id_: int, method: Callable[..., object], *args: object, after: Micros = 0) -> None:
        """Call a method of a replica when it runs; the last argument is the time."""
        self.at(self.now + after, lambda: method(*args, self.now), id_)

    def at(self, when: Micros, action: Callable[[], object], id_: int = 0) -> None:
        heapq.heappush(self._events, (when, next(self._order), id_, action))

    def run(self, micros: Micros) -> None:
        end, events = self.now + micros, self._events
        while True:
            tick_at, id_ = min((max(self._tick_at[id_], self._paused_until[id_]), id_) for id_ in IDS)
            if events and events[0][0] <= min(tick_at, end):
                self.now, order, id_, action = heapq.heappop(events)
                if id_ and self._paused_until[id_] > self.now:
                    heapq.heappush(events, (self._paused_until[id_], order, id_, action))
                    continue
                action()
            elif tick_at <= end:
                self.now = max(self.now, tick_at)
                self.replicas[id_].tick(self.now, 0)
            else:
                self.now = end
                return
            if id_:
                self._drain(self.replicas[id_])

    def _send(self, a: int, b: int, data: bytes) -> None:
        if (a, b) in self._cuts:
            self._cuts[a, b].append(data)
        else:
            self.tell(b, self.replicas[b].step, a, data, after=self.latency)

    def _drain(self, replica: Replica) -> None:
        id_, log, more = replica.id, self._logs[replica.id], True
        while more:
            out = replica.ready()
            assert not out.stop
            for peer, data, _ in out.messages:
                self._send(id_, peer, data)
            for write in out.writes:
                log.update((entry.slot, entry) for entry in write.entries)
                if self._synced_at[id_] - self.sync <= self.now:  # else it joins a sync that has not begun
                    self._synced_at[id_] = max(self._synced_at[id_], self.now) + self.sync
                self.tell(id_, replica.persisted, write.id, after=self._synced_at[id_] - self.now)
            for read in out.log_reads:
                entries = [log[slot] for slot in range(read.from_slot, replica.tree.slot + 1) if slot in log]
                self.tell(id_, replica.log_read, read.id, entries, after=self.log_read)
            for conn, data in out.client_output:
                client = self.clients[conn - 1]
                client.session = (
                    client.session or decode_connect_response(data[4:][: int.from_bytes(data[:4])]).session_id
                )
            for conn, is_paused in out.client_pauses:
                self.clients[conn - 1].is_read = not is_paused
                self.tell(id_, self.clients[conn - 1].deliver)
            for conn, _ in out.client_closes:
                self.clients[conn - 1].closed_at = self.now
                replica.client_closed(conn, self.now)
            more = out.more
        tree = replica.tree
        for client in self.clients:
            if not client.ended_at and 0 < client.session < tree.zxid and client.session not in tree.sessions:
                client.ended_at = self.now
        self._tick_at[id_] = max(replica.next_deadline(), self.now + 100)

    def late_clients(self) -> list[int]:
        """The clients that were still connected when their session ended; a paused replica has an election timeout."""
        late = []
        for client in self.clients:
            limit = client.ended_at - 1
            for id_, began, ended in self.pauses:
                if id_ == client.replica.id and began <= limit <= ended + ELECTION:
                    limit = ended + ELECTION
            if client.ended_at and not 0 < client.closed_at <= limit:
                late.append(client.id)
        return late


class Client:
    """Sends the same bytes again and again, by default every third of its session timeout."""

    def __init__(self, cell: Cell, id_: int, timeout_ms: int, says: bytes = PING, *, every: Micros = 0) -> None:
        cell.clients.append(self)
        self.id = len(cell.clients)
        self.replica = cell.replicas[id_]
        self._says = says
        self.is_read = True
        self.session = self.closed_at = self.ended_at = 0
        self._socket = deque([framed(encode_connect_request(ConnectRequest(0, timeout_ms, 0, bytes(16))))])
        self._cell = cell
        self._every = every or timeout_ms * MILLISECOND // 3
        cell.tell(id_, self.replica.client_opened, self.id)
        cell.tell(id_, self.deliver)
        cell.at(cell.now + self._every, self._speak)

    def _speak(self) -> None:
        if not self.closed_at:
            self._socket.append(self._says)
            self._cell.tell(self.replica.id, self.deliver)
            self._cell.at(self._cell.now + self._every, self._speak)

    def stall(self) -> None:
        """Send reads and take no answers, so that the replica stops reading. Later pings stay in the socket."""
        self._cell.tell(self.replica.id, self.replica.client_flow, self.id, True)
        self._socket.append(READ * OUTSTANDING_MAX)
        self._cell.tell(self.replica.id, self.deliver)

    def deliver(self, now: Micros) -> None:
        if self.is_read and self._socket and not self.closed_at:
            self.replica.client_data(self.id, b"".join(self._socket), now)
            self._socket.clear()


def crowded(rng: random.Random) -> Cell:
    """A cell with one or two clients of any kind at each replica."""
    reads, latency_ms = rng.choice(["linearizable", "sequential"]), rng.choice([1, 1, 20, 60])
    cell = Cell(rng.randrange(1_000), reads=reads, latency=latency_ms * MILLISECOND)
    for id_ in IDS:
        for _ in range(rng.choice([1, 1, 2])):
            timeout_ms = rng.choice([4_000, 4_000, 6_000, 10_000])
            every = timeout_ms * MILLISECOND // rng.choice([3, 3, 4, 6])
            Client(cell, id_, timeout_ms, rng.choice([PING, PING, WRITE, FLOOD]), every=every)
            cell.run(rng.randrange(400 * MILLISECOND))
    cell.run(2 * SECOND)
    return cell


@pytest.mark.parametrize("seed", range(20))
def test_no_client_is_connected_when_its_session_ends(seed: int) -> None:
    """Cuts in one direction or both come and go, among pauses, slow disks and leader transfers. The last cut stays."""
    rng = random.Random(seed)
    cell = crowded(rng)
    victim = rng.choice(IDS)

    def cut() -> None:
        cell.heal()
        cell.cut(victim, **rng.choice([{}, {"in_": False}, {"in_": False}, {"out": False}]))

    def slow_down() -> None:
        cell.sync = rng.choice([100, 400, 900]) * MILLISECOND

    def pause() -> None:
        cell.pause(rng.choice(IDS), rng.randrange(200, 3_000) * MILLISECOND)

    def hand_over() -> None:
        cell.tell(cell.leader(), cell.replicas[cell.leader()].hand_over)

    for _ in range(rng.randrange(1, 7)):
        rng.choice([cut, cut, cell.heal, cell.reconnect, slow_down, slow_down, pause, hand_over])()
        cell.run(rng.randrange(2_500 * MILLISECOND))
    if rng.random() < 0.5:
        for client in cell.clients:
            if client.replica.id == victim:
                client.stall()
        cell.run(rng.randrange(1_500 * MILLISECOND))
    cut()
    cell.run(13 * SECOND)
    assert cell.late_clients() == []


@pytest.mark.parametrize("seed", range(4))
def test_a_healthy_cell_disconnects_no_client(seed: int) -> None:
    """Not even a client that is silent for most of its session timeout."""
    cell = crowded(random.Random(seed))
    Client(cell, cell.follower(), 4_000, every=3_600 * MILLISECOND)
    cell.run(12 * SECOND)
    assert [client.id for client in cell.clients if client.closed_at] == []


class WithSite(Cell):
    """A cell in which one replica is far from the two others."""

    site = 0
    round_trip = 1_200 * MILLISECOND

    def _send(self, a: int, b: int, data: bytes) -> None:
        self.latency = self.round_trip // 2 if self.site in (a, b) else MILLISECOND
        super()._send(a, b, data)


def test_the_last_ping_at_a_distant_replica_keeps_no_dead_client() -> None:
    """A new leader refuses it, and its replica repeats it. The repeat takes longer than that leader waits to log a silence."""
    cell = WithSite()
    cell.site = cell.follower()
    cell.run(5 * SECOND)
    client = Client(cell, cell.site, 30_000, every=3_600 * SECOND)
    cell.run(5 * SECOND)
    (successor,) = set(IDS) - {cell.site, cell.leader()}
    leader = cell.replicas[cell.leader()]
    cell.tell(leader.id, lambda now: leader.hand_over(now, successor))
    cell.run(3 * SECOND)
    cell.tell(cell.site, client.replica.client_data, client.id, PING)
    died_at = cell.now
    cell.run(33 * SECOND + 4 * cell.round_trip)
    assert client.ended_at >= died_at + 30 * SECOND


def test_a_late_refusal_keeps_no_dead_client_while_leaders_change() -> None:
    """Each new leader refuses the last ping, and acknowledges its repeat, which has left before the refusal arrives."""
    cell = WithSite()
    cell.site, cell.round_trip = cell.follower(), 900 * MILLISECOND
    cell.run(5 * SECOND)
    client = Client(cell, cell.site, 10_000, every=3_600 * SECOND)
    cell.run(4 * SECOND)
    died_at = cell.now + 300 * MILLISECOND
    cell.tell(cell.site, client.replica.client_data, client.id, PING, after=died_at - cell.now)
    while cell.now < died_at + 13 * SECOND:
        (successor,) = set(IDS) - {cell.site, cell.leader()}
        cell.replicas[cell.leader()].hand_over(cell.now, successor)
        cell.run(2 * SECOND)
    assert died_at + 10 * SECOND <= client.ended_at <= died_at + 13 * SECOND


def test_a_client_whose_pings_are_not_read_is_disconnected_in_time() -> None:
    """Its pings stand behind reads whose answers it does not take, so its replica has nothing to report."""
    cell = Cell()
    id_ = cell.follower()
    client = Client(cell, id_, 4_000)
    cell.run(1_500 * MILLISECOND)
    client.stall()
    cell.run(300 * MILLISECOND)
    assert not client.is_read
    cell.cut(id_, in_=False)
    cell.run(6 * SECOND)
    assert client.ended_at
    assert cell.late_clients() == []


def test_an_answer_between_two_cuts_spares_only_the_sessions_that_it_acknowledges() -> None:
    """After the first cut the ping of the long session is too old to be reported, because a short session is served."""
    cell = Cell()
    id_ = cell.follower()
    cell.run(60 * MILLISECOND)
    client = Client(cell, id_, 9_000)
    cell.run(2_900 * MILLISECOND)
    Client(cell, id_, 6_000)
    cell.run(50 * MILLISECOND)
    cell.cut(id_, in_=False)
    cell.run(2_070 * MILLISECOND)
    cell.reconnect()
    cell.run(20 * MILLISECOND)
    cell.cut(id_, in_=False)
    cell.run(10 * SECOND)
    assert client.ended_at
    assert cell.late_clients() == []


@pytest.mark.parametrize("says", [PING, FLOOD], ids=["refused", "unread"])
def test_a_paused_replica_disconnects_its_client_before_it_has_caught_up(says: bytes) -> None:
    """The cut heals during the pause. The leader answers at once, but the end of the session is in a log that comes late."""
    cell = Cell(options=ReplicaOptions(paxos=PaxosOptions(cache_bytes_max=1_000)))
    id_ = cell.follower()
    client = Client(cell, id_, 4_000, says)
    cell.run(2 * SECOND)
    Client(cell, cell.leader(), 4_000, WRITE, every=100 * MILLISECOND)
    cell.cut(id_)
    cell.run(800 * MILLISECOND)
    cell.pause(id_, 6 * SECOND)
    cell.run(5_500 * MILLISECOND)
    cell.log_read = 3 * SECOND
    cell.reconnect()
    cell.run(5 * SECOND)
    assert client.ended_at
    assert cell.late_clients() == []


@pytest.mark.parametrize("says", [FLOOD, READ * OUTSTANDING_MAX], ids=["writes", "reads"])
def test_a_replica_that_cannot_catch_up_keeps_no_dead_client(says: bytes) -> None:
    """The client's last requests get no answer there, so its socket is not read. The leader hears that replica."""
    cell = Cell(options=ReplicaOptions(paxos=PaxosOptions(cache_bytes_max=1_000)))
    id_ = cell.follower()
    client = Client(cell, id_, 4_000, every=3_600 * SECOND)
    Client(cell, cell.leader(), 4_000, WRITE, every=20 * MILLISECOND)
    cell.run(SECOND)
    cell.cut(id_)
    cell.run(400 * MILLISECOND)
    cell.log_read = 3_600 * SECOND
    cell.reconnect()
    cell.run(100 * MILLISECOND)
    cell.tell(id_, client.replica.client_data, client.id, says)
    died_at = cell.now
    cell.run(7 * SECOND)
    assert not client.is_read
    assert client.ended_at >= died_at + 4 * SECOND


@pytest.mark.parametrize("says", [FLOOD, READ * OUTSTANDING_MAX], ids=["writes", "reads"])
def test_a_replica_that_is_behind_lets_an_unread_client_move_in_time(says: bytes) -> None:
    """The client lives, and its pings stay in the socket. It needs some of its timeout to reach another replica."""
    cell = Cell(options=ReplicaOptions(paxos=PaxosOptions(cache_bytes_max=1_000)))
    id_ = cell.follower()
    client = Client(cell, id_, 4_000)
    Client(cell, cell.leader(), 4_000, WRITE, every=20 * MILLISECOND)
    cell.run(SECOND)
    cell.cut(id_)
    cell.run(400 * MILLISECOND)
    cell.log_read = 6 * SECOND
    cell.reconnect()
    cell.run(100 * MILLISECOND)
    cell.tell(id_, client.replica.client_data, client.id, says)
    cell.run(5 * SECOND)
    assert 0 < client.closed_at < client.ended_at - 4 * SECOND // 3


class WithWaitingWrites(Cell):
    """A cell in which the writes of the followers' clients can be kept from the leader."""

    writes_wait = False

    def _send(self, a: int, b: int, data: bytes) -> None:
        if not (self.writes_wait and data[0] >= KIND_FIRST and isinstance(decode_message(data), Forward)):
            super()._send(a, b, data)


@pytest.mark.parametrize("beside_idle", [False, True], ids=["alone", "beside-idle"])
@pytest.mark.parametrize(("timeout_ms", "latency_ms"), [(100, 1), (100, 3), (200, 1), (200, 6), (400, 1), (800, 1)])
def test_a_short_session_lives_while_its_socket_is_not_read(
    timeout_ms: int, latency_ms: int, beside_idle: bool
) -> None:
    """An idle client beside it is overdue all the time. When the socket is read again, silence ends the session.

    With the longer latencies, each round of touches begins as the one before is answered.
    """
    timeout = timeout_ms * MILLISECOND
    for delay_ms in range(0, 500, 100):
        options = ReplicaOptions(session_timeout_ms_min=timeout_ms)
        cell = WithWaitingWrites(latency=latency_ms * MILLISECOND, options=options)
        id_ = cell.follower()
        if beside_idle:
            Client(cell, id_, 8_000, every=3_600 * SECOND)
        cell.run(4 * SECOND + delay_ms * MILLISECOND)
        client = Client(cell, id_, timeout_ms, every=3_600 * SECOND)
        cell.run(20 * MILLISECOND)
        cell.writes_wait = True
        cell.tell(id_, client.replica.client_data, client.id, FLOOD)
        cell.run(3 * timeout)
        assert not client.is_read
        assert not client.closed_at
        cell.writes_wait = False
        cell.run(2 * SECOND)  # the replica sends the writes again
        assert client.is_read
        cell.run(timeout + SECOND)
        assert client.ended_at


@pytest.mark.parametrize(
    ("timeout_ms", "heartbeat_ms"), [(100, 100), (200, 100), (300, 100), (600, 100), (700, 100), (1_000, 300)]
)
def test_a_short_session_lives_and_its_client_is_disconnected_in_time(timeout_ms: int, heartbeat_ms: int) -> None:
    """A config may allow such timeouts. A ping may have to wait for its round, because another client's has just begun."""
    paxos = PaxosOptions(heartbeat=heartbeat_ms * MILLISECOND, election_timeout=5 * heartbeat_ms * MILLISECOND)
    options = ReplicaOptions(paxos=paxos, session_timeout_ms_min=timeout_ms)
    timeout = timeout_ms * MILLISECOND
    for seed in range(10):
        rng = random.Random(seed)
        cell = Cell(seed, options=options)
        cell.run(2 * paxos.election_timeout + rng.randrange(100 * MILLISECOND))
        id_ = cell.follower()
        clients = []
        for _ in range(3):
            clients.append(Client(cell, id_, timeout_ms))
            cell.run(rng.randrange(timeout // 3))
        cell.run(SECOND + rng.randrange(timeout))
        assert [client.id for client in clients if client.closed_at] == []
        cell.cut(id_, in_=False)
        cell.run(2 * timeout + SECOND)
        assert all(client.ended_at for client in clients)
        assert cell.late_clients() == []
