"""A rate limit against an exact token bucket: below its rate it refuses no more calls, and it never grants more."""

from statistics import mean

import pytest

from client.limits.limit_differential import Customer, compare, customer_of
from client.limits.limit_world import plan_of


@pytest.mark.parametrize("first", [0, pytest.param(12, marks=pytest.mark.thorough)])
def test_a_customer_below_its_rate_is_not_refused(first):
    shares = {seed: compare(customer_of(seed), seed).false_refusals for seed in range(first, 12 + 10 * first)}
    assert mean(shares.values()) < 0.005, shares


@pytest.mark.parametrize(
    "customer",
    [
        Customer(3, rate=40, burst=10, load=0.6),
        Customer(3, rate=10, burst=10, load=0.5),
        Customer(3, rate=100, burst=25, load=0.6, traffic="shifting"),
        Customer(6, rate=100, burst=25, load=0.9),
        Customer(4, rate=8, burst=24, load=0.8, size=1_000),
        Customer(1, rate=2, burst=3, load=0.6),
    ],
    ids=str,
)
def test_the_smallest_advised_burst_is_enough(customer):
    assert compare(customer, 1).false_refusals < 0.005


@pytest.mark.parametrize(
    "customer", [Customer(3, rate=300, burst=75, load=0.02), Customer(3, rate=40, burst=10, load=10)], ids=str
)
def test_light_use_and_a_flood_need_few_requests(customer):
    """A process that asked the cell before each refusal would send dozens per second."""
    assert compare(customer, 1).requests_per_s < 6


@pytest.mark.parametrize("mixed", [False, pytest.param(True, marks=pytest.mark.requires("previous-release"))])
@pytest.mark.parametrize("seeds", [3, pytest.param(60, marks=pytest.mark.thorough)])
def test_no_fault_lets_lenders_take_more(seeds, mixed):
    """At the rate, the processes both lend and use up the free permits."""
    customer = Customer(3, rate=25, burst=7, load=1, traffic="shifting")
    results = [compare(customer, seed, plan=plan_of(seed)[0], mixed=mixed, seconds=15) for seed in range(seeds)]
    assert mean(result.granted for result in results) > 5 * customer.burst, "the faults left too few permits to judge"


@pytest.mark.requires("previous-release")
def test_the_previous_release_shares_the_limit_without_exceeding_it():
    customer = Customer(3, rate=40, burst=40, load=0.9, traffic="skewed", timeout=1)
    assert compare(customer, 1, mixed=True).false_refusals < 0.05
