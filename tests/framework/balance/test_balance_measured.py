"""The rules that measure: their arithmetic, and their effect on a small simulated service."""

import bisect
import heapq
import math
import random
from collections import Counter

import pytest

from synod.balance import Balancer, Endpoint, LoadReport, Outcome, View, make_policy
from synod.base import MILLISECOND, SECOND
from synod.framework.balance import PeakEwma, Weighted


def balancer(rule, **weights: int) -> Balancer:
    made = make_policy(rule, rng=random.Random(9))
    made.update(View.of(Endpoint(name, name, weight) for name, weight in weights.items()))
    return made


def feed(policy: Balancer, name: str, now: int, *, latency=None, report=None, outcome=Outcome.SUCCESS) -> None:
    others = {line.endpoint.name for line in policy.statistics()} - {name}
    policy.pick(now, tried=others).done(outcome, now, latency, report)


def test_peak_ewma_jumps_up_and_decays_down():
    """Finagle's cost: a slower answer counts at once; a faster one, or silence, lowers the cost by e^(-dt / 10 s)."""
    rule = PeakEwma()
    policy = balancer(rule, a=1, b=1)
    feed(policy, "a", 0, latency=1_000)
    feed(policy, "a", 0, latency=9_000)
    assert rule._costs["a"].cost == 9_000
    feed(policy, "a", 10 * SECOND, latency=1_000)
    assert rule._costs["a"].cost == pytest.approx(9_000 / math.e + 1_000 * (1 - 1 / math.e))


def test_peak_ewma_sends_one_request_to_an_unmeasured_endpoint():
    """While that request is in flight, the measured endpoints get all others."""
    policy = balancer(PeakEwma(), a=1, b=1)
    feed(policy, "a", 0, latency=1_000)
    open_picks = [policy.pick(1) for _ in range(30)]
    assert Counter(open_pick.endpoint.name for open_pick in open_picks)["b"] == 1


def test_fast_errors_do_not_lower_the_cost_of_an_endpoint():
    """The latency of errors is not measured, so a broken endpoint does not seem fast."""
    rule = PeakEwma()
    policy = balancer(rule, a=1, b=1)
    feed(policy, "a", 0, latency=9_000)
    feed(policy, "a", SECOND, latency=1, outcome=Outcome.ERROR)
    assert rule._costs["a"].cost == 9_000


def test_fast_errors_do_not_attract_requests():
    """An endpoint that fails within a microsecond gets no more than its share by weight."""
    made = balancer("weighted", a=1, b=1, c=1)
    counts: Counter[str] = Counter()
    for now in range(0, 3_000 * MILLISECOND, MILLISECOND):
        open_pick = made.pick(now)
        counts[open_pick.endpoint.name] += 1
        if open_pick.endpoint.name == "b" and counts["b"] % 4:  # never five in a row
            open_pick.done(Outcome.ERROR, now + 1, latency=1)
        else:
            open_pick.done(Outcome.SUCCESS, now + 1_000, latency=1_000)
    assert counts["b"] <= 1.1 * 1_000


def test_weighted_starts_with_the_registered_weights():
    """Without measurements, the result is exactly the weighted rotation."""
    policy = balancer("weighted", a=300, b=100)
    counts = Counter()
    for _ in range(400):
        open_pick = policy.pick(0)
        open_pick.done(Outcome.CANCELLED, 0)
        counts[open_pick.endpoint.name] += 1
    assert counts == {"a": 300, "b": 100}


def test_weighted_counts_what_is_in_flight_at_once():
    """Before any latency is known, an endpoint with nine requests in flight gets one in eleven; an idle one gets
    ten."""
    policy = balancer("weighted", a=100, b=100)
    held = [policy.pick(0, tried={"b"}) for _ in range(9)]
    counts = Counter()
    for _ in range(110):
        open_pick = policy.pick(0)
        open_pick.done(Outcome.CANCELLED, 0)
        counts[open_pick.endpoint.name] += 1
    assert counts == {"a": 10, "b": 100}
    assert len(held) == 9


def test_weighted_compares_latencies_and_limits_their_effect():
    """The factor is relative to the median, and between 0.1 and 10. It is 1 for an endpoint without a measurement."""
    rule = Weighted()
    policy = balancer(rule, a=100, b=100, c=100, d=100)
    feed(policy, "a", 0, latency=10)
    policy.pick(0).done(Outcome.CANCELLED, 0)
    assert rule.factors() == {}  # a single number cannot be compared
    feed(policy, "b", 0, latency=1_000)
    feed(policy, "c", 0, latency=1_000_000)
    policy.pick(2 * SECOND).done(Outcome.CANCELLED, 0)
    assert rule.factors() == {"a": 10.0, "b": 1.0, "c": 0.1}


def test_weighted_multiplies_load_reports_with_the_weights():
    """A58: requests per second over utilization. b has half the weight of a, but serves as much, so it gets as much."""
    rule = Weighted()
    policy = balancer(rule, a=200, b=100)
    report = LoadReport(utilization=0.5, requests_per_second=100.0)
    for now in (0, 11 * SECOND):  # past the blackout period
        for name in "ab":
            feed(policy, name, now, latency=1_000, report=report)
    counts = Counter()
    for _ in range(300):
        open_pick = policy.pick(12 * SECOND)
        open_pick.done(Outcome.CANCELLED, 12 * SECOND)
        counts[open_pick.endpoint.name] += 1
    assert counts["a"] == pytest.approx(150, abs=2)


def test_weighted_ignores_early_expired_and_invalid_reports():
    """Reports count after 10 s, expire after 180 s, and cause no division by zero."""
    rule = Weighted()
    policy = balancer(rule, a=100, b=100)

    def measured(now: int) -> dict[str, float]:
        policy.pick(now).done(Outcome.CANCELLED, now)
        return rule.factors()

    for name, rate in (("a", 10.0), ("b", 30.0)):
        feed(policy, name, 0, report=LoadReport(utilization=0.5, requests_per_second=rate))
    assert measured(5 * SECOND) == {}
    assert measured(11 * SECOND) == {"a": 0.5, "b": 1.5}
    assert measured(181 * SECOND) == {}
    for useless in (LoadReport(0.0, 10.0), LoadReport(0.5, 0.0), LoadReport(float("nan"), 10.0), LoadReport(-1, 10)):
        for now in (200 * SECOND, 212 * SECOND):
            feed(policy, "a", now, report=useless)
            feed(policy, "b", now, report=useless)
        assert measured(215 * SECOND) == {}


def test_reported_errors_lower_the_measured_speed():
    """A58's penalty: an endpoint that fails half of its requests is slower than its utilization suggests."""
    rule = Weighted()
    policy = balancer(rule, a=100, b=100)
    for now in (0, 11 * SECOND):
        feed(policy, "a", now, report=LoadReport(0.5, 100.0))
        feed(policy, "b", now, report=LoadReport(0.5, 100.0, errors_per_second=50.0))
    policy.pick(12 * SECOND)
    assert rule.factors()["a"] == pytest.approx(2 * rule.factors()["b"], rel=0.002)


class Service:
    """Simulated endpoints, each with `workers` concurrent requests and a queue."""

    def __init__(self, policy: Balancer, workers: int) -> None:
        self.policy = policy
        self.workers = workers
        self.busy: dict[str, list[int]] = {line.endpoint.name: [] for line in policy.statistics()}

    def run(self, arrivals: list[int], service_time) -> list[int]:
        """Send requests at fixed times, report the answers to the policy in order, and return all latencies."""
        answers: list[tuple[int, int, object]] = []
        latencies = []
        for number, now in enumerate(arrivals):
            while answers and answers[0][0] <= now:
                at, started, open_pick = heapq.heappop(answers)
                open_pick.done(Outcome.SUCCESS, at, at - arrivals[started])
            open_pick = self.policy.pick(now)
            free = self.busy[open_pick.endpoint.name]
            start = now if len(free) < self.workers else max(now, heapq.heappop(free))
            end = start + service_time(open_pick.endpoint.name, now)
            heapq.heappush(free, end)
            heapq.heappush(answers, (end, number, open_pick))
            latencies.append(end - now)
        return latencies


def one_turns_slow(policy_name: str) -> float:
    """Repeat Linkerd's experiment, and return the share of answers within 1 s.

    There are 11 endpoints with a latency of 167 ms. One of them takes 2 s between second 15 and second 45 of 60."""
    policy = balancer(policy_name, **{f"e{i:02}": 100 for i in range(11)})
    rng = random.Random(4)

    def service_time(name: str, now: int) -> int:
        if name == "e05" and 15 * SECOND <= now < 45 * SECOND:
            return 2 * SECOND
        return int(rng.gauss(167, 5) * MILLISECOND)

    arrivals = list(range(0, 60 * SECOND, 5 * MILLISECOND))
    latencies = Service(policy, workers=1_000).run(arrivals, service_time)
    return sum(latency <= SECOND for latency in latencies) / len(latencies)


def test_linkerds_experiment_ranks_the_rules_as_published():
    """Published: round robin about 95 %, least loaded about 99 %, peak EWMA about 99.9 % within a second."""
    round_robin, least, peak = map(one_turns_slow, ("round_robin", "least_in_flight", "peak_ewma"))
    assert 0.94 < round_robin < 0.97 < least < 0.997 < peak


def test_weighted_follows_the_true_capacity_not_only_the_registered_one():
    """Of three endpoints with equal weights, one is five times as slow.

    It gets a smaller share, and the p99 latency falls.
    """

    def run(policy_name: str) -> tuple[float, Counter[str]]:
        policy = balancer(policy_name, a=100, b=100, c=100)
        rng = random.Random(8)
        arrivals, now = [], 0.0
        for _ in range(20_000):
            now += rng.expovariate(1 / 4_000)  # 250 a second; the three could take 100 + 100 + 20 per worker
            arrivals.append(int(now))
        slow = {"a": 10, "b": 10, "c": 50}
        latencies = Service(policy, workers=3).run(arrivals, lambda name, _: slow[name] * MILLISECOND)
        picks = Counter({line.endpoint.name: line.picks for line in policy.statistics()})
        return sorted(latencies)[len(latencies) * 99 // 100] / MILLISECOND, picks

    plain_tail, plain = run("weighted_round_robin")
    tail, measured = run("weighted")
    assert measured["c"] < 0.6 * plain["c"]
    assert tail < 0.2 * plain_tail


def p95_of(job_ms, cpu_ms, weights, *, are_reported):
    """Return the 95th percentile at 55% of the capacity. Each endpoint runs one job at a time, and reports its CPU."""
    policy, rng = balancer("weighted", **dict(zip("abc", weights, strict=True))), random.Random(3)
    jobs, cpus = dict(zip("abc", job_ms, strict=True)), dict(zip("abc", cpu_ms, strict=True))
    per_second = 0.55 * sum(1_000 / job for job in job_ms)
    free, ends, running, latencies, now = dict.fromkeys("abc", 0), {name: [] for name in "abc"}, [], [], 0
    for number in range(10_000):
        now += int(rng.expovariate(per_second) * SECOND)
        while running and running[0][0] <= now:
            end, _, start, pick = heapq.heappop(running)
            ends[name := pick.endpoint.name].append(end)
            rate = (len(ends[name]) - bisect.bisect(ends[name], end - 2 * SECOND)) / 2
            report = LoadReport(rate * cpus[name] / 1_000, rate) if are_reported else None
            pick.done(Outcome.SUCCESS, end, end - start, report)
            latencies.append(end - start)
        name = (pick := policy.pick(now)).endpoint.name
        free[name] = max(free[name], now) + int(jobs[name] * MILLISECOND * rng.uniform(0.8, 1.2))
        heapq.heappush(running, (free[name], number, now, pick))
    return sorted(latencies)[len(latencies) * 95 // 100]


@pytest.mark.parametrize(
    ("job_ms", "cpu_ms", "weights"),
    [
        ((100, 200, 800), (5, 5, 5), (100, 100, 100)),
        ((100, 500, 500), (5, 5, 5), (100, 100, 100)),
        ((100, 200, 800), (5, 5, 5), (800, 400, 100)),
        ((100, 200, 800), (20, 5, 2), (100, 100, 100)),
        ((10, 20, 80), (10, 20, 80), (100, 100, 100)),
    ],
    ids=["accelerators", "one fast accelerator", "with weights", "the slowest uses the least CPU", "CPU-bound"],
)
def test_load_reports_do_not_make_weighted_slower(job_ms, cpu_ms, weights):
    """Reports add to the measured speed, and do not replace it. Runs with other seeds differ by about 5%."""
    without = p95_of(job_ms, cpu_ms, weights, are_reported=False)
    assert p95_of(job_ms, cpu_ms, weights, are_reported=True) <= 1.05 * without
