"""`synod.Jobs` in several simulated processes with all faults, and with judges of what each promise says.

The processes are killed, paused and cut off, the clock of one of them jumps, and so do the replicas as the plan says. The
ledger is outside of them, as a database would be.

`cd tests; python -m jobs.jobs_world 0 500` runs seeds by hand and prints those that fail.
"""

import asyncio
import logging
import random
import sys
from collections import defaultdict
from dataclasses import dataclass, replace

import synod
from _seeds import run_by_hand
from synod.jobs import JobRun
from synod.sim import Outcome, Plan, Simulation, run

COPIES = 3
FAULTS_S = 8.0
"""Duration of the faults, in simulated seconds."""
END_S = FAULTS_S + 24.0
"""When the processes stop. By then everything that was owed after the faults has run."""
SESSION_MS = 2_000
EPOCH = 1_700_000_000
"""Seconds since 1970 at which each simulated world begins."""
AHEAD_MAX_S = 125.0
"""A clock may be this far ahead if only one process is up: the median of two clocks is in the middle."""


@dataclass
class Begun:
    """One start of a run."""

    run: JobRun
    at: float
    ended: bool = False


class Ledger:
    """Notes each run, and judges it when it begins."""

    def __init__(self, world: Simulation) -> None:
        self.world = world
        self.runs: dict[str, list[Begun]] = defaultdict(list)
        self.once = 0
        self.leaders: list[JobRun] = []

    def must(self, holds: object, sentence: str) -> None:
        if not holds:
            self.world.violated(sentence)

    def begins(self, run: JobRun, *, again: bool) -> Begun:
        runs = self.runs[run.name]
        earlier = [other for other in runs if other.run.due == run.due]
        due = run.due.timestamp() - EPOCH
        self.must(run.start <= 3, f"{run.name}: start {run.start} of tick {due}")
        self.must(again or not earlier, f"{run.name}: tick {due} was begun twice")
        valid = [other for other in runs if not other.ended and other.run._held.is_valid]
        self.must(not valid, f"{run.name}: {len(valid) + 1} run at a time")
        self.must(
            not runs or runs[-1].run.fencing_token < run.fencing_token, f"{run.name}: the token of {due} does not rise"
        )
        self.must(not runs or runs[-1].run.due <= run.due, f"{run.name}: tick {due} begins after a later one")
        self.must(due - self.world.now < AHEAD_MAX_S, f"{run.name}: tick {due} begins at {self.world.now}")
        begun = Begun(run, self.world.now)
        runs.append(begun)
        return begun

    def leads(self, run: JobRun) -> None:
        valid = [other for other in self.leaders if other._held.is_valid and other.fencing_token != run.fencing_token]
        self.must(not valid, f"{len(valid) + 1} lead at a time")
        earlier = max((other.fencing_token for other in self.leaders), default=0)
        self.must(run.fencing_token >= earlier, "the token of the leader does not rise")
        self.leaders.append(run)

    def every_tick_is_done(self, name: str, period: int) -> None:
        """Each tick between the first and the last one was finished, or begun three times."""
        runs = self.runs[name]
        self.must(runs, f"{name} never ran")
        done = {round(begun.run.due.timestamp(), 3) for begun in runs if begun.ended}
        given_up = {round(begun.run.due.timestamp(), 3) for begun in runs if begun.run.start == 3}
        first = runs[0].run.due.timestamp()
        ticks = [round(first + period * n, 3) for n in range(int((EPOCH + END_S - 8 - first) // period))]
        missing = [tick - EPOCH for tick in ticks if tick not in done | given_up]
        self.must(not missing, f"{name}: the ticks {missing} are missing")

    def runs_in_time(self, name: str, period: int) -> None:
        """After the faults each tick begins in time: before the second process would look, also in a slow network."""
        late = [
            begun.run.due.timestamp() - EPOCH
            for begun in self.runs[name]
            if begun.run.due.timestamp() - EPOCH > FAULTS_S + 16
            and begun.at - (begun.run.due.timestamp() - EPOCH) > 1.5
        ]
        self.must(not late, f"{name}: the ticks {late} begin late in a healed world")
        last = max((begun.run.due.timestamp() - EPOCH for begun in self.runs[name]), default=0)
        self.must(last > END_S - 3 * period - 1, f"{name}: the last tick is {last}")


class World:
    """The application: one job of each kind."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.ledger = Ledger(simulation)
        self.rng = simulation.rng
        processes = [simulation.process(self.serve, simulation.hosts, name=f"copy-{n}") for n in range(COPIES)]
        simulation.process(self.move_clock, processes[0], self.rng.random() < 0.5, name="administrator")
        simulation.at_end(self.judge)

    async def move_clock(self, process, does_move: bool) -> None:
        """Set the clock of one process to a wrong time again and again, and right at the end."""
        while does_move and self.simulation.now < FAULTS_S:
            process.set_wall_clock(self.rng.choice((0, 5, -5, 40, -40, 300, -300, 86_400 * 7, -86_400)))
            await asyncio.sleep(self.rng.choice((0.5, 2.0, 4.0)))
        process.set_wall_clock(0)

    async def serve(self, hosts: str) -> None:
        ledger, rng = self.ledger, self.rng

        async def work(run: JobRun, *, again: bool) -> None:
            begun = ledger.begins(run, again=again)
            await asyncio.sleep(rng.choice((0, 0.01, 0.1, 0.4)))
            run.check()
            begun.ended = True

        @synod.every(1, name="default")
        async def default(run: JobRun) -> None:
            await work(run, again=False)

        @synod.every(2, name="all", missed="all", interrupted="again")
        async def every_tick(run: JobRun) -> None:
            await work(run, again=True)

        @synod.once(revision="1", name="once")
        async def once() -> None:
            await asyncio.sleep(rng.choice((0, 0.5)))
            ledger.once += 1

        @synod.leader(name="leader")
        async def leader(run: JobRun) -> None:
            ledger.leads(run)
            await asyncio.sleep(rng.choice((0.1, 3.0, 1_000.0)))

        cell = synod.connect(hosts, session_timeout_ms=SESSION_MS, timeout=3.0)
        async with synod.Jobs("shop", default, every_tick, once, leader, cell=cell, grace=1.0):
            ledger.must(ledger.once, "a process serves before the work of `once` is done")
            await asyncio.sleep(END_S - self.simulation.now)

    def judge(self) -> None:
        self.ledger.every_tick_is_done("all", 2)
        self.ledger.runs_in_time("default", 1)
        self.ledger.must(self.ledger.leaders, "no process has led")


def run_world(seed: int) -> Outcome:
    """Run one seed."""
    rng = random.Random(f"jobs/{seed}")
    plan = Plan.draw(rng)
    # The processes know only the first members, and the cell's own seeds test data loss. The clocks of replicas stay
    # near each other, since a process compares its own with the cell's.
    plan = replace(
        plan,
        members=False,
        emptied=False,
        stories=False,
        wipes=False,
        replacements=False,
        big_state=0,
        wall_jumps=False,
    )
    log = logging.getLogger("synod.jobs")  # which tells of each fault; other tests of this process read its lines
    level = log.level
    log.setLevel(logging.CRITICAL)
    try:
        return run(lambda simulation: World(simulation) and None, seed=seed, plan=plan, seconds=FAULTS_S, patience=120)
    finally:
        log.setLevel(level)


if __name__ == "__main__":
    sys.exit(run_by_hand(run_world))
