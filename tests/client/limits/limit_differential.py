"""Sends the same calls to a rate limit in a simulated world, and to an exact token bucket.

`cd tests; python -m client.limits.limit_differential 0 200` runs seeds by hand, and prints the mean share of false refusals.
"""

import asyncio
import contextlib
import functools
import importlib
import math
import random
import sys
import types
from statistics import mean
from typing import NamedTuple

import synod
from client.limits.limit_world import Judge
from releases import previous_source
from synod.client.limits import _limit
from synod.sim import Plan, run

CALM = Plan.calm(replicas=1)
START_S = 5.0  # by then, all processes are connected


class Customer(NamedTuple):
    """A limit, and random calls at `load` times its rate. Four fifths of them reach one process, unless `traffic` is "random"."""

    processes: int
    rate: float
    burst: float
    load: float
    traffic: str = "random"
    timeout: float = 0
    size: int = 1
    """The permits of each call. `rate` and `burst` count calls."""


def customer_of(seed):
    """Draw a customer below its rate, whose burst is as the guide advises."""
    rng = random.Random(f"customer/{seed}")
    processes, rate = rng.choice((1, 2, 3, 3, 6)), rng.choice((2, 10, 40, 40, 100, 300))
    burst = max(3 * processes, math.ceil(rate * rng.choice((0.25, 1))))
    traffic = rng.choice(("random", "skewed", "shifting"))
    return Customer(processes, rate, burst, rng.choice((0.5, 0.6, 0.9)), traffic, rng.choice((0, 0, 1)))


def calls_of(customer, seed, seconds):
    """Return the time and the process of each call. A shifting customer's connection moves every three seconds."""
    rng, calls, now = random.Random(f"calls/{seed}"), [], 0.0
    while (now := now + rng.expovariate(customer.rate * customer.load)) < seconds:
        process = rng.randrange(customer.processes)
        if customer.traffic != "random" and rng.random() < 0.8:
            process = 0 if customer.traffic == "skewed" else int(now / 3) % customer.processes
        calls.append((now, process))
    return calls


def granted_by_a_bucket(customer, calls):
    permits, last, granted = customer.burst, 0.0, 0
    for now, _ in calls:
        permits, last = min(customer.burst, permits + (now - last) * customer.rate), now
        if permits + customer.timeout * customer.rate >= 1:
            permits, granted = permits - 1, granted + 1
    return granted


@functools.cache
def previous_limits():
    """Return the module `_limit` of the previous release, which then runs on today's client."""
    name = "synod_previous_client"
    package = sys.modules[name] = types.ModuleType(name)
    package.__path__ = [str(previous_source() / "synod" / "client" / "limits")]
    return importlib.import_module(f"{name}._limit")


class Result(NamedTuple):
    false_refusals: float
    """The share of all calls that the limit refuses beyond the exact bucket."""
    granted: int
    requests_per_s: float
    """From each process to the cell."""


def compare(customer, seed, *, plan=CALM, mixed=False, seconds=None):
    """Run a customer's calls, and fail if the limit grants more than its bound.

    With `mixed`, process 1 runs the previous release.
    """
    seconds = seconds or max(7, min(40, 400 / customer.rate))  # slow limits keep shares only after ten seconds
    calls, judges, requests = calls_of(customer, seed, seconds), [], []
    rate, burst = customer.rate * customer.size, customer.burst * customer.size

    def counted(request):
        return lambda *arguments, **options: requests.append(None) or request(*arguments, **options)

    async def process(world, number):
        module = previous_limits() if mixed and number == 1 else _limit

        async def call():
            limit = module.limit_of(cell, "/limit", rate=rate, burst=burst, without_cell="refuse")
            with contextlib.suppress(synod.NotApplied):  # without the cell
                if await limit.take(customer.size, timeout=customer.timeout):
                    judges[0].took(number)

        async with synod.connect(world.hosts, timeout=3.0) as cell, asyncio.TaskGroup() as group:
            cell.get, cell.set = counted(cell.get), counted(cell.set)
            for at in [START_S + at for at, who in calls if who == number and START_S + at > world.now]:
                await asyncio.sleep(at - world.now)
                group.create_task(call())

    def scenario(world):
        judges.append(Judge(world, customer.rate, customer.burst))
        for number in range(customer.processes):
            world.process(process, world, number, name=f"process-{number}")

    outcome = run(scenario, seed=seed, plan=plan, seconds=START_S + seconds, patience=60)
    assert outcome.violation is None, (customer, outcome.violation)
    refused = max(0, granted_by_a_bucket(customer, calls) - judges[0].total)
    return Result(refused / len(calls), judges[0].total, len(requests) / seconds / customer.processes)


if __name__ == "__main__":
    shares = [compare(customer_of(seed), seed).false_refusals for seed in range(*map(int, sys.argv[1:]))]
    print(f"false refusals: mean {mean(shares):.2%}, worst {max(shares):.2%}")
