"""A replica that applies more slowly than its peers: its memory is bounded, and its clients move."""

import tracemalloc

from replica_alone import started
from replica_driven import FIRST, Driven, batch, entries, hello

from synod.base import MILLISECOND, SECOND, Ballot, Configuration, Entry, Member, ReplicaId, Slot
from synod.core.paxos import Accept, Accepted, Fetch, Heartbeat, PaxosMessage, PaxosOptions, Slots, TakeOver, encode
from synod.core.replica import Forward, ReplicaOptions, encode_message
from synod.core.storage import Identity, MemoryFileSystem, format_directory
from synod.core.tree import encode_group, encode_slice

LARGE = 300_000
"""Bytes of a slot that is more than a replica applies in a turn."""

OPTIONS = ReplicaOptions(
    paxos=PaxosOptions(ahead_bytes_max=4 * LARGE, in_flight_slots_max=4),
    batch_bytes_max=LARGE,
    unapplied_bytes_max=10 * LARGE,
)

WAITING_MAX = 18
"""Slots of that size, and what was on its way when they were too many."""


def large(seq: int) -> bytes:
    """The value of a slot: requests of a session at replica 2, which is over."""
    return batch(encode_group(2, 1, seq, [encode_slice(1, 1, 1, bytes(LARGE))]))


class Slow(Driven):
    """A follower that gets two slots in the time in which it applies one."""

    def __init__(self) -> None:
        super().__init__(*entries(1), mark=1, options=OPTIONS)
        self.meet(hello(2), hello(3))
        self.wait(SECOND)  # until it votes
        self.take(2, Heartbeat(FIRST, 1, 1, quorum_connected=True, read_only=False))
        self.taken: Slot = 0
        self.offered: Slot = 1

    def turn(self) -> None:
        """Have the leader choose two slots and send what was asked for, and this replica do one turn."""
        self._step(Heartbeat(FIRST, self.offered, 1, quorum_connected=True, read_only=False))
        for _ in range(2):
            self.offered += 1
            self._step(Accept(FIRST, self.offered, self.offered - 1, 1, large(self.offered)))
        self._hear(self.drain(1))

    def _step(self, message: PaxosMessage) -> None:
        self.replica.step(2, encode(message), self.now)

    def _hear(self, sent: list[tuple[ReplicaId, object]]) -> bool:
        """Answer as the leader does; returns whether there was a request."""
        found = False
        for _, message in sent:
            if isinstance(message, Accepted):
                self.taken = max(self.taken, message.slot)
            elif isinstance(message, Fetch):
                slots = range(message.slot, min(message.slot + 3, self.offered + 1))
                chosen = tuple(Entry(slot, FIRST, large(slot)) for slot in slots)
                self._step(Slots(message.slot, self.offered, snapshot=False, entries=chosen))
                found = True
        return found

    @property
    def waiting(self) -> int:
        """Number of chosen slots that are here and not applied."""
        return self.replica.paxos.chosen_mark - self.replica.tree.slot

    def catch_up(self) -> None:
        """Give this replica time, and choose nothing more."""
        self._hear(self.drain())
        self._step(Heartbeat(FIRST, self.offered, 1, quorum_connected=True, read_only=False))
        while self._hear(self.drain()):
            pass


def test_the_backlog_of_unapplied_slots_is_bounded() -> None:
    """Else a replica that has many watches to tell keeps all that the cell writes in memory."""
    slow = Slow()
    for _ in range(100):
        slow.turn()
        assert slow.waiting <= WAITING_MAX
    assert slow.taken < slow.offered, "the others choose without it"
    slow.catch_up()
    assert slow.replica.tree.slot == slow.offered


def test_a_replica_that_applies_too_late_has_its_clients_move() -> None:
    """Their answers would come later and later. When it has caught up it serves again."""
    slow = Slow()
    slow.connect(1)
    assert slow.replica.can_read
    for _ in range(200):
        slow.now += 50 * MILLISECOND
        slow.turn()
        slow.replica.tick(slow.now, 0)
    assert not slow.replica.can_read
    assert slow.hung_up == [1]
    slow.catch_up()
    slow.wait(SECOND // 4)
    assert slow.replica.can_read


class SlowLeader(Driven):
    """A leader that gets four batches of requests in the time in which it applies one."""

    def __init__(self) -> None:
        super().__init__(options=OPTIONS)
        self.lead()
        self.seq = 0

    def turn(self) -> list[tuple[ReplicaId, object]]:
        """Have it do one turn, which takes a fifth of a second; returns what it sends."""
        for _ in range(4):
            self.seq += 1
            group = encode_group(3, 1, self.seq, [encode_slice(1, 1, 1, bytes(LARGE))])
            self.replica.step(3, encode_message(Forward((group,))), self.now)
        self.now += 200 * MILLISECOND
        self.replica.tick(self.now, 0)
        return self.drain(1)

    @property
    def waiting(self) -> int:
        """Number of chosen slots that are not applied."""
        return self.replica.paxos.chosen_mark - self.replica.tree.slot


def test_a_leader_proposes_no_further_than_it_applies() -> None:
    """Before it logs that a client is silent, it must have applied everything: nobody could write for that long."""
    leader = SlowLeader()
    for _ in range(40):
        leader.turn()
        assert leader.waiting <= 16
    assert leader.replica.tree.slot > 30, "it goes on"


def test_a_leader_that_lags_for_long_hands_over() -> None:
    """The cell is not slowed down by the replica that has most to do."""
    leader = SlowLeader()
    began = leader.now
    while not any(isinstance(message, TakeOver) for _, message in leader.turn()):
        assert leader.now < began + 20 * SECOND
    assert leader.now > began + 3 * SECOND, "not for the work of a moment"


def test_leaders_that_are_equally_slow_do_not_take_turns() -> None:
    """If another replica took over and has handed back, nothing was gained: this one asks again later."""
    leader = SlowLeader()
    waits = []
    for _ in range(2):
        began = leader.now
        while not any(isinstance(message, TakeOver) for _, message in leader.turn()):
            assert leader.now < began + 60 * SECOND
        waits.append(leader.now - began)
        other = Ballot(leader.replica.paxos.ballot.round + 1, 2)
        leader.drain()
        leader.take(2, Heartbeat(other, leader.replica.paxos.chosen_mark, 1, quorum_connected=True, read_only=False))
        assert leader.replica.paxos.role == "follower"
        leader.take(2, TakeOver(other))
        assert leader.replica.paxos.role == "leader"
        leader.seq = leader.replica.tree.origins[3][1]  # replica 3 sends again what was not applied
    assert waits[1] > 3 * waits[0] // 2


def test_a_replica_without_peers_asks_no_other_one_to_lead() -> None:
    """When it starts with a long log, the operator would look for a fault."""
    cell = Configuration("c" * 32, (Member(1, "127.0.0.1:1"),))
    fs = MemoryFileSystem()
    format_directory(fs, "/data", Identity(1, 1, cell))
    store, _ = started(fs, cell, SECOND, OPTIONS)
    log = tuple(Entry(slot, Ballot(1, 1), large(slot)) for slot in range(1, 61))
    store.append(promised=Ballot(1, 1), chosen_mark=60, entries=log)
    store.sync()
    store.close()
    now, notes = SECOND, []
    store, replica = started(fs, cell, now, OPTIONS, is_veteran=True)
    while replica.tree.slot < 60:
        now += 200 * MILLISECOND
        replica.tick(now, 0)
        ready = replica.ready()
        notes += [note.text for note in ready.notes]
        for write in ready.writes:
            store.append(promised=write.promised, chosen_mark=write.chosen_mark, entries=write.entries)
            store.sync()
            replica.persisted(write.id, now)
    assert replica.paxos.role == "leader"
    assert [note for note in notes if "transferring leadership" in note] == []


def test_a_replica_that_lags_lets_others_lead() -> None:
    """It could serve only when it has applied what waits. It stands if no other replica does."""
    slow = Slow()
    while slow.waiting < 10:
        slow.turn()
    slow.now += SECOND
    slow.replica.tick(slow.now, 0)
    slow.drain(1)
    slow._step(TakeOver(FIRST))
    assert slow.replica.paxos.ballot == FIRST


def test_a_leader_that_does_not_serve_yet_keeps_one_copy_of_what_is_sent_again() -> None:
    """Its followers may have no room for its opening batch for hours, and the others send their requests all that time."""
    leader = Driven()
    leader.meet(hello(2), hello(3))
    for peer in (3, 2):
        leader.take(peer, Heartbeat(Ballot(1, peer), 0, 1, quorum_connected=True, read_only=False))
    leader.peer_hangs = True
    leader.take(2, TakeOver(leader.replica.paxos.ballot))
    assert leader.replica.paxos.needs_opening is leader.replica.paxos.serving is False
    groups = tuple(encode_group(3, 1, seq, [encode_slice(1, 1, 1, bytes(LARGE))]) for seq in (1, 2, 3))
    tracemalloc.start()
    try:
        for _ in range(50):
            leader.take(3, Forward(groups))
        assert tracemalloc.get_traced_memory()[0] < 10 * LARGE
    finally:
        tracemalloc.stop()
    leader.peer_goes_on()
    assert leader.replica.tree.origins[3] == (1, 3)
