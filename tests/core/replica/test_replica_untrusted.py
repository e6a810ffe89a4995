"""A client whose session no leader has acknowledged must not feel connected when another one gets its locks."""

import pytest
from replica_driven import Driven

from synod.base import MILLISECOND, SECOND, Micros
from synod.core.paxos import Heartbeat
from synod.core.replica import ReplicaOptions
from synod.wire import OP_CLOSE_SESSION, OP_PING, XID_PING, GetData, encode_request, frame

OPTIONS = ReplicaOptions(reads="sequential", session_timeout_ms_min=1_000)
EVERY = 50 * MILLISECOND
"""Time between two requests of a client."""
TICK = 250 * MILLISECOND

READ = encode_request(1, GetData("/", watch=False))
PING = frame(XID_PING, OP_PING)


class Cut(Driven):
    """A leader that can be cut off from its peers, and serves a client all the while."""

    is_cut = False

    def _vote(self, message: object) -> None:
        if not self.is_cut:
            super()._vote(message)

    def ask(self, request: bytes, micros: Micros) -> Micros:
        """Have the client send a request again and again; returns when it was answered last."""
        until, answered_at = self.now + micros, 0
        while self.now < until and 1 not in self.hung_up:
            before = len(self.output[1])
            self.say(1, request)
            self.wait(EVERY)
            if len(self.output[1]) > before:
                answered_at = self.now
        return answered_at


def serving(timeout_ms: int) -> Cut:
    driven = Cut(options=OPTIONS)
    driven.lead()
    driven.connect(1, timeout_ms)
    driven.wait(SECOND)
    assert driven.output[1]
    return driven


@pytest.mark.parametrize("request_", [READ, PING], ids=["reads", "pings"])
@pytest.mark.parametrize("timeout_ms", [2_000, 4_000])
def test_a_client_is_disconnected_a_third_of_its_timeout_after_the_last_acknowledgement(
    timeout_ms: int, request_: bytes
) -> None:
    """Its session may end a whole timeout after that, and its locks pass to others."""
    driven = serving(timeout_ms)
    assert driven.ask(request_, 2 * SECOND) == driven.now, "a client whose session is acknowledged gets all answers"
    cut_at, driven.is_cut = driven.now, True
    answered_at = driven.ask(request_, 10 * SECOND)
    third = timeout_ms * MILLISECOND // 3
    assert answered_at - cut_at <= third + TICK
    assert driven.now - cut_at <= third + TICK + EVERY
    assert driven.hung_up == [1]


def test_a_client_that_was_silent_for_long_is_answered_by_a_leader_only() -> None:
    """Its process was paused, and its locks may have passed to others while this replica is cut off."""
    driven = serving(4_000)
    driven.say(1, PING)
    driven.wait(3 * SECOND)
    driven.is_cut = True
    before = driven.output[1]
    driven.say(1, READ)
    assert driven.output[1] == before


def test_a_client_that_was_silent_for_long_reads_on_when_a_leader_is_there() -> None:
    """Its read waits for the leader's answer, and no longer."""
    driven = serving(4_000)
    driven.wait(3 * SECOND)
    before = driven.output[1]
    driven.say(1, READ)
    driven.wait(EVERY)
    assert len(driven.output[1]) > len(before)
    assert driven.hung_up == []


def pause(driven: Cut, micros: Micros, *, came: bytes = b"", is_read_first: bool = True) -> None:
    """Pause the replica. It reads the bytes that came from the client before its first tick, or after it."""
    driven.now += micros
    if came and is_read_first:
        driven.say(1, came)
    driven.replica.tick(driven.now, 0)
    driven.drain()
    if came and not is_read_first:
        driven.say(1, came)


def test_a_pause_of_the_replica_does_not_begin_the_wait_again() -> None:
    """The rest of the cell counts the session timeout during the pause."""
    driven = serving(10_000)
    driven.is_cut = True
    driven.say(1, PING)
    driven.wait(SECOND)
    pause(driven, 2 * SECOND)
    driven.wait(2 * TICK + EVERY)
    assert driven.hung_up == [1]


@pytest.mark.parametrize("is_read_first", [True, False])
def test_a_ping_that_came_during_a_pause_waits_since_the_pause_began(is_read_first: bool) -> None:
    """The replica was cut off during the pause, and the session ends soon after it."""
    driven = serving(2_000)
    driven.is_cut = True
    pause(driven, 3 * TICK, came=PING, is_read_first=is_read_first)
    driven.wait(2 * TICK)
    assert driven.hung_up == [1]


def test_a_replica_that_is_paused_again_and_again_disconnects_its_clients() -> None:
    """It never runs for as long as a leader may take to answer after a pause."""
    driven = serving(2_000)
    driven.is_cut = True
    driven.say(1, PING)
    for _ in range(2):
        driven.wait(EVERY)
        pause(driven, 3 * TICK)
    assert driven.hung_up == [1]


def test_a_client_stays_if_a_leader_answers_right_after_a_pause() -> None:
    """The answer has waited in a socket."""
    driven = serving(4_000)
    driven.is_cut = True
    driven.say(1, PING)
    driven.is_cut = False
    pause(driven, 1_500 * MILLISECOND)
    driven.wait(SECOND)
    assert driven.hung_up == []


class Slow(Cut):
    """A leader whose peer answers heartbeats only when the test says so."""

    unanswered: list[Heartbeat] | None = None

    def _vote(self, message: object) -> None:
        if self.unanswered is not None and isinstance(message, Heartbeat):
            self.unanswered.append(message)
        else:
            super()._vote(message)

    def answer(self) -> None:
        held, self.unanswered = self.unanswered or [], None
        for heartbeat in held:
            self._vote(heartbeat)
        self.drain()


def test_a_session_that_ends_before_it_is_reported_disconnects_no_other_client() -> None:
    """Its last request came while a round of touches was under way, and no further round follows."""
    driven = Slow(options=OPTIONS)
    driven.lead()
    driven.connect(1)
    driven.wait(SECOND)
    driven.unanswered, driven.peer_hangs = [], True
    driven.say(1, READ)
    driven.say(1, frame(2, OP_CLOSE_SESSION))
    driven.answer()
    driven.peer_goes_on()
    driven.wait(5 * SECOND)
    driven.connect(2)
    driven.wait(SECOND)
    assert driven.hung_up == [1]


def refused() -> Cut:
    """A new leader on slow disks: the record of its client's silence is on its way, so it refuses the next ping."""
    driven = Cut(options=OPTIONS)
    driven.lead()
    driven.connect(1, 4_000)
    driven.peer_hangs = True
    driven.wait(SECOND)
    before = driven.output[1]
    driven.say(1, PING)
    driven.wait(EVERY)
    assert driven.output[1] == before
    return driven


@pytest.mark.parametrize(("cut_after", "closed_after"), [(0, 1_500), (1_200, 2_400)])
def test_a_client_whose_ping_was_refused_waits_since_that_ping(cut_after: int, closed_after: int) -> None:
    """The next leader finds only the silence in the log, and counts the session timeout from its beginning."""
    driven = refused()
    driven.wait(cut_after * MILLISECOND)
    driven.is_cut = True
    driven.wait((closed_after - cut_after) * MILLISECOND)
    assert driven.hung_up == [1]


def test_a_client_whose_ping_was_refused_stays_while_the_leader_answers() -> None:
    """That leader has heard it, and another replica would not help."""
    driven = refused()
    driven.wait(2 * SECOND)
    assert driven.hung_up == []


def test_a_refusal_counts_no_longer_when_the_ping_is_acknowledged() -> None:
    """A short cut after that costs no connection."""
    driven = refused()
    driven.peer_goes_on()
    driven.wait(1_200 * MILLISECOND)
    driven.is_cut = True
    driven.say(1, PING)
    driven.wait(SECOND)
    assert driven.hung_up == []
