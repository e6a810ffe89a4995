"""Instances of a service in simulated processes with all faults, and a judge of what `Ownership` promises.

Each instance writes to random keys in a loop: it reads a value, works for a while, and writes the value plus one. The store
checks nothing, so that two runs of a key at once lose an update. In some worlds the table is wrong on purpose: it changes
at random, and says different things all the time. And instances suspect each other without a reason: one is suspected
by all, or by one, or suspects all.

`python tests/framework/shards/ownership_world.py 0 500` runs seeds by hand and prints those that fail.
"""

import asyncio
import contextlib
import random
import sys
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from functools import partial

import synod
from synod.formats.services import Instance, Table, shard_of
from synod.framework.directory import KeyRules, Settings
from synod.framework.runs import Run
from synod.framework.shards import (
    RUN_S,
    WAIT_S,
    Elsewhere,
    Execution,
    KeyBusy,
    KeyTurn,
    Ownership,
    ProbeResult,
    RunCancelled,
    _ownership,
    _table_writer,
)
from synod.framework.shards._prober import Prober
from synod.recipes import Cache
from synod.sim import Outcome, Plan, Simulation, run

SESSION_MS = 2_000
SHARDS = 4
KEYS = tuple(f"/items/{number}" for number in range(6))
INSTANCES = 3
BLOCKED_S = 0.05
"""A run that wakes so much too late was paused, and must ask whether it still has its key."""

RUNS = 12
"""Runs that each instance must finish."""


@dataclass
class Store:
    """A store on another machine. With `fenced`, it refuses tokens below the highest one."""

    world: Simulation
    fenced: bool
    values: Counter[str] = field(default_factory=Counter)
    tokens: dict[str, int] = field(default_factory=dict)
    added: Counter[str] = field(default_factory=Counter)
    seen: Counter[str] = field(default_factory=Counter)

    def accepts(self, key: str, token: int) -> bool:
        """Check a token, and remember it."""
        if self.fenced and token < self.tokens.get(key, 0):
            self.seen["refused"] += 1
            return False
        self.tokens[key] = max(token, self.tokens.get(key, 0))
        return True

    def write(self, key: str, before: int) -> None:
        """Write a value that was computed from an earlier one."""
        if self.values[key] != before:
            self.world.violated(f"{key} changed from {before} to {self.values[key]} during a run")
        self.values[key] = before + 1
        self.added[key] += 1


@contextlib.asynccontextmanager
async def held(ownership: Ownership, key: str, *, busy="wait", wait_s=WAIT_S, run_s=RUN_S) -> AsyncIterator[Run]:
    """Run a block as a request to a key."""
    loop, shard = asyncio.get_running_loop(), ownership.shards[shard_of(key, len(ownership.shards))]
    turn = KeyTurn(loop, ownership, shard, key, busy)
    if not turn.is_ready:
        await turn.wait(wait_s)
    execution = Execution(loop, ownership, turn, run_s)
    try:
        yield execution.run
    except BaseException as error:  # noqa: BLE001 -- raised again
        raise execution.end(error)  # noqa: B904 -- the same error, or one with it as its cause
    execution.end(None)


class Instances:
    """The processes of one world."""

    def __init__(self, world: Simulation, *, fenced: bool) -> None:
        self.world = world
        self.store = Store(world, fenced)
        self.done = Counter[int]()
        for number in range(INSTANCES):
            world.process(self.work, world.hosts, number, name=f"instance-{number}")

    @property
    def is_over(self) -> bool:
        return all(self.done[number] >= RUNS for number in range(INSTANCES))

    async def work(self, hosts: str, number: int) -> None:
        rng = random.Random(f"{self.world.seed}/{number}/{self.world.now}")
        name = f"instance-{number}-{rng.getrandbits(32):08x}"
        async with synod.connect(hosts, session_timeout_ms=SESSION_MS, timeout=3.0) as cell:
            rules = KeyRules(["/items/{item}"])
            ownership = Ownership(cell, "shop", rules, name, fenced=self.store.fenced, count=SHARDS)
            await ownership.agree()
            await ownership.start(Instance(name, f"host-{number}:1"), partial(self.ask, number))
            requests = [asyncio.create_task(self.requests(ownership, number, rng)) for _ in range(3)]
            try:
                await asyncio.gather(*requests)
            finally:
                for request in requests:
                    request.cancel()
                await asyncio.wait(requests)
            await ownership.drain()
            await ownership.close()

    async def ask(self, asking: int, instance: Instance) -> ProbeResult:
        """Answer the question of one instance to another. What it hears changes every 3 s, and is often wrong."""
        asked = int(instance.name.split("-")[1])
        rng = random.Random(f"{self.world.seed}/{int(asyncio.get_running_loop().time() // 3)}")
        kind, lost = rng.choice(("none", "by all", "by all", "by one", "suspects all")), rng.randrange(INSTANCES)
        is_wrong = {
            "none": False,
            "by all": asked == lost,
            "by one": asked == lost and asking == (lost + 1) % INSTANCES,
            "suspects all": asking == lost,
        }[kind]
        reply = rng.choice((ProbeResult.REFUSED, ProbeResult.SILENT)) if is_wrong else ProbeResult.ANSWERED
        await asyncio.sleep(1.0 if reply is ProbeResult.SILENT else 0.001)
        self.store.seen[f"suspected {kind}"] += is_wrong
        return reply

    async def requests(self, ownership: Ownership, number: int, rng: random.Random) -> None:
        """Write to random keys until every instance has done its part."""
        while not self.is_over:
            key = rng.choice(KEYS)
            busy = rng.choice(("wait", "wait", "refuse", "replace"))
            try:
                async with held(ownership, key, busy=busy, wait_s=3.0, run_s=20.0) as run:
                    if await self.add(key, run, rng):
                        self.done[number] += 1
            except Elsewhere:
                self.store.seen["elsewhere"] += 1
                await asyncio.sleep(rng.random() * 0.3)
            except KeyBusy as error:
                self.store.seen["refused busy" if error.refused else "waited in vain"] += 1
                await asyncio.sleep(rng.random() * 0.3)
            except RunCancelled:
                self.store.seen["cancelled"] += 1

    async def add(self, key: str, run: synod.Run, rng: random.Random) -> bool:
        """Read, work, and write the value plus one."""
        if run.lost and not self.store.fenced:
            self.world.violated(f"a run of {key} has begun without a lease")
        if not self.store.accepts(key, run.token):
            return False
        before = self.store.values[key]
        loop = asyncio.get_running_loop()
        seconds = rng.choice((0.0, 0.003, 0.02, 0.5, 3.0)) * rng.random()
        began = loop.time()
        await asyncio.sleep(seconds)
        was_paused = loop.time() > began + seconds + BLOCKED_S
        if self.store.fenced:
            if not self.store.accepts(key, run.token):
                return False
        elif was_paused and run.lost:
            return False  # else the run relies on being cancelled in time
        self.store.write(key, before)
        return True


async def plan_at_random(
    cell: synod.Cell, path: str, settings: Settings, members: Cache, _watching: Prober, **_options: float
) -> None:
    """Write tables that say something else all the time; each instance does."""
    rng = random.Random(cell.draw_name())
    while cell.state != "closed":
        names = tuple(members.view) or ("nobody",)
        table = Table.of([rng.choice(names) for _ in range(settings.shards)])
        try:
            await cell.create(f"{path}/table", table.encode())
        except synod.NodeExists:
            with contextlib.suppress(synod.SynodError):
                await cell.set(f"{path}/table", table.encode())
        except synod.SynodError:
            pass
        await asyncio.sleep(rng.choice((0.05, 0.5, 2.0)) * rng.random() + 0.01)


def world_of(seed: int, *, fenced: bool, wrong_table: bool, plan: Plan | None = None) -> tuple[Outcome, Counter[str]]:
    """Run one seed; return its outcome, and what has happened in it."""
    made: list[Instances] = []
    before = _ownership.plan_for_ever
    _ownership.plan_for_ever = plan_at_random if wrong_table else _table_writer.plan_for_ever
    try:
        outcome = run(
            lambda world: made.append(Instances(world, fenced=fenced)),
            seed=seed,
            plan=plan,
            seconds=20.0,
            patience=90.0,
        )
    finally:
        _ownership.plan_for_ever = before
    return outcome, made[0].store.seen


def variant(seed: int) -> dict[str, bool]:
    """Return the kind of world for a seed."""
    return {"fenced": seed % 4 == 3, "wrong_table": seed % 2 == 0}


if __name__ == "__main__":
    total: Counter[str] = Counter()
    for seed in range(int(sys.argv[1]), int(sys.argv[2])):
        outcome, seen = world_of(seed, **variant(seed))
        total += seen
        if outcome.violation is not None:
            print(seed, variant(seed), outcome.violation, flush=True)
    print(dict(total))
