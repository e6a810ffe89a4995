"""Sessions of living clients outlive their leaders, and those of dead clients do not: docs/reference/failure-modes.md, sessions."""

from dataclasses import dataclass, field

import pytest

from synod.base import MILLISECOND, SECOND, Ballot
from synod.core.replica import CellClock, SessionDeadlines, SessionHeartbeats

BALLOT = Ballot(3, 1)
SOON = SECOND // 2
OUTAGE = 4 * SOON
STEP = 50 * MILLISECOND


@dataclass
class FakeSession:
    timeout_ms: int = 4_000
    attach_epoch: int = 1
    silent_since_ms: int | None = None
    ephemerals: dict[bytes, None] = field(default_factory=dict)


def run(deadlines: SessionDeadlines, sessions: dict[int, FakeSession], start: int, stop: int) -> tuple[list, list]:
    """Look every 50 ms; returns (expired, silent) as (session, when)."""
    expired, silent = [], []
    for now in range(start, stop, STEP):
        result = deadlines.scan(sessions, now)
        expired += [(session, now) for session in deadlines.confirm_expired(result.expire, now)]
        silent += [(session, now) for session, _ in result.silent]
    return expired, silent


def reigning(sessions: dict[int, FakeSession], began: int = 0, *, outage: int = 0) -> SessionDeadlines:
    """The deadlines of a new leader."""
    deadlines = SessionDeadlines(BALLOT, election_timeout=SOON, outage=outage, began=began)
    deadlines.begin(sessions)
    return deadlines


def test_a_silent_session_expires_after_its_timeout_and_not_before():
    """A lease counts from the last acknowledged touch, so no session expires earlier than that plus its timeout."""
    sessions = {7: FakeSession()}
    deadlines = reigning(sessions)
    expired, silent = run(deadlines, sessions, 0, 6 * SECOND)
    assert [session for session, _ in expired] == [7]
    assert 4 * SECOND <= expired[0][1] <= 4 * SECOND + 500 * MILLISECOND
    assert silent
    assert SOON <= silent[0][1] <= SOON + 250 * MILLISECOND


def test_a_holders_silence_is_logged_soon_among_thousands_of_idle_sessions():
    """A dead holder's lock is freed in time, though no leader stays until it has logged the silences of all idle clients."""
    sessions = {id_: FakeSession() for id_ in range(1, 6_001)}
    sessions[6_000].ephemerals[b"/lock"] = None
    _, silent = run(reigning(sessions), sessions, 0, SOON + 250 * MILLISECOND)
    assert 6_000 in dict(silent)
    assert len(silent) < len(sessions)


def test_touches_keep_a_session():
    """A session that is touched at least once a timeout never expires."""
    sessions = {7: FakeSession()}
    deadlines = reigning(sessions)
    at = 0
    for _ in range(10):
        expired, _ = run(deadlines, sessions, at, at + SECOND)
        assert expired == []
        at += SECOND
        deadlines.settled(deadlines.proposed(), at)
        assert deadlines.heartbeat(7, 2, sessions, at)


def test_no_touch_is_acknowledged_while_an_expiry_is_under_way():
    """Otherwise a client would rely on a lease that the log is about to end."""
    sessions = {7: FakeSession()}
    deadlines = reigning(sessions)
    for now in range(0, 5 * SECOND, STEP):
        deadlines.settled(deadlines.proposed(), now)  # no silence stays on its way, which would refuse the touch too
        expired, _ = run(deadlines, sessions, now, now + STEP)
        if expired:
            break
    assert expired
    assert not deadlines.heartbeat(7, 2, sessions, 5 * SECOND)
    deadlines.settled(deadlines.proposed(), 5 * SECOND)
    assert deadlines.heartbeat(7, 2, sessions, 5 * SECOND), "the expiry was void: the session lives"


def test_no_touch_is_acknowledged_while_a_silence_is_on_its_way_or_logged():
    """The next leader would rely on the record, so the touch counts only once the record is cleared."""
    sessions = {7: FakeSession()}
    deadlines = reigning(sessions)
    _, silent = run(deadlines, sessions, 0, 3 * SECOND)
    assert silent
    assert not deadlines.heartbeat(7, 2, sessions, 3 * SECOND), "proposed"
    sessions[7].silent_since_ms = 0
    deadlines.settled(deadlines.proposed(), 3 * SECOND)
    assert not deadlines.heartbeat(7, 2, sessions, 3 * SECOND), "logged"
    assert deadlines.take_clear_due() == (7,)
    sessions[7].silent_since_ms = None
    assert deadlines.heartbeat(7, 2, sessions, 3 * SECOND), "cancelled"


def test_repeated_touches_cancel_a_silence_only_once():
    """Origins repeat their touches until they are answered.

    Without a quorum, a record for each would fill the memory.
    """
    sessions = {7: FakeSession(timeout_ms=8_000, silent_since_ms=0)}
    deadlines = reigning(sessions)
    assert not deadlines.heartbeat(7, 2, sessions, SECOND)
    assert deadlines.take_clear_due() == (7,)
    for at in range(SECOND, 3 * SECOND, STEP):
        assert not deadlines.heartbeat(7, 2, sessions, at)
    assert deadlines.take_clear_due() == ()
    assert deadlines.proposed() == (7,)
    deadlines.settled(deadlines.proposed(), 3 * SECOND)
    assert not deadlines.heartbeat(7, 2, sessions, 3 * SECOND), "the record was void: another is needed"
    assert deadlines.take_clear_due() == (7,)


def test_a_record_of_a_silence_that_a_write_ended_before_it_is_cancelled_at_once():
    """The write is in the log before the record, but the next leader would count from before the write."""
    sessions = {7: FakeSession()}
    deadlines = reigning(sessions)
    _, silent = run(deadlines, sessions, 0, SECOND)
    assert silent
    deadlines.request_applied(7, SECOND)
    sessions[7].silent_since_ms = 0
    deadlines.settled(deadlines.proposed(), SECOND)
    assert deadlines.take_clear_due() == (7,)


def test_a_silence_that_a_write_has_ended_is_not_logged():
    """Its leader may die before it clears the record, and the next one would count from before the write."""
    sessions = {7: FakeSession()}
    deadlines = reigning(sessions)
    silences = deadlines.scan(sessions, SECOND).silent
    assert silences == [(7, 0)]
    deadlines.request_applied(7, SECOND)
    assert deadlines.still_silent(silences) == []
    assert deadlines.heartbeat(7, 2, sessions, SECOND), "there is nothing to cancel"


def test_an_old_leader_logs_only_silences_that_the_living_do_not_reach():
    """Clients ping at a third of their timeout.

    After half a timeout, a leader no longer logs the silence between pings.
    """
    sessions = {7: FakeSession()}
    deadlines = reigning(sessions)
    for at in range(0, 6 * SECOND, SECOND):
        run(deadlines, sessions, at, at + SECOND)
        deadlines.settled(deadlines.proposed(), at + SECOND)
        assert deadlines.heartbeat(7, 2, sessions, at + SECOND)
    expired, silent = run(deadlines, sessions, 6 * SECOND, 9 * SECOND)
    assert not expired
    assert 8 * SECOND <= silent[0][1] <= 8 * SECOND + 250 * MILLISECOND


def test_a_second_silence_soon_after_an_election_is_noticed_as_quickly():
    """The record that ended its first silence says that it may have been heard at any time since."""
    sessions = {7: FakeSession(timeout_ms=30_000, silent_since_ms=0)}
    deadlines = reigning(sessions, 5 * SECOND)
    run(deadlines, sessions, 5 * SECOND, 6 * SECOND)
    deadlines.heartbeat(7, 2, sessions, 6 * SECOND)
    sessions[7].silent_since_ms = None
    assert deadlines.heartbeat(7, 2, sessions, 6 * SECOND), "its origin repeats the touch"
    _, silent = run(deadlines, sessions, 6 * SECOND, 9 * SECOND)
    assert 6 * SECOND + SOON <= silent[0][1] <= 6 * SECOND + 2 * SOON + 250 * MILLISECOND


@pytest.mark.parametrize("repeat_after", [SECOND, 3 * SECOND])
def test_a_refused_touch_is_acknowledged_though_its_repeats_take_long(repeat_after: int):
    """Its origin is far away. If each repeat met a new silence, it would keep a dead client's session forever."""
    sessions = {7: FakeSession(silent_since_ms=0)}
    deadlines = reigning(sessions)
    for at in range(0, 3 * repeat_after, repeat_after):
        if deadlines.heartbeat(7, 2, sessions, at):
            break
        deadlines.settled(deadlines.take_clear_due(), at)
        sessions[7].silent_since_ms = None
        _, silent = run(deadlines, sessions, at, at + repeat_after)
        deadlines.settled(deadlines.proposed(), at + repeat_after)
        sessions[7].silent_since_ms = at // MILLISECOND if silent else None
    else:
        pytest.fail("each repeat was refused")


def test_a_silence_is_logged_though_the_repeat_of_a_refused_touch_never_comes():
    """Its origin has died with the client. The next leader must not count more than half of the timeout again."""
    sessions = {7: FakeSession(timeout_ms=30_000, silent_since_ms=0)}
    deadlines = reigning(sessions)
    assert not deadlines.heartbeat(7, 2, sessions, 0)
    deadlines.settled(deadlines.take_clear_due(), 0)
    sessions[7].silent_since_ms = None
    _, silent = run(deadlines, sessions, 0, 15 * SECOND + 2 * SOON)
    assert silent


def test_a_new_leader_grants_the_living_their_whole_timeout_and_the_silent_only_the_rest():
    """Frequent changes of the leader keep no lock of a dead client, and expire no living one."""
    sessions = {1: FakeSession(), 2: FakeSession(silent_since_ms=99_000)}
    begin = 100 * SECOND
    deadlines = reigning(sessions, begin)
    expired, _ = run(deadlines, sessions, begin, begin + 6 * SECOND)
    when = dict(expired)
    assert begin + 3 * SECOND <= when[2] <= begin + 3 * SECOND + 500 * MILLISECOND
    assert begin + 4 * SECOND <= when[1] <= begin + 4 * SECOND + 500 * MILLISECOND


def test_a_new_leader_waits_for_touches_before_it_expires_sessions():
    """However long the silences in the log are: touches that wait at the replicas are on their way to it."""
    sessions = {1: FakeSession(silent_since_ms=0), 2: FakeSession(silent_since_ms=0)}
    begin = 100 * SECOND
    deadlines = reigning(sessions, begin)
    expired, _ = run(deadlines, sessions, begin, begin + SOON)
    assert expired == []
    assert not deadlines.heartbeat(1, 2, sessions, begin + SOON - STEP)
    expired, _ = run(deadlines, sessions, begin + SOON, begin + 2 * SOON)
    assert [session for session, _ in expired] == [2]


def test_after_an_outage_clients_have_time_to_find_their_way_back():
    """They were disconnected during the outage, and connect again at their own pace."""
    sessions = {1: FakeSession(silent_since_ms=0), 2: FakeSession(timeout_ms=30_000, silent_since_ms=0)}
    begin = 100 * SECOND
    deadlines = reigning(sessions, begin, outage=OUTAGE)
    expired, _ = run(deadlines, sessions, begin, begin + 12 * SECOND)
    when = dict(expired)
    assert begin + OUTAGE <= when[1] <= begin + OUTAGE + 250 * MILLISECOND
    assert begin + 10 * SECOND <= when[2] <= begin + 10 * SECOND + 250 * MILLISECOND


def test_many_silences_are_logged_a_thousand_at_a_time():
    """One batch of ten thousand records would delay all clients after a change of leaders."""
    sessions = {id_: FakeSession() for id_ in range(2_500)}
    deadlines = reigning(sessions)
    counts = [len(deadlines.scan(sessions, SOON + 2 * STEP * i).silent) for i in range(2, 8)]
    assert max(counts) == 1_000
    assert sum(counts) == 2_500


def test_an_expiry_does_not_wait_for_the_silences_of_others():
    """With more sessions than one look has room for, the locks of a dead client would stay longer."""
    sessions = {id_: FakeSession() for id_ in range(20_000)} | {20_000: FakeSession(silent_since_ms=0)}
    begin = 100 * SECOND
    deadlines = reigning(sessions, begin)
    expired, silent = run(deadlines, sessions, begin, begin + 3 * SECOND)
    assert [session for session, _ in expired] == [20_000]
    assert expired[0][1] <= begin + SOON + 250 * MILLISECOND
    assert len(silent) == len({session for session, _ in silent}) == 20_000


def test_a_touch_before_the_silence_is_logged_is_answered_at_once():
    """No record of the silence is on its way, and none is needed any more."""
    sessions = {id_: FakeSession() for id_ in range(3_000)}
    deadlines = reigning(sessions)
    _, silent = run(deadlines, sessions, 0, SOON + 3 * STEP)
    assert len(silent) < 3_000
    assert deadlines.heartbeat(2_999, 2, sessions, SOON + 3 * STEP)
    _, silent = run(deadlines, sessions, SOON + 3 * STEP, 2 * SOON)
    assert 2_998 in dict(silent)
    assert 2_999 not in dict(silent)


def test_no_silence_is_logged_while_nothing_can_be_chosen():
    """Its end could not be logged either: a client that is heard again would get no answer until there is a quorum."""
    sessions = {7: FakeSession()}
    deadlines = reigning(sessions)
    assert deadlines.scan(sessions, 2 * SECOND, read_only=True).silent == []
    assert deadlines.proposed() == ()
    assert deadlines.heartbeat(7, 2, sessions, 2 * SECOND)
    assert deadlines.scan(sessions, 5 * SECOND, read_only=True).silent == []
    assert deadlines.scan(sessions, 5 * SECOND + STEP).silent == [(7, 2 * SECOND)]


def test_cell_time_goes_on_from_leader_to_leader():
    """The last time of a leader and the election count as silence.

    Otherwise changes of leaders would keep a dead client's locks.
    """
    clock = CellClock(0, OUTAGE, 0)
    clock.applied(7_000, 50 * SECOND, followed=True)
    assert clock.start(7_000, 51 * SECOND) == 8 * SECOND
    assert not clock.interrupted
    assert clock.read(51 * SECOND + STEP) == 8 * SECOND + STEP


def test_cell_time_stands_still_while_no_session_can_be_heard():
    """This is so without a leader for long, after a start of unknown length, and while a leader is paused."""
    clock = CellClock(7_000, OUTAGE, 50 * SECOND)
    assert clock.start(7_000, 51 * SECOND) == 7 * SECOND
    assert clock.interrupted, "it has followed nobody since it started"
    clock.applied(7_000, 50 * SECOND, followed=True)
    assert clock.start(7_000, 50 * SECOND + OUTAGE + 1) == 7 * SECOND
    assert clock.interrupted
    woken = 100 * SECOND
    assert clock.read(woken) <= 7 * SECOND + 2 * STEP
    assert clock.stood


def test_an_origin_that_was_away_costs_its_sessions_nothing():
    """The silence of a follower is not the silence of its clients."""
    sessions = {1: FakeSession(), 2: FakeSession()}
    deadlines = reigning(sessions)
    assert deadlines.heartbeat(1, 2, sessions, 0)
    assert deadlines.heartbeat(2, 3, sessions, 0)
    run(deadlines, sessions, 0, 3 * SECOND)
    deadlines.extend(3 * SECOND, 3 * SECOND, via=2)
    expired, _ = run(deadlines, sessions, 3 * SECOND, 5 * SECOND)
    assert [session for session, _ in expired] == [2]


def test_a_round_of_touches_is_answered_once_and_repeated_when_its_answer_is_lost():
    """The sessions of an unanswered round go along with the next one."""
    heartbeats = SessionHeartbeats(25 * MILLISECOND, SECOND)
    live = {1, 2, 3}
    assert heartbeats.next_at == 0
    heartbeats.heard = {1: 0, 2: 0}
    first = heartbeats.start(live, 0)
    assert first.sessions == (1, 2)
    assert heartbeats.next_at == SECOND
    heartbeats.leader_changed()
    assert heartbeats.next_at == 0
    heartbeats.heard = {3: 0}
    second = heartbeats.start(live, 30 * MILLISECOND)
    assert second.sessions == (1, 2, 3)
    assert heartbeats.answered(first.round, (), 0) == ()
    assert heartbeats.answered(second.round, (2,), 0) == (1, 3)
    assert heartbeats.answered(second.round, (), 0) == ()


def test_an_answer_to_an_earlier_process_acknowledges_nothing():
    """It is about sessions that were heard then, and may come after the restart of their replica."""
    before, after = (SessionHeartbeats(25 * MILLISECOND, SECOND, boot) for boot in (1, 2))
    before.heard, after.heard = {1: 0}, {2: 0}
    late = before.start({1}, 0)
    after.start({2}, 0)
    assert after.answered(late.round, (), 0) == ()


def test_a_touch_of_long_ago_is_not_sent():
    """The leader would take its session for heard now, and keep the lock of a dead client for that much longer."""
    heartbeats = SessionHeartbeats(25 * MILLISECOND, SECOND)
    heartbeats.heard = {1: 0}
    assert heartbeats.start({1, 2}, 0, -SECOND).sessions == (1,)
    heartbeats.heard = {2: 5 * SECOND}
    assert heartbeats.start({1, 2}, 5 * SECOND, 4 * SECOND).sessions == (2,)


def test_a_client_that_could_not_come_back_while_nothing_was_written_has_the_time_to():
    """Its connection broke while the disks were full, and it could not attach again, since attaching is a write."""
    sessions = {7: FakeSession()}
    deadlines = reigning(sessions)
    for now in range(0, 20 * SECOND, STEP):
        result = deadlines.scan(sessions, now, read_only=True)
        assert not result.expire
        assert not result.silent
    expired, _ = run(deadlines, sessions, 20 * SECOND, 30 * SECOND)
    assert [session for session, _ in expired] == [7]
    assert expired[0][1] >= 20 * SECOND + 4 * SECOND // 3


def test_reconnects_do_not_prolong_a_timeout_that_a_session_had_earlier():
    """It counts for as long as the client's lease of that time may last."""
    sessions = {7: FakeSession(timeout_ms=60_000)}
    deadlines = reigning(sessions)
    deadlines.heartbeat(7, 2, sessions, 0)
    sessions[7].timeout_ms = 4_000
    for now in (0, 50 * SECOND):
        deadlines.attached(7, 4_000, now)
    assert deadlines.heartbeat(7, 2, sessions, 61 * SECOND)
    expired, _ = run(deadlines, sessions, 61 * SECOND, 70 * SECOND)
    assert [session for session, _ in expired] == [7]
