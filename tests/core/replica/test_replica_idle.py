"""Work that a replica finishes by itself when no requests come."""

import struct

from replica_alone import new_replica
from replica_driven import Driven

from synod.base import MILLISECOND, SECOND, Ballot, Configuration, Member
from synod.core.paxos import Heartbeat, TakeOver
from synod.core.paxos import encode as encode_paxos
from synod.core.replica import Hello
from synod.core.tree import FEATURE_LEVEL, encode_batch, encode_digest_now


class Alone:
    """A replica, of a cell of one unless the test says otherwise, whose disk is durable at once."""

    def __init__(self, members: int = 1) -> None:
        configuration = Configuration("c" * 32, tuple(Member(i, f"127.0.0.1:{i}") for i in range(1, members + 1)))
        self.now = SECOND
        self.store, self.replica = new_replica(configuration, self.now)

    def drain(self) -> None:
        while True:
            ready = self.replica.ready()
            for write in ready.writes:
                self.store.append(
                    promised=write.promised, chosen_mark=write.chosen_mark, entries=write.entries, peers=write.peers
                )
                self.store.sync()
                self.replica.persisted(write.id, self.now)
            if not ready.more and not ready.writes:
                return

    def advance(self, micros: int) -> None:
        """Let time pass, with a tick only when the replica asks for one."""
        until = self.now + micros
        while self.replica.next_deadline() <= until:
            self.now = max(self.now + 1, self.replica.next_deadline())
            self.replica.tick(self.now, 0)
            self.drain()
        self.now = until

    def client(self, *bodies: bytes) -> None:
        """Connect a client that opens a session and sends all of this."""
        replica = self.replica
        replica.client_opened(1, self.now)
        replica.client_data(1, struct.pack(">iiqiqi", 44, 0, 0, 30_000, 0, 16) + bytes(16), self.now)
        self.advance(SECOND)
        for xid, body in enumerate(bodies, 1):
            replica.client_data(1, struct.pack(">ii", len(body) + 4, xid) + body, self.now)
            if xid % 100 == 0:
                self.drain()
        self.advance(SECOND)


def create(path: str) -> bytes:
    name = path.encode()
    acl = struct.pack(">ii", 1, 31) + b"\0\0\0\5world\0\0\0\6anyone"
    return struct.pack(">ii", 1, len(name)) + name + struct.pack(">i", 0) + acl + struct.pack(">i", 0)


def test_a_digest_is_finished_without_further_writes() -> None:
    """A large state takes many turns to hash, also after the last write."""
    alone = Alone()
    alone.advance(3 * SECOND)
    alone.client(*(create(f"/n{number}") for number in range(4_000)))
    replica, tree = alone.replica, alone.replica.tree
    assert tree.znodes > 4_000
    command = encode_batch(
        feature_level=FEATURE_LEVEL, cell_time_ms=tree.cell_time_ms, wall_ms=0, commands=[encode_digest_now()]
    )
    slot = replica.paxos.propose(command, alone.now)
    alone.drain()
    assert tree.slot == slot
    assert tree.digest_pending, "one turn is not enough"
    alone.advance(SECOND)
    assert not tree.digest_pending
    assert tree.digest_slot == slot


def test_a_follower_looks_after_what_waits() -> None:
    """Its other timeouts must fire, although it hears its leader too often for a tick of Paxos.

    Here a client that has seen a later state is refused in time, although nothing else happens.
    """
    alone = Alone(members=3)
    replica = alone.replica
    replica.peer_connected(Hello(2, 2, bytes(16), bytes(16), 2, 1, 1, 1, 1, Ballot(0, 0), 0), alone.now)
    replica.client_opened(1, alone.now)
    replica.client_data(1, struct.pack(">iiqiqi", 44, 0, 1 << 40, 30_000, 0, 16) + bytes(16), alone.now)
    closed_at = 0
    for beat in range(1, 60):
        replica.step(2, encode_paxos(Heartbeat(Ballot(9, 2), 0, beat, True, False)), alone.now)
        ready = replica.ready()
        if replica.next_deadline() <= alone.now + 50 * MILLISECOND:
            replica.tick(max(alone.now, replica.next_deadline()), 0)
            ready.client_closes += replica.ready().client_closes
        if ready.client_closes:
            closed_at = alone.now
            break
        alone.now += 50 * MILLISECOND
    assert SECOND < closed_at < 4 * SECOND


def test_a_ping_without_a_leader_causes_no_busy_loop() -> None:
    """Only a message brings a leader: a deadline that is always due would use up the processor."""
    alone = Alone(members=3)
    alone.advance(3 * SECOND)
    replica = alone.replica
    replica.frontend.heartbeats.heard[7] = replica._now  # as the ping of a session leaves it behind
    woken = 0
    until = alone.now + 2 * SECOND
    while replica.next_deadline() <= until:
        alone.now = max(alone.now + 1, replica.next_deadline())
        replica.tick(alone.now, 0)
        alone.drain()
        woken += 1
    assert woken < 100


def test_a_replica_that_cannot_read_a_change_of_the_members_stops_and_says_why() -> None:
    """A later version wrote it. This replica must apply nothing behind it, nor lead with the old members."""
    alone = Alone()
    alone.advance(SECOND)
    before = alone.replica.tree.slot
    alone.replica.paxos.propose(b"\xfe\x63", alone.now)
    alone.drain()
    assert alone.replica.stopped is not None
    assert f"slot {before + 1} of the log" in alone.replica.stopped
    assert alone.replica.tree.slot == before


def test_expired_znodes_are_deleted_without_further_writes() -> None:
    """The leader logs cell time for it, and not again while there is nothing to do."""
    alone = Alone()
    alone.advance(3 * SECOND)
    container = create("/kept")[4:-4] + struct.pack(">i", 4)
    used = create("/used")[4:-4] + struct.pack(">i", 4)
    kind = struct.pack(">i", 19)  # createContainer
    child = b"/used/a"
    deletion = struct.pack(">ii", 2, len(child)) + child + struct.pack(">i", -1)
    short = struct.pack(">i", 21) + create("/short")[4:-4] + struct.pack(">iq", 5, 20_000)  # createTTL
    alone.client(kind + container, kind + used, create("/used/a"), deletion, short)
    tree = alone.replica.tree
    assert {b"/kept", b"/used", b"/short"} <= set(tree.nodes)
    alone.advance(11 * SECOND)
    assert b"/used" not in tree.nodes
    assert b"/short" in tree.nodes
    alone.advance(10 * SECOND)
    assert b"/short" not in tree.nodes
    assert b"/kept" in tree.nodes, "it has never had a child"
    alone.replica.client_closed(1, alone.now)
    alone.advance(40 * SECOND)  # the session ends, too
    slot = tree.slot
    alone.advance(600 * SECOND)
    assert tree.slot == slot


def test_a_time_to_live_ends_in_an_idle_cell_whose_leader_changes() -> None:
    """The next leader knows only the cell time that was logged: the time must not begin again with each of them."""
    made = Driven()
    made.lead(FEATURE_LEVEL)
    made.connect(1)
    made.wait(SECOND)
    short = struct.pack(">i", 21) + create("/short")[4:-4] + struct.pack(">iq", 5, 60_000)  # createTTL
    made.say(1, struct.pack(">ii", len(short) + 4, 1) + short + struct.pack(">iii", 8, 2, -11))  # and closeSession
    made.wait(55 * SECOND)
    assert b"/short" in made.replica.tree.nodes
    other = Ballot(made.replica.paxos.ballot.round + 1, 2)
    made.take(2, Heartbeat(other, made.replica.tree.slot, 1, quorum_connected=True, read_only=False))
    assert made.replica.leadership is None
    made.take(2, TakeOver(other))
    assert made.replica.paxos.serving
    made.wait(16 * SECOND)
    assert b"/short" not in made.replica.tree.nodes
