"""How a replica repeats touches that the leader refuses: docs/internals/decisions/consensus.md."""

from itertools import pairwise

import pytest
from replica_alone import new_replica

from synod.base import MILLISECOND, SECOND, Ballot, Configuration, Member, Micros, ReplicaId
from synod.core.paxos import Heartbeat, Probe
from synod.core.paxos import encode as encode_paxos
from synod.core.replica import (
    Hello,
    ReplicaOptions,
    SessionHeartbeat,
    SessionHeartbeatAck,
    decode_message,
    encode_message,
)
from synod.core.replica._messages import KIND_FIRST
from synod.core.replica._session_heartbeats import SessionHeartbeats
from synod.core.tree._session import Session

CELL = Configuration("c" * 32, tuple(Member(i, f"127.0.0.1:{i}") for i in (1, 2, 3)))
OPTIONS = ReplicaOptions()
SESSION = 7


class Origin:
    """Replica 1, which serves one client; the leader refuses its touches."""

    def __init__(self) -> None:
        self.now: Micros = SECOND
        self.store, self.replica = new_replica(CELL, self.now, OPTIONS)
        self.replica.tree.sessions[SESSION] = Session(SESSION, 30_000, bytes(16), 0, 0)
        self.leader: ReplicaId = 2
        self.heartbeats: list[tuple[Micros, SessionHeartbeat]] = []
        for peer in (2, 3):
            hello = Hello(
                2, 2, bytes.fromhex(CELL.cell_id), CELL.digest(), peer, 1, 1, 1, 1, Ballot(1, 2), CELL.begins_at
            )
            self.replica.peer_connected(self.replica.check_hello(encode_message(hello)), self.now)
            self.replica.step(peer, encode_paxos(Probe(0)), self.now)
        self.replica.frontend.heartbeats.heard[SESSION] = self.replica._now

    def advance(self, micros: Micros) -> int:
        """Let time pass with a leader that is heard; returns the number of touches that it was sent."""
        before, until = len(self.heartbeats), self.now + micros
        while self.now < until:
            ballot = Ballot(self.leader, self.leader)
            self.replica.step(
                self.leader,
                encode_paxos(Heartbeat(ballot, 0, 1, quorum_connected=True, read_only=False)),
                self.now,
            )
            self.drain()
            self.now = min(until, max(self.now + 1, self.replica.next_deadline()), self.now + 50 * MILLISECOND)
            self.replica.tick(self.now, 0)
            self.drain()
        return len(self.heartbeats) - before

    def drain(self) -> None:
        while True:
            ready = self.replica.ready()
            for peer, data, _ in ready.messages:
                message = decode_message(data) if data[0] >= KIND_FIRST else None
                if isinstance(message, SessionHeartbeat):
                    assert message.sessions == (SESSION,)
                    self.heartbeats.append((self.now, message))
                    self.replica.step(
                        peer, encode_message(SessionHeartbeatAck(message.round, message.sessions)), self.now
                    )
            for write in ready.writes:
                self.replica.persisted(write.id, self.now)
            if not ready.more and not ready.writes:
                return


def refused() -> Origin:
    """A replica whose touch has been refused for a while."""
    origin = Origin()
    assert origin.advance(5 * SECOND) < 20
    return origin


def test_a_refused_touch_is_repeated_more_and_more_seldom_and_never_given_up() -> None:
    """Otherwise ten thousand touches would be repeated forty times a second while nothing can be chosen."""
    origin = refused()
    times = [at for at, _ in origin.heartbeats]
    gaps = [after - before for before, after in pairwise(times)]
    assert gaps[0] <= 2 * OPTIONS.touch_interval
    assert gaps == sorted(gaps)
    assert max(gaps) == OPTIONS.paxos.election_timeout


def test_a_refused_touch_is_repeated_at_once_when_its_session_is_marked_silent_no_more() -> None:
    """Its client waits for the answer to its ping."""
    origin = refused()
    origin.replica.frontend.session_awake(SESSION)
    assert origin.advance(OPTIONS.touch_interval) == 1


def test_a_refused_touch_is_repeated_at_once_to_another_leader() -> None:
    """A new leader has not heard any session yet."""
    origin = refused()
    origin.leader = 3
    assert origin.advance(4 * OPTIONS.touch_interval) >= 2


@pytest.mark.parametrize("election_timeouts", [1.5, 4])
def test_the_answers_of_a_distant_leader_count(election_timeouts: float) -> None:
    """One comes after the next round would have started. If it never counted, no ping would be answered."""
    heartbeats = SessionHeartbeats(OPTIONS.touch_interval, OPTIONS.paxos.election_timeout)
    took = round(election_timeouts * OPTIONS.paxos.election_timeout)
    answers: list[tuple[Micros, int]] = []
    answered = 0
    for now in range(SECOND, 31 * SECOND, 10 * MILLISECOND):
        heartbeats.heard[SESSION] = now
        while answers and answers[0][0] <= now:
            answered += len(heartbeats.answered(answers.pop(0)[1], (), now))
        if now >= heartbeats.next_at:
            answers.append((now + took, heartbeats.start((SESSION,), now).round))
    assert answered > 10


def test_a_leader_that_does_not_answer_is_told_again_soon() -> None:
    """It may have lost the touch. Only late answers show that the way is long."""
    heartbeats = SessionHeartbeats(OPTIONS.touch_interval, OPTIONS.paxos.election_timeout)
    now, waits = SECOND, []
    for _ in range(8):
        heartbeats.heard[SESSION] = now
        heartbeats.start((SESSION,), now)
        waits.append(heartbeats.next_at - now)
        now = heartbeats.next_at
    assert max(waits) == 2 * OPTIONS.paxos.election_timeout
