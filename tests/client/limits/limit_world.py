"""Copies of a program that share a limit, in a simulated world, and a judge for every permit that they take.

`cd tests; python -m client.limits.limit_world 0 200` runs seeds by hand and prints those that fail.
"""

import asyncio
import contextlib
import random
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import synod
from _seeds import run_by_hand
from synod.sim import Outcome, Plan, Simulation, run

DRIFT = 0.002
WANTS = [40] + [5] * 9 + [1] * 10
"""Permits a second that each of 20 copies wants: 95 of a limit of 50."""


class Judge:
    """In any time T, all copies together take at most `rate * T + burst`.

    It is a bucket that leaks at the limit's rate: it overflows if there is any such time in which they took more. Clocks
    that are too fast by a thousandth are no fault of theirs.
    """

    def __init__(self, world: Simulation, rate: float, burst: float) -> None:
        self.world = world
        self.rate = rate
        self.burst = burst
        self.taken: Counter[int] = Counter()
        self.total = 0
        self._level = 0.0
        self._at = 0.0

    def took(self, copy: int, number: int = 1) -> None:
        now = self.world.now
        self._level = max(0.0, self._level - self.rate * (1 + DRIFT) * (now - self._at)) + number
        self._at = now
        if self._level > self.burst + 1e-3:
            self.world.violated(f"{self._level - self.burst:.2f} permits too many, of {self.rate:g} a second")
        self.taken[copy] += number
        self.total += number


async def copy(
    hosts: str, judge: Judge, number: int, want: float, until: float, options: dict, size: int, wait: float
) -> None:
    """Ask for permits at random times, as often as `want` says."""
    rng = random.Random(f"{judge.world.seed}/{number}/{judge.world.now}")
    async with synod.connect(hosts, session_timeout_ms=2_000, timeout=3.0) as cell:
        limit = cell.limit("/limits/api", rate=judge.rate, burst=judge.burst, **options)

        async def call() -> None:
            with contextlib.suppress(synod.NotApplied):  # without the cell
                if await limit.take(size, timeout=wait):
                    judge.took(number, size)

        async with asyncio.TaskGroup() as calls:
            while judge.world.now < until:
                await asyncio.sleep(rng.expovariate(want / size))
                if len(limit._calls) < 50:
                    calls.create_task(call())


def play(
    seed: int,
    plan: Plan,
    *,
    wants: Sequence[float] = WANTS,
    rate: float = 50,
    burst: float = 25,
    seconds: float = 30.0,
    size: int = 1,
    wait: float = 5.0,
    **options: object,
) -> tuple[Outcome, Judge]:
    """Run copies with these wants, whose calls wait up to `wait` seconds; returns the judge as well."""
    judges: list[Judge] = []

    def scenario(world: Simulation) -> None:
        judges.append(Judge(world, rate, burst))
        for number, want in enumerate(wants):
            world.process(
                copy, world.hosts, judges[0], number, want, seconds, options, size, wait, name=f"copy-{number}"
            )

    outcome = run(scenario, seed=seed, plan=plan, seconds=seconds, patience=60)
    return outcome, judges[0]


def plan_of(seed: int) -> tuple[Plan, dict]:
    """Draw the faults of a seed, and one of the values of `without_cell` that keep the bound."""
    rng = random.Random(f"limit/{seed}")
    if seed % 2:
        faults = replace(
            Plan.calm(replicas=1),
            client_cuts=True,
            client_pauses=True,
            client_crashes=True,
            wall_jumps=True,
            drift=1_000,
        )
        return faults, {"without_cell": "refuse" if rng.random() < 0.5 else "wait"}
    # Batches of 300 bytes are too small for the requests of 20 copies.
    plan = replace(Plan.draw(rng), members=False, emptied=False, stories=False, wipes=False, replacements=False)
    return replace(plan, big_state=0, small=False), {"without_cell": "refuse"}


def run_world(seed: int) -> Outcome:
    """Run the world of a seed, with its faults."""
    plan, options = plan_of(seed)
    return play(seed, plan, **options)[0]


if __name__ == "__main__":
    sys.exit(run_by_hand(run_world))
