"""The rules without measurement, each compared with a simple implementation or with its expected distribution."""

import itertools
import math
import random
from collections import Counter
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from synod.balance import POLICY_NAMES, Balancer, Endpoint, Outcome, Pick, Rule, View, make_policy, make_rule
from synod.base import BadArguments, UserError
from synod.framework.balance import Rendezvous


class FirstOfAll:
    """A random generator that always returns the smallest number."""

    def randrange(self, start: int, stop: int) -> int:
        return start

    def getrandbits(self, k: int) -> int:
        return 0


def view(**weights: int) -> View:
    return View.of(Endpoint(name, f"http://{name}", weight) for name, weight in weights.items())


def names(balancer: Balancer, count: int, **kwargs) -> list[str]:
    """Return the names of `count` sequential picks."""
    picked = []
    for now in range(count):
        open_pick = balancer.pick(now, **kwargs)
        open_pick.done(Outcome.SUCCESS, now)
        picked.append(open_pick.endpoint.name)
    return picked


def balancer(rule: str | Rule, *, rng=None, **weights: int) -> Balancer:
    made = make_policy(rule, rng=rng or random.Random(7))
    made.update(view(**weights))
    return made


def test_policies_are_created_by_name():
    """A wrong name is a usage error that lists the valid ones."""
    assert list(POLICY_NAMES) == sorted(POLICY_NAMES)
    assert {"random", "round_robin", "weighted"} <= set(POLICY_NAMES)
    assert all(make_rule(name).name == name for name in POLICY_NAMES)
    with pytest.raises(UserError, match=r"no policy 'robin'.*round_robin"):
        make_policy("robin", rng=random.Random(0))


@pytest.mark.parametrize("policy", POLICY_NAMES)
def test_every_policy_uses_all_endpoints_and_counts_requests_in_flight(policy):
    """After all requests have ended, no endpoint has any in flight."""
    policy_ = balancer(policy, a=100, b=100, c=100)
    open_picks = [policy_.pick(now, key=str(now).encode()) for now in range(300)]
    assert {open_pick.endpoint.name for open_pick in open_picks} == {"a", "b", "c"}
    assert sum(line.in_flight for line in policy_.statistics()) == 300
    for open_pick in open_picks:
        open_pick.done(Outcome.SUCCESS, 1_000, latency=500)
        open_pick.done(Outcome.SUCCESS, 1_000, latency=500)
    assert [line.in_flight for line in policy_.statistics()] == [0, 0, 0]


@pytest.mark.parametrize("policy", POLICY_NAMES)
def test_same_seed_same_picks(policy):
    """Two balancers with the same seed make the same choices."""

    def run() -> list[str]:
        policy_ = balancer(policy, rng=random.Random(3), a=10, b=30, c=60)
        open_: list[Pick] = []
        picked = []
        for now in range(200):
            open_pick = policy_.pick(now * 1_000, key=str(now % 17).encode())
            picked.append(open_pick.endpoint.name)
            open_.append(open_pick)
            if len(open_) > 5:
                open_.pop(0).done(Outcome.SUCCESS, now * 1_000, latency=700 + now % 13)
        return picked

    assert run() == run()


def test_random_is_uniform():
    """Chi-square over 30,000 picks stays below its 99.9 % bound."""
    counts = Counter(names(balancer("random", a=1, b=50, c=100, d=1, e=7, f=2), 30_000))
    expected = 30_000 / 6
    assert sum((count - expected) ** 2 / expected for count in counts.values()) < 20.52  # 5 degrees of freedom


@given(
    st.lists(st.sets(st.sampled_from("abcdef"), min_size=1), min_size=1, max_size=12), st.integers(0, 5), st.integers()
)
def test_round_robin_rotates_evenly_while_endpoints_come_and_go(phases, rounds, seed):
    """Between two changes of the view, no endpoint is ever ahead of another by more than one request.

    The test counts the picks and compares them.
    """
    policy = make_policy("round_robin", rng=random.Random(seed))
    for present in phases:
        policy.update(View.of(Endpoint(name, name) for name in present))
        counts = dict.fromkeys(present, 0)
        for name in names(policy, rounds * len(present) + 1):
            counts[name] += 1
            assert max(counts.values()) - min(counts.values()) <= 1


def test_round_robin_gives_no_double_share_to_the_neighbour_of_a_missing_endpoint():
    """If every request has already tried b, its turns are shared by a, c and d, and do not all go to c."""
    counts = Counter(names(balancer("round_robin", a=1, b=1, c=1, d=1), 300, tried={"b"}))
    assert counts == {"a": 100, "c": 100, "d": 100}


def test_round_robin_starts_at_a_random_place():
    """Many clients that start together do not all begin with the same endpoint."""
    firsts = Counter(names(balancer("round_robin", rng=random.Random(s), a=1, b=1, c=1), 1)[0] for s in range(300))
    assert set(firsts) == {"a", "b", "c"}
    assert min(firsts.values()) > 60


def test_weighted_rotation_has_the_order_of_nginx():
    """Weights 5, 1, 1 give a a b a c a a: the heavy one is never served five times in a row."""
    assert "".join(names(balancer("weighted_round_robin", rng=FirstOfAll(), a=5, b=1, c=1), 14)) == "aabacaa" * 2


@given(st.lists(st.integers(1, 9), min_size=2, max_size=6), st.integers())
def test_weighted_rotation_is_exact_over_a_cycle(weights, seed):
    """In a cycle of W picks, an endpoint of weight w gets exactly w of them, whatever the phase.

    The picks are compared with nginx's algorithm on fractions.
    """
    named = {f"e{i}": weight for i, weight in enumerate(weights)}
    cycle = sum(weights)
    policy = balancer("weighted_round_robin", rng=random.Random(seed), **named)
    names(policy, 1)  # chooses the starting point
    current = {name: Fraction(policy.rule._current[name], 100) for name in named}
    picked = names(policy, 3 * cycle)
    for name in picked:
        for other, weight in named.items():
            current[other] += weight
        best = max(named, key=lambda one: (current[one], [-ord(c) for c in one]))
        current[best] -= cycle
        assert name == best
    assert Counter(picked[cycle : 2 * cycle]) == Counter(named) or Counter(picked) == Counter(
        {name: 3 * weight for name, weight in named.items()}
    )


@given(st.lists(st.tuples(st.integers(1, 9), st.integers(0, 9)), min_size=2, max_size=7), st.integers())
def test_least_in_flight_chooses_the_lowest_load_per_weight(members, seed):
    """The test compares (in flight + 1) / weight as fractions."""
    policy = balancer("least_in_flight", rng=random.Random(seed), **{f"e{i}": w for i, (w, _) in enumerate(members)})
    for i, (_, in_flight) in enumerate(members):
        policy._members[f"e{i}"].in_flight = in_flight
    loads = {f"e{i}": Fraction(in_flight + 1, weight) for i, (weight, in_flight) in enumerate(members)}
    is_idle = not any(in_flight for _, in_flight in members)
    assert loads[policy.pick(0).endpoint.name] == min(loads.values()) or is_idle


def test_least_in_flight_rotates_among_equals():
    """With sequential requests all endpoints are idle, and they must not all go to the first one."""
    assert Counter(names(balancer("least_in_flight", a=1, b=1, c=1), 300)) == {"a": 100, "b": 100, "c": 100}


def test_two_choices_never_chooses_the_busier_of_two():
    """The two samples are distinct. Otherwise, of two endpoints, the busier one would be chosen every fourth time."""
    policy = balancer("two_choices", a=1, b=1)
    busy = policy.pick(0).endpoint.name
    picked = [policy.pick(0) for _ in range(1)]
    assert picked[0].endpoint.name != busy
    policy._members[busy].in_flight = 5
    assert busy not in names(policy, 500)


def test_two_choices_has_a_lower_maximum_than_random():
    """Balls into bins: n requests on n endpoints give a maximum load of ln n / ln ln n at random, and ln ln n / ln 2
    here."""

    def fullest(rule: str) -> int:
        policy = make_policy(rule, rng=random.Random(11))
        policy.update(View.of(Endpoint(f"e{i:03}", "") for i in range(300)))
        for _ in range(300):
            policy.pick(0)
        return max(line.in_flight for line in policy.statistics())

    assert fullest("two_choices") <= 3 < fullest("random")


def test_rendezvous_follows_weights_and_moves_only_the_keys_of_a_lost_endpoint():
    """The keys of a lost endpoint spread over all others, and no other key moves."""
    keys = [f"sku-{i}".encode() for i in range(6_000)]

    def homes(policy: Balancer) -> dict[bytes, str]:
        found = {}
        for key in keys:
            open_pick = policy.pick(0, key=key)
            open_pick.done(Outcome.SUCCESS, 0)
            found[key] = open_pick.endpoint.name
        return found

    policy = balancer("rendezvous", a=100, b=100, c=200, d=200)
    before = homes(policy)
    shares = Counter(before.values())
    assert {name: pytest.approx(share, rel=0.12) for name, share in shares.items()} == {
        "a": 1_000,
        "b": 1_000,
        "c": 2_000,
        "d": 2_000,
    }
    policy.update(view(a=100, b=100, d=200))
    after = homes(policy)
    assert all(after[key] == home for key, home in before.items() if home != "c")
    assert set(Counter(after[key] for key, home in before.items() if home == "c")) == {"a", "b", "d"}


@given(st.lists(st.integers(0, 3), max_size=120), st.sampled_from([100, 125, 150, 200]))
def test_rendezvous_keeps_loads_within_the_bound(hot_keys, bound):
    """No endpoint has more than ceil(c * L / n) requests in flight, however frequent a key is."""
    policy = balancer(Rendezvous(bound_percent=bound), a=1, b=1, c=1)
    for in_flight, key in enumerate(hot_keys, 1):
        policy.pick(0, key=b"hot-%d" % key)
        assert max(line.in_flight for line in policy.statistics()) <= math.ceil(bound * in_flight / 300)


def test_rendezvous_refuses_a_bound_below_the_average():
    """With such a bound, some requests would find no endpoint."""
    with pytest.raises(BadArguments, match="at least 100"):
        Rendezvous(bound_percent=99)


@pytest.mark.parametrize("weight", [-1, 1_000_001])
def test_invalid_endpoints_and_views_are_refused(weight):
    """For example with a weight out of bounds, an empty name or a repeated name."""
    with pytest.raises(BadArguments, match="weight of endpoint a"):
        Endpoint("a", "http://a", weight)
    with pytest.raises(BadArguments, match="needs a name"):
        Endpoint("", "http://a")
    with pytest.raises(BadArguments, match="each name once"):
        View.of([Endpoint("a", "1"), Endpoint("a", "2")])


def test_weighted_rotation_stays_smooth_when_the_weights_shrink():
    """What an endpoint was behind by large weights does not become a long row of picks."""
    policy = balancer("weighted_round_robin", rng=random.Random(1))
    for weight in (1_000, 1):
        policy.update(View.of(Endpoint(name, name, weight) for name in "abc"))
        picks = []
        for now in range(100):
            open_pick = policy.pick(now)
            open_pick.done(Outcome.SUCCESS, now)
            picks.append(open_pick.endpoint.name)
        assert max(len(list(row)) for _, row in itertools.groupby(picks)) <= 2


@pytest.mark.parametrize("rule", sorted(set(POLICY_NAMES) - {"random", "round_robin"}))
@pytest.mark.parametrize(
    "weights", [{"a": 3, "b": 1}, {"a": 2, "b": 5, "c": 3}, {"a": 700_001, "b": 200_000, "c": 99_999}]
)
def test_weights_hold_across_clients_that_send_one_request(rule, weights):
    rng = random.Random(1)
    served = Counter(names(balancer(rule, rng=rng, **weights), 1)[0] for _ in range(1_000))
    shares = {name: 1_000 * weight / sum(weights.values()) for name, weight in weights.items()}
    assert served == pytest.approx(shares, abs=50)


@pytest.mark.parametrize("rule", ["weighted_round_robin", "weighted"])
def test_a_rotation_starts_at_every_point_of_its_cycle(rule):
    """So the weights hold for any number of requests per client."""
    starts = {"".join(names(balancer(rule, rng=random.Random(seed), a=5, b=1, c=1), 7)) for seed in range(100)}
    assert starts == {("aabacaa" * 2)[start : start + 7] for start in range(7)}
