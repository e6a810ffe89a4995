"""When a leader delays the next slot, so that slots are full and a slower follower keeps up."""

from replica_alone import new_replica

from synod.base import SECOND, Ballot, Configuration, Member, Micros
from synod.core.paxos import Accept, Accepted, Heartbeat, PaxosMessage, Prepare, Promise, TakeOver, decode
from synod.core.paxos import encode as encode_paxos
from synod.core.replica import Forward, Hello, encode_message
from synod.core.replica._leadership import BATCH_DELAY_MAX
from synod.core.replica._messages import KIND_FIRST
from synod.core.tree import encode_group, encode_slice

CELL = Configuration("c" * 32, tuple(Member(i, f"127.0.0.1:{i}") for i in (1, 2, 3)))


class Leader:
    """Replica 1, which leads. Its disk is durable at once, and the test answers for replicas 2 and 3."""

    def __init__(self) -> None:
        self.now: Micros = SECOND
        self.store, self.replica = new_replica(CELL, self.now)
        self.accepts: list[Accept] = []
        self.prepared: list[Ballot] = []
        self.forwarded = 0
        for peer in (2, 3):
            hello = Hello(
                2, 2, bytes.fromhex(CELL.cell_id), CELL.digest(), peer, 1, 1, 1, 1, Ballot(1, 2), CELL.begins_at
            )
            self.replica.peer_connected(self.replica.check_hello(encode_message(hello)), self.now)
        for peer in (3, 2):  # whatever they say, they welcome it
            self.take(peer, Heartbeat(Ballot(1, peer), 0, 1, quorum_connected=True, read_only=False))
        self.take(2, TakeOver(self.replica.paxos.ballot))
        self.take(2, Promise(self.prepared[-1], 1, 0, 0, (), ()))
        for peer in (2, 3):  # the opening batch
            self.answer(peer)
        assert self.replica.paxos.serving
        self.accepts.clear()

    def take(self, peer: int, message: PaxosMessage) -> None:
        self.replica.step(peer, encode_paxos(message), self.now)
        self.drain()

    def answer(self, peer: int, slot: int | None = None) -> None:
        """Have a voter accept the latest slot, or this one."""
        last = self.accepts[-1]
        self.take(peer, Accepted(last.ballot, last.slot if slot is None else slot, 0, last.seq))

    def forward(self, items: int, size: int = 0) -> None:
        """Have replica 2 forward this many requests of this size."""
        self.forwarded += 1
        group = encode_group(2, 1, self.forwarded, [encode_slice(7, 1, 0, bytes(size))] * items)
        self.replica.step(2, encode_message(Forward((group,))), self.now)
        self.drain()

    def wait(self, micros: Micros) -> None:
        self.now += micros
        if self.replica.next_deadline() <= self.now:
            self.replica.tick(self.now, 0)
        self.drain()

    def drain(self) -> None:
        while True:
            ready = self.replica.ready()
            for peer, data, _ in ready.messages:
                message = None if data[0] >= KIND_FIRST else decode(data)
                if isinstance(message, Accept) and peer == 2:
                    self.accepts.append(message)
                elif isinstance(message, Prepare):
                    self.prepared.append(message.ballot)
            for write in ready.writes:
                self.replica.persisted(write.id, self.now)
            if not ready.more and not ready.writes:
                return


def test_fewer_requests_than_before_wait_for_the_voter_that_has_not_answered() -> None:
    """The other requests of a steady load are still on their way, perhaps at that voter."""
    leader = Leader()
    leader.forward(2)
    leader.answer(2)
    leader.forward(1)
    assert len(leader.accepts) == 1
    leader.answer(3, leader.accepts[0].slot)
    assert len(leader.accepts) == 2


def test_a_batch_with_as_many_requests_as_before_is_not_delayed() -> None:
    """So a lone client never waits."""
    leader = Leader()
    leader.forward(2)
    leader.answer(2)
    leader.forward(1)
    leader.forward(1)
    assert len(leader.accepts) == 2
    leader.answer(2)
    leader.forward(2)
    assert len(leader.accepts) == 3


def test_a_batch_is_proposed_at_the_end_of_its_delay() -> None:
    """The replica asks for a tick at the end of the delay, and proposes then."""
    leader = Leader()
    leader.forward(2)
    leader.answer(2)
    leader.forward(1)
    assert leader.replica.next_deadline() == leader.now + BATCH_DELAY_MAX
    leader.wait(BATCH_DELAY_MAX - 1)
    assert len(leader.accepts) == 1
    leader.wait(1)
    assert len(leader.accepts) == 2


def test_a_batch_does_not_wait_for_a_slow_or_absent_voter() -> None:
    """It has not answered for the slot before either."""
    leader = Leader()
    leader.forward(3)
    leader.answer(2)
    leader.forward(3)
    leader.answer(2)
    leader.forward(1)
    assert len(leader.accepts) == 3


def test_a_batch_waits_for_all_active_clients_while_the_delay_pays() -> None:
    """These are the clients of the last slot, which are answered now, and those that waited behind it.

    The delay has a limit.
    """
    leader = Leader()
    leader.replica.leadership.batch_delay.active = True
    leader.forward(2)
    leader.forward(1)
    leader.now += 500
    leader.answer(2)
    leader.answer(3)
    assert len(leader.accepts) == 1
    assert leader.replica.next_deadline() == leader.now + 1_500
    leader.forward(1)
    assert len(leader.accepts) == 1
    leader.forward(1)
    assert len(leader.accepts) == 2
    leader.now += 500
    leader.answer(2)
    leader.answer(3)
    leader.forward(1)
    leader.wait(1_499)
    assert len(leader.accepts) == 2
    leader.wait(1)
    assert len(leader.accepts) == 3


def test_a_full_batch_is_not_delayed() -> None:
    """Requests that did not fit count as waiting, so that their number could never be reached."""
    leader = Leader()
    leader.replica.leadership.batch_delay.active = True
    leader.forward(1)
    for _ in range(3):
        leader.forward(1, size=600_000)
    leader.now += 500
    leader.answer(2)
    assert len(leader.accepts) == 2
