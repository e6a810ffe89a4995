"""The table in balance/_health.py, line by line: when an endpoint is ejected, and how it comes back."""

import heapq
import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from _cases import in_one_test
from synod.balance import (
    POLICY_NAMES,
    Balancer,
    BalancerOptions,
    Endpoint,
    HealthOptions,
    HealthState,
    NoEndpoint,
    Outcome,
    Pick,
    View,
    make_policy,
)
from synod.base import SECOND

UNREACHABLE = [Outcome.REFUSED, Outcome.TIMEOUT, Outcome.BROKEN]


def balancer(*names: str, policy: str = "round_robin", seed: int = 5, **options) -> Balancer:
    made = make_policy(policy, rng=random.Random(seed), options=BalancerOptions(**options))
    made.update(View.of(Endpoint(name, f"http://{name}") for name in names))
    return made


def pick(policy: Balancer, name: str, now: int = 0) -> Pick:
    """Return a pick of the endpoint of this name."""
    others = {line.endpoint.name for line in policy.statistics()} - {name}
    return policy.pick(now, tried=others)


def state(policy: Balancer, name: str) -> HealthState:
    return {line.endpoint.name: line.state for line in policy.statistics()}[name]


def until(policy: Balancer, name: str) -> int:
    return {line.endpoint.name: line.ejected_until for line in policy.statistics()}[name]


def served(policy: Balancer, now: int, count: int = 60) -> Counter[str]:
    """Count the picks of `count` requests at one time, each cancelled, so that it does not affect health."""
    counts: Counter[str] = Counter()
    for _ in range(count):
        open_pick = policy.pick(now)
        counts[open_pick.endpoint.name] += 1
        open_pick.done(Outcome.CANCELLED, now)
    return counts


@in_one_test("policy", POLICY_NAMES)
@in_one_test("outcome", UNREACHABLE)
def test_an_endpoint_that_refuses_or_times_out_is_ejected_at_once(policy, outcome):
    """After one such failure the next requests go to other endpoints, with every policy."""
    made = balancer("a", "b", "c", policy=policy)
    pick(made, "b").done(outcome, 0)
    assert state(made, "b") is HealthState.EJECTED
    assert set(served(made, now=1)) == {"a", "c"}


def test_five_errors_in_a_row_eject():
    """A single 5xx is often caused by the request; five in a row are caused by the endpoint [Envoy consecutive_5xx]."""
    made = balancer("a", "b", "c")
    for outcome in [Outcome.ERROR] * 4 + [Outcome.SUCCESS] + [Outcome.ERROR] * 4:
        pick(made, "b").done(outcome, 0)
    assert state(made, "b") is HealthState.HEALTHY
    pick(made, "b").done(Outcome.ERROR, 0)
    assert state(made, "b") is HealthState.EJECTED


def test_errors_eject_a_tenth_of_the_endpoints_at_most():
    """If a shared store is down, every endpoint fails, and the load must not move to the last one."""
    made = balancer("a", "b", "c")
    for name in "ab":
        for _ in range(5):
            pick(made, name).done(Outcome.ERROR, 0)
    assert [state(made, name) for name in "abc"].count(HealthState.EJECTED) == 1


def test_timeouts_eject_a_tenth_of_the_endpoints_at_most():
    """Reads of a URL that is always slow time out at one endpoint after another; the load must not move to the last
    one."""
    made = balancer("a", "b", "c", "d")
    for name in "abcd" * 3:
        pick(made, name).done(Outcome.TIMEOUT, 0)
    assert [state(made, name) for name in "abcd"].count(HealthState.EJECTED) == 1


def traffic(made: Balancer, outcome_at, count: int = 2_000) -> tuple[int, int]:
    """Send 100 requests per second. Return the failures of the second half, and the most endpoints ejected at once."""
    failures = ejected_max = 0
    for number in range(count):
        now = number * SECOND // 100
        open_pick = made.pick(now)
        outcome = outcome_at(open_pick.endpoint.name, number)
        open_pick.done(outcome, now)
        failures += number >= count // 2 and outcome is not Outcome.SUCCESS
        ejected_max = max(ejected_max, sum(line.state is not HealthState.HEALTHY for line in made.statistics()))
    return failures, ejected_max


@in_one_test("policy", ["round_robin", "random", "weighted"])
@in_one_test("broken", ["ab", "abc", "abcde"])
@in_one_test("outcomes", [[Outcome.ERROR], [Outcome.TIMEOUT], [Outcome.ERROR, Outcome.TIMEOUT]])
def test_endpoints_that_keep_failing_beside_a_working_one_are_all_avoided(policy, broken, outcomes):
    made, rng = balancer(*"abcdef", policy=policy), random.Random(1)
    failures, _ = traffic(made, lambda name, _: rng.choice(outcomes) if name in broken else Outcome.SUCCESS)
    assert failures < 50


@in_one_test("share", [0.5, 0.9, 1.0])
def test_a_route_that_fails_everywhere_ejects_only_a_tenth(share):
    made, rng = balancer(*"abcdef"), random.Random(1)
    _, ejected = traffic(
        made, lambda _, number: Outcome.ERROR if number > 99 and rng.random() < share else Outcome.SUCCESS
    )
    assert ejected == 1


def test_successes_from_before_the_failures_do_not_lift_the_limit():
    """With affinity, the requests of one bad key fail at one endpoint after another, while the others are idle."""
    made = balancer("a", "b", "c")
    for name in "abc" * 5:
        pick(made, name).done(Outcome.SUCCESS, 0)
    for name in "a" * 5 + "b" * 30:
        pick(made, name, 1).done(Outcome.ERROR, 1)
    assert state(made, "b") is HealthState.HEALTHY


@pytest.mark.parametrize(("percent", "expected"), [(0, 1), (10, 1), (34, 2)])
def test_errors_never_exceed_a_limit_that_the_user_has_set(percent, expected):
    made = balancer(*"abcdef", health=HealthOptions(errors_ejected_percent_max=percent))
    _, ejected = traffic(made, lambda name, _: Outcome.ERROR if name in "abc" else Outcome.SUCCESS)
    assert ejected == expected


def test_an_endpoint_silent_for_ten_seconds_is_ejected_however_many_others_are():
    """Two of three hang. An endpoint that answers no request for ten seconds is not merely slow at one URL."""
    made = balancer("a", "b", "c")
    pick(made, "a").done(Outcome.REFUSED, 0)
    for now in range(10):
        pick(made, "b", now * SECOND).done(Outcome.TIMEOUT, now * SECOND)
        assert state(made, "b") is HealthState.HEALTHY
    pick(made, "b", 10 * SECOND).done(Outcome.TIMEOUT, 10 * SECOND)
    assert state(made, "b") is HealthState.EJECTED


@pytest.mark.parametrize("waited", [SECOND // 10, 30 * SECOND])
def test_five_abandoned_requests_in_a_row_eject(waited):
    """With a deadline around each call, an endpoint that hangs causes no timeouts, only abandoned requests."""
    made = balancer("a", "b", "c")
    now = 0
    for outcome in [Outcome.CANCELLED] * 4 + [Outcome.SUCCESS] + [Outcome.CANCELLED] * 5:
        assert state(made, "b") is HealthState.HEALTHY
        open_pick = pick(made, "b", now)
        now += waited
        open_pick.done(outcome, now)
    assert state(made, "b") is HealthState.EJECTED


def answered(made: Balancer, callers: int, took: dict[str, int], now: int, end: int) -> list[int]:
    """Simulate callers that send the next request after each answer; return the times of the answers."""
    ends = [(now, i, "", None) for i in range(callers)]
    came = []
    while ends and ends[0][0] < end:
        now, caller, name, open_pick = heapq.heappop(ends)
        if open_pick is not None:
            open_pick.done(Outcome.SUCCESS, now)
            came.append(now)
        open_pick = made.pick(now)
        name = open_pick.endpoint.name
        if name in took:
            heapq.heappush(ends, (now + took[name], caller, name, open_pick))
    return came


@pytest.mark.parametrize("policy", sorted(set(POLICY_NAMES) - {"rendezvous"}))
def test_an_endpoint_that_hangs_does_not_block_all_callers(policy):
    """Its first timeout comes after seconds. Without protection, each caller would have picked it by then."""
    made = balancer("a", "b", "c", policy=policy)
    took = SECOND // 50
    answered(made, 1, dict.fromkeys("abc", took), 0, SECOND)
    came = answered(made, 40, dict.fromkeys("ab", took), SECOND, 4 * SECOND)
    assert sum(when >= 4 * SECOND - took for when in came) >= 5, "nearly all callers wait for the endpoint that hangs"


def test_no_endpoint_is_passed_over_where_answers_usually_take_long():
    """An endpoint that needs three seconds for each answer does not hang."""
    made = balancer("a", "b", "c")
    answered(made, 3, dict.fromkeys("abc", 3 * SECOND), 0, 30 * SECOND)
    open_picks = [made.pick(40 * SECOND) for _ in range(3)]
    assert {open_pick.endpoint.name for open_pick in open_picks} == set("abc")
    assert {made.pick(42 * SECOND).endpoint.name for _ in range(3)} == set("abc")


def test_an_open_stream_is_no_sign_of_a_hang():
    """Its answer has begun. With few requests, an endpoint is silent most of the time."""
    made = balancer("a", "b")
    pick(made, "b").heard(Outcome.SUCCESS, SECOND // 100)
    names = []
    for now in range(SECOND, 5 * SECOND, SECOND // 2):
        picked = made.pick(now)
        picked.done(Outcome.SUCCESS, now + SECOND // 100)
        names.append(picked.endpoint.name)
    assert names.count("b") == 4


def test_a_silent_endpoint_still_gets_a_request_now_and_then():
    """It may have recovered without a sign: a machine that is switched off and on does not close its connections."""
    made = balancer("a", "b")
    pick(made, "a").done(Outcome.SUCCESS, SECOND // 50)
    pick(made, "b", SECOND)
    names = []
    for second in range(2, 20):
        open_pick = made.pick(second * SECOND)
        names.append(open_pick.endpoint.name)
        if open_pick.endpoint.name == "a":
            open_pick.done(Outcome.SUCCESS, second * SECOND)
    assert 2 <= names.count("b") <= 4


def test_early_cancellations_do_not_eject():
    """A cancellation within a tenth of a second says nothing about the endpoint, for example when a user clicks
    twice."""
    made = balancer("a", "b", "c")
    for now in range(100):
        pick(made, "b", now).done(Outcome.CANCELLED, now + SECOND // 10 - 1)
    assert state(made, "b") is HealthState.HEALTHY


@pytest.mark.parametrize("waited", [0, SECOND])
def test_failures_with_other_causes_do_not_eject(waited):
    """For example a full pool or a malformed request. If that happens to a trial, the next request is one."""
    made = balancer("a", "b", "c")
    for _ in range(20):
        pick(made, "b").done(Outcome.UNRELATED, waited)
    assert state(made, "b") is HealthState.HEALTHY
    pick(made, "b").done(Outcome.REFUSED, 0)
    back = until(made, "b")
    pick(made, "b", back).done(Outcome.UNRELATED, back + waited)
    assert state(made, "b") is HealthState.ON_TRIAL
    assert "b" in served(made, back + waited)


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.sampled_from(Outcome)), max_size=80), st.integers())
def test_the_last_healthy_endpoint_is_never_ejected(events, seed):
    """Random failures, then refusals by all endpoints, leave one endpoint healthy."""
    made = balancer("a", "b", "c", "d", seed=seed)
    everybody = [(name, Outcome.REFUSED) for name in "abcd"]
    for now, (name, outcome) in enumerate([*events, *everybody]):
        pick(made, name, now).done(outcome, now)
        assert HealthState.HEALTHY in [line.state for line in made.statistics()]


def test_one_trial_at_a_time_and_success_restores():
    """When the ejection is over, one request tries the endpoint; the others use it only after that has succeeded."""
    made = balancer("a", "b")
    pick(made, "b").done(Outcome.REFUSED, 0)
    back = until(made, "b")
    assert set(served(made, back - 1)) == {"a"}
    open_picks = [made.pick(back) for _ in range(20)]
    trials = [open_pick for open_pick in open_picks if open_pick.endpoint.name == "b"]
    assert [open_pick.reason for open_pick in trials] == ["trial"]
    trials[0].done(Outcome.SUCCESS, back + 1)
    assert state(made, "b") is HealthState.HEALTHY
    assert set(served(made, back + 2)) == {"a", "b"}


def test_after_a_cancelled_trial_the_next_request_is_a_trial():
    """Otherwise the endpoint would stay on trial without end."""
    made = balancer("a", "b")
    pick(made, "b").done(Outcome.REFUSED, 0)
    back = until(made, "b")
    trial = next(open_pick for open_pick in iter(lambda: made.pick(back), None) if open_pick.reason == "trial")
    trial.done(Outcome.CANCELLED, back)
    assert "b" in {made.pick(back).endpoint.name for _ in range(2)}


def test_an_unanswered_trial_allows_another_after_five_seconds():
    """A request without a timeout may never end, and must not block the endpoint's return. Any success restores it."""
    made = balancer("a", "b")
    pick(made, "b").done(Outcome.REFUSED, 0)
    back = until(made, "b")
    [hanging] = [open_pick for open_pick in (made.pick(back) for _ in range(4)) if open_pick.reason == "trial"]
    assert set(served(made, back + 5 * SECOND - 1)) == {"a"}
    [again] = [
        open_pick for open_pick in (made.pick(back + 5 * SECOND) for _ in range(4)) if open_pick.reason == "trial"
    ]
    assert set(served(made, back + 5 * SECOND)) == {"a"}
    again.done(Outcome.SUCCESS, back + 5 * SECOND)
    assert state(made, "b") is HealthState.HEALTHY
    hanging.done(Outcome.TIMEOUT, back + 60 * SECOND)
    assert state(made, "b") is HealthState.HEALTHY


def test_an_abandoned_trial_counts_as_a_failure():
    """Otherwise each further request would try an endpoint that hangs."""
    made = balancer("a", "b")
    pick(made, "b").done(Outcome.REFUSED, 0)
    back = until(made, "b")
    pick(made, "b", back).done(Outcome.CANCELLED, back + SECOND)
    assert state(made, "b") is HealthState.EJECTED
    assert until(made, "b") >= back + 2 * SECOND


def test_backoff_doubles_up_to_a_maximum_and_restarts_after_good_health():
    """1, 2, 4, ... 32 s, with jitter between half and all of it, so that many clients do not return together."""
    ends = []
    for seed in range(40):
        made = balancer("a", "b", seed=seed)
        now, lengths = 0, []
        for _ in range(9):
            pick(made, "b", now).done(Outcome.REFUSED, now)
            lengths.append(until(made, "b") - now)
            now = until(made, "b")
        for length, full in zip(lengths, [1, 2, 4, 8, 16, 32, 32, 32, 32], strict=True):
            assert full * SECOND // 2 <= length <= full * SECOND
        ends.append(lengths[0])
        pick(made, "b", now).done(Outcome.SUCCESS, now)
        now += 32 * SECOND
        pick(made, "b", now).done(Outcome.REFUSED, now)
        assert until(made, "b") - now <= SECOND
    assert len(set(ends)) > 30


def test_one_success_does_not_reset_the_backoff():
    """If every second request to an instance hangs, it passes some trials, and needs longer and longer ejections."""
    made = balancer("a", "b")
    now = 0
    for full in [1, 2, 4, 8, 16, 32, 32]:
        pick(made, "b", now).done(Outcome.TIMEOUT, now)
        assert full * SECOND // 2 <= until(made, "b") - now <= full * SECOND
        now = until(made, "b")
        pick(made, "b", now).done(Outcome.SUCCESS, now)
        assert state(made, "b") is HealthState.HEALTHY
        now += 5 * SECOND


def test_the_requests_in_flight_at_a_crash_count_as_one_failure():
    """32 requests fail at a kill, some of them late.

    They do not lengthen the backoff, and late answers restore nothing.
    """
    made = balancer("a", "b")
    stale = [pick(made, "b") for _ in range(32)]
    for open_pick in stale[:20]:
        open_pick.done(Outcome.BROKEN, 0)
    back = until(made, "b")
    assert back <= SECOND
    stale[20].done(Outcome.SUCCESS, 1)
    assert state(made, "b") is HealthState.EJECTED
    trial = pick(made, "b", back)
    stale[21].done(Outcome.BROKEN, back)
    assert state(made, "b") is HealthState.ON_TRIAL
    trial.done(Outcome.SUCCESS, back + 1)
    for open_pick in stale[22:]:
        open_pick.done(Outcome.BROKEN, back + 2)
    assert state(made, "b") is HealthState.HEALTHY
    assert all(line.in_flight == 0 for line in made.statistics())


def test_panic_picks_say_so_and_can_restore_an_endpoint():
    """If every untried endpoint is ejected, one of them is picked instead of an error, with the reason "panic"."""
    made = balancer("a", "b", "c")
    for name in "ab":
        pick(made, name).done(Outcome.REFUSED, 0)
    before = until(made, "b")
    assert made.pick(1).reason == "healthy"
    open_pick = made.pick(1, tried={"a", "c"})
    assert (open_pick.endpoint.name, open_pick.reason) == ("b", "panic")
    open_pick.done(Outcome.REFUSED, 1)
    assert until(made, "b") == before  # a panic does not lengthen the backoff
    made.pick(2, tried={"a", "c"}).done(Outcome.SUCCESS, 2)
    assert state(made, "b") is HealthState.HEALTHY


def test_a_request_makes_at_most_one_trial():
    """If several endpoints are on trial, a request that has failed at one of them goes to a healthy endpoint next."""
    made = balancer("a", "b", "c", "d")
    for name in "abc":
        pick(made, name).done(Outcome.REFUSED, 0)
    due = max(until(made, name) for name in "abc")
    trial = next(open_pick for open_pick in (made.pick(due) for _ in range(4)) if open_pick.reason == "trial")
    trial.done(Outcome.REFUSED, due)
    again = made.pick(due, tried={trial.endpoint.name})
    assert (again.endpoint.name, again.reason) == ("d", "healthy")
    assert made.pick(due, tried={trial.endpoint.name, "d"}).reason == "trial"


def test_a_pick_says_whether_other_endpoints_are_left():
    """The caller may wait longer if there are none. Ejected and draining endpoints count as well."""
    made = balancer("a", "b", "c")
    pick(made, "b").done(Outcome.REFUSED, 0)
    assert not made.pick(0).is_last
    assert not made.pick(0, tried={"a"}).is_last
    assert made.pick(0, tried={"a", "c"}).is_last
    assert balancer("a").pick(0).is_last


@pytest.mark.parametrize("policy", POLICY_NAMES)
def test_an_endpoint_that_hangs_gets_no_more_than_in_flight_max(policy):
    """Other endpoints get the requests while they have room. If all are full, the policy chooses as usual."""
    made = balancer("a", "b", "c", policy=policy, in_flight_max=4)
    for _ in range(50):
        open_pick = made.pick(0, b"key")
        if open_pick.endpoint.name != "a":
            open_pick.done(Outcome.SUCCESS, 0)
    assert {line.endpoint.name: line.in_flight for line in made.statistics()}["a"] <= 4
    for _ in range(20):
        made.pick(0, b"key")
    assert sum(line.in_flight for line in made.statistics()) >= 20


def test_no_endpoint_says_whether_there_are_none_or_all_were_tried():
    """The error tells both cases apart: nothing is registered, or everything was tried."""
    made = balancer()
    with pytest.raises(NoEndpoint, match="no instance of the service is registered"):
        made.pick(0)
    made = balancer("a", "b")
    with pytest.raises(NoEndpoint, match="all 2 instances"):
        made.pick(0, tried={"a", "b"})


def test_a_draining_endpoint_gets_no_requests_while_there_is_another():
    """Weight 0 means draining: requests in flight continue, and new ones come only if no other endpoint is left."""
    made = balancer("a", "b")
    open_pick = pick(made, "a")
    made.update(View.of([Endpoint("a", "http://a", 0), Endpoint("b", "http://b")]))
    assert set(served(made, 0)) == {"b"}
    open_pick.done(Outcome.SUCCESS, 0)
    only = made.pick(0, tried={"b"})
    assert (only.endpoint.name, only.reason) == ("a", "panic")


def test_a_new_view_keeps_the_state_of_endpoints_with_the_same_address():
    """An ejected endpoint stays ejected when another one joins. A new address means a new instance."""
    made = balancer("a", "b")
    pick(made, "b").done(Outcome.REFUSED, 0)
    stay = [Endpoint("a", "http://a"), Endpoint("c", "http://c")]
    made.update(View.of([*stay, Endpoint("b", "http://b", weight=7)]))
    assert state(made, "b") is HealthState.EJECTED
    made.update(View.of([*stay, Endpoint("b", "http://elsewhere")]))
    assert state(made, "b") is HealthState.HEALTHY


def test_a_pick_may_end_after_its_endpoint_left():
    """When the view changes during a request, its end must not affect other endpoints."""
    made = balancer("a", "b", policy="weighted")
    open_picks = [made.pick(0) for _ in range(6)]
    made.update(View.of([Endpoint("a", "http://a")]))
    for open_pick in open_picks:
        open_pick.done(Outcome.TIMEOUT, 1, latency=5)
    assert [line.in_flight for line in made.statistics()] == [0]


def test_heard_counts_before_the_body_ends():
    """A trial with a long body restores its endpoint with the first bytes.

    The request stays in flight until its end.
    """
    made = balancer("a", "b")
    pick(made, "b").done(Outcome.REFUSED, 0)
    trial = pick(made, "b", until(made, "b"))
    trial.heard(Outcome.SUCCESS, 1)
    assert state(made, "b") is HealthState.HEALTHY
    assert [line.in_flight for line in made.statistics()] == [0, 1]
    trial.done(Outcome.SUCCESS, 2)
    assert [line.in_flight for line in made.statistics()] == [0, 0]


def test_a_body_that_breaks_after_a_good_start_counts():
    """A failure after `heard` still ejects the endpoint."""
    made = balancer("a", "b")
    open_pick = pick(made, "b")
    open_pick.heard(Outcome.SUCCESS, 0)
    open_pick.done(Outcome.BROKEN, 1)
    assert state(made, "b") is HealthState.EJECTED


def test_slow_start_raises_the_share_of_a_new_endpoint():
    """It rises from a tenth to the full weight. If all endpoints are new, there is no slow start [Envoy]."""
    made = balancer("a", "b", policy="weighted_round_robin", slow_start=10 * SECOND)
    assert served(made, 0, 100) == {"a": 50, "b": 50}
    made.update(View.of(Endpoint(name, f"http://{name}") for name in "abc"), now=0)
    assert served(made, 0, 2_100)["c"] == pytest.approx(100, abs=3)
    assert served(made, 5 * SECOND, 2_500)["c"] == pytest.approx(500, abs=3)
    assert served(made, 10 * SECOND, 300)["c"] == pytest.approx(100, abs=3)


def test_the_health_options_take_effect():
    """All numbers of the table can be changed."""
    made = balancer("a", "b", health=HealthOptions(ejection=7 * SECOND, consecutive_errors=1))
    pick(made, "b").done(Outcome.ERROR, 0)
    assert 3 * SECOND <= until(made, "b") <= 7 * SECOND


@pytest.mark.parametrize("policy", POLICY_NAMES)
@pytest.mark.parametrize("fails_from", [0, 20 * SECOND])
def test_an_endpoint_that_fails_fast_gets_no_more_than_its_share(policy, fails_from):
    """Two of five endpoints answer 500 at once, and only one may be ejected. The other one always seems idle."""
    made = balancer(*"abcde", policy=policy)
    chance = random.Random(1)
    under_way: list[tuple[int, int, Pick, Outcome]] = []
    asked = failed = 0
    for number in range(13_000):
        now = number * 10_000
        while under_way and under_way[0][0] <= now:
            end, _, open_pick, outcome = heapq.heappop(under_way)
            open_pick.done(outcome, end, 50_000)
        open_pick = made.pick(now, b"%d" % chance.randrange(1000))
        is_broken = open_pick.endpoint.name in "ab" and now >= fails_from
        if now >= 100 * SECOND:
            asked += 1
            failed += is_broken
        end, outcome = (now + 1_000, Outcome.ERROR) if is_broken else (now + 50_000, Outcome.SUCCESS)
        heapq.heappush(under_way, (end, number, open_pick, outcome))
    assert failed <= asked * 0.4
