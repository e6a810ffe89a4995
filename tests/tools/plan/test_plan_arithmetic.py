"""The formulas of `synod plan`, where their results are known or can be counted."""

import itertools
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from synod.base import UserError
from synod.core.paxos import PaxosOptions
from synod.core.tree._limits import SESSIONS_MAX
from synod.tools.plan import ContendedLock, Requirements, as_text, availability, make_plan
from synod.tools.plan._measured import READ_US

DAY = 86_400.0
THREE = {("A", "B"): 10.0, ("A", "C"): 40.0, ("B", "C"): 36.0}


@pytest.mark.parametrize("voters", [1, 2, 3, 4, 5])
def test_availability_counts_all_states(voters):
    """The sum over all combinations of machines that are up gives the same share."""
    up = 9 / 10
    share = math.fsum(
        math.prod(up if is_up else 1 - up for is_up in state)
        for state in itertools.product((True, False), repeat=voters)
        if sum(state) > voters / 2
    )
    cell = availability(voters, fails_every_s=9 * DAY, repaired_in_s=DAY)
    assert cell.share == pytest.approx(share)
    assert cell.outage_s / cell.outage_every_s == pytest.approx(1 - share), "outages are the time without a quorum"


@given(st.floats(2, 1e9), st.floats(1, 1e6), st.integers(0, 3))
def test_two_more_voters_never_lower_the_availability(ratio, repair, survive):
    """While machines are up for more than half of the time, a larger odd cell is down for less time."""
    fewer, more = (
        availability(n, fails_every_s=ratio * repair, repaired_in_s=repair) for n in (2 * survive + 1, 2 * survive + 3)
    )
    assert more.down_s_per_year <= fewer.down_s_per_year * (1 + 1e-9)


def test_the_voters_stand_where_writes_are_fast():
    """With four sites for three voters, the far one gets an observer, and the leader is in the middle."""
    trips = {**THREE, ("A", "D"): 200.0, ("B", "D"): 190.0, ("C", "D"): 180.0}
    plan = make_plan(Requirements(sites=tuple("ABCD"), round_trips_ms=trips))
    assert {site.name: (site.voters, site.observers) for site in plan.sites} == {
        "A": (1, 0),
        "B": (1, 0),
        "C": (1, 0),
        "D": (0, 1),
    }
    assert plan.leader == "B"
    assert [site.write_ms for site in plan.sites] == [20, 10, 46, 200]
    assert [site.read_ms for site in plan.sites] == [10, 10, 36, 200]


def test_five_voters_at_three_sites_survive_the_loss_of_one():
    """No site gets three of the five."""
    plan = make_plan(Requirements(sites=tuple("ABC"), round_trips_ms=THREE, survive=2))
    assert sorted(site.voters for site in plan.sites) == [1, 2, 2]
    assert plan.warnings == ()


def test_a_majority_at_one_site_is_warned_of():
    """Two sites cannot survive the loss of either."""
    plan = make_plan(Requirements(sites=("A", "B"), round_trips_ms={("A", "B"): 5.0}))
    assert any("one site holds a majority" in warning for warning in plan.warnings)


def test_more_writes_than_requests_allow_are_warned_of():
    """One request at a time cannot bring 2,000 writes a second, however idle the processor is."""
    for requests, warned in ((1, True), (64, False)):
        plan = make_plan(Requirements(writes_per_s=2_000.0, open_requests=requests, own_ms=1.5))
        assert any("need more concurrent requests" in warning for warning in plan.warnings) == warned


def test_large_values_cost_more():
    """A thousand writes of a megabyte in a second are no light load."""
    small, large = (make_plan(Requirements(writes_per_s=1_000.0, value_bytes=size)) for size in (100, 1_000_000))
    assert small.warnings == ()
    assert large.load.writes_per_s_max < 1_000
    assert any("more than one cell can handle" in warning for warning in large.warnings)


def test_the_memory_includes_the_end_of_the_log():
    """Each replica keeps the latest writes, so that even a small tree takes more than an empty replica does."""
    assert make_plan(Requirements(znodes=0, sessions=0)).memory_bytes > (46 << 20) + PaxosOptions().cache_bytes_max


def test_a_lone_request_waits_for_no_other():
    """One client at a time writes as often as a write fits into a second."""
    assert make_plan(Requirements(open_requests=1, own_ms=2.0)).load.writes_per_s_max == pytest.approx(500)


def test_observers_share_the_reads():
    """The plan has as many as keep each replica below 60 % of a core, and spreads them over the sites."""
    per_replica = 0.6e6 / READ_US
    few, many = (
        make_plan(Requirements(sites=tuple("ABC"), round_trips_ms=THREE, reads_per_s=replicas * per_replica))
        for replicas in (2, 7.7)
    )
    assert [site.observers for site in few.sites] == [0, 0, 0]
    assert sorted(site.observers for site in many.sites) == [1, 2, 2]
    assert many.load.core_share <= 0.6
    assert many.warnings == ()
    assert "2 voters" not in as_text(many)
    assert "1 voter, 2 observers" in as_text(many)


def test_sessions_are_long_enough_for_the_farthest_site():
    """A ping over a satellite link takes longer than a third of the usual session."""
    plan = make_plan(Requirements(sites=("port",), readers=("ship",), round_trips_ms={("port", "ship"): 600.0}))
    assert (plan.election_timeout_ms, plan.session_timeout_ms) == (500, 9_600)


@pytest.mark.parametrize("per_s", [math.nan, math.inf, -1.0])
def test_a_lock_is_wanted_at_a_rate_that_is_a_number(per_s):
    """Else the plan would hold a wait that is none, and its JSON could not be read."""
    with pytest.raises(UserError, match="must be non-negative"):
        ContendedLock(hold_s=1.0, per_s=per_s)


def test_waiting_for_a_lock_follows_the_queue():
    """Half used, a lock with constant holds is waited for as long as half of a hold; used up, without end."""
    plan = make_plan(Requirements(lock=ContendedLock(hold_s=0.997, per_s=0.5), own_ms=1.0))
    assert plan.lock_wait_s == pytest.approx(0.5, rel=0.01)
    full = make_plan(Requirements(lock=ContendedLock(hold_s=1.0, per_s=2.0)))
    assert full.lock_wait_s == math.inf
    assert any("the lock is requested faster" in warning for warning in full.warnings)


def test_the_wait_for_a_lock_is_not_given_as_the_time_to_take_it():
    """Over distance a lock that is free takes a write and a read, and the figure of the queue is 0."""
    far = Requirements(sites=tuple("ABC"), round_trips_ms=THREE, lock=ContendedLock(hold_s=0.1, per_s=0.0))
    assert "waits 0 ms for other clients on average, plus one write and one read" in as_text(make_plan(far))


def test_distance_costs_throughput_only_with_few_open_requests():
    """Over distance several slots are in flight, and the same requests come through less often."""
    near = make_plan(Requirements(sites=("A",), open_requests=16))
    far = make_plan(Requirements(sites=tuple("ABC"), round_trips_ms=dict.fromkeys(THREE, 40.0), open_requests=16))
    assert near.load.slots_in_flight == 1
    assert far.load.slots_in_flight == 8
    assert far.load.writes_per_s_max < near.load.writes_per_s_max / 10


@pytest.mark.parametrize(
    ("needs", "sentence"),
    [
        ({"sites": ()}, "at least one site"),
        ({"sites": ("A", "B")}, "between these sites is missing: A-B"),
        ({"sites": ("A", "A")}, "a name was given twice"),
        ({"sites": ("A",), "round_trips_ms": {("A", "X"): 1.0}}, "unknown site"),
        ({"survive": 4}, "survive must be 0 to 3"),
        ({"value_bytes": 2_000_000}, "Keep larger data in a database"),
        ({"sessions": SESSIONS_MAX + 1}, f"at most {SESSIONS_MAX:,} sessions"),
        ({"repaired_in_s": 0.0}, "must both be greater than 0"),
        ({"writes_per_s": math.nan}, "writes_per_s must be a non-negative number"),
    ],
)
def test_needs_that_make_no_sense_are_refused_with_the_reason(needs, sentence):
    """Each mistake gets its own sentence."""
    with pytest.raises(UserError, match=sentence):
        Requirements(**needs)


def test_a_plan_reads_well():
    """Every line says something that is true of this plan."""
    text = as_text(
        make_plan(Requirements(sites=tuple("ABC"), round_trips_ms=THREE, fails_every_s=30 * DAY, repaired_in_s=1_800.0))
    )
    assert "3 voters: the cell survives 1 failed machine." in text
    assert "Expected downtime: 46 seconds per year" in text
    assert "Best leader site: B, with a mean write latency of 25 ms (A 27, C 61)" in text
    assert "Expect one outage in 20 years." in text
