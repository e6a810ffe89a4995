"""Three instances with tables in the simulator, whose callers count the attempts of their transactions, in virtual time."""

import asyncio
import math
import random
from collections import defaultdict
from contextvars import Context, ContextVar
from dataclasses import dataclass, replace

import synod
from framework.service.shop_world import SHARDS, until
from framework.service.tasks.simulated_bank import _use_one_bucket_per_shard
from framework.state.simulated_service import repeatable_writes
from synod.base import STATE_BUCKETS
from synod.framework.state.changes import _feed_marks
from synod.sim import Plan, run

NAME = "bank"
INSTANCES = 3
CALL = ContextVar("CALL")


@dataclass
class Account:
    name: str
    balance: int = 0
    slot: int = -1


@dataclass
class Call:
    """A transaction as its caller has seen it. `ended` is infinite if its process has died."""

    number: int
    began: float
    ended: float = math.inf
    runs: int = 0
    result: object = None
    error: Exception | None = None

    @property
    def seconds(self):
        return self.ended - self.began


class Instance:
    def __init__(self, hosts):
        self.app = synod.Service(NAME, cell=hosts, host="127.0.0.1")
        self.accounts = self.app.table("/accounts/{name}", Account, index=["slot"])
        self.sessions = self.app.table("/sessions/{name}", Account, ttl_s=60)
        self.jobs = []

        @self.app.transaction
        async def transact(handler):
            CALL.get().runs += 1
            return await handler(self)

        @self.app.task
        async def fail(name: str, seconds: float):
            self.failures.append(name)
            await asyncio.sleep(seconds)
            raise ConnectionError("the provider is down")

        self.transact, self.fail, self.failures = transact, fail, []

    async def account(self, name):
        return await self.accounts.get(name) or await self.accounts.add(Account(name))


def deposit(*names, seconds=0.0):
    """Return a handler that reads accounts, takes so long, and adds 1 to each."""

    async def handler(instance):
        accounts = [await instance.account(name) for name in names]
        await asyncio.sleep(seconds)
        for account in accounts:
            account.balance += 1
        return accounts[0].balance

    return handler


def among(names, count, seconds=0.0):
    """Return a handler that deposits into so many random accounts. All attempts of a call use the same ones."""

    async def handler(instance):
        rng = random.Random(CALL.get().number)
        return await deposit(*rng.sample(names, count), seconds=seconds)(instance)

    return handler


class Bank:
    """`calls` has the transactions by the label of their callers. Only the script may use the coroutines."""

    def __init__(self, world, script):
        self.world, self.calls, self.instances = world, defaultdict(list), {}
        self.processes = [world.process(self._serve, number, forever=True) for number in range(INSTANCES)]
        self._busy, self._is_stopping = set(), False
        world.process(self._direct, script)

    async def _serve(self, number):
        instance = Instance(self.world.hosts)
        async with instance.app, asyncio.TaskGroup() as tasks:
            self.instances[number] = instance
            while True:
                await until(lambda: instance.jobs)
                tasks.create_task(instance.jobs.pop(0)(instance), context=Context())

    async def _direct(self, script):
        await until(lambda: len(self.instances) == INSTANCES)
        async with synod.connect(self.world.hosts) as self.cell:
            await script(self)

    async def _call(self, instance, label, handler):
        self.calls[label].append(call := Call(len(self.calls[label]), self.world.now))
        CALL.set(call)
        try:
            call.result = await instance.transact(handler)
        except synod.SynodError as error:
            call.error = error
        call.ended = self.world.now

    async def once(self, label, handler, at=0):
        """Run one transaction, and return its `Call`."""
        before = len(self.calls[label])
        self.instances[at].jobs.append(lambda instance: self._call(instance, label, handler))
        await until(lambda: self.calls[label][before:] and self.calls[label][before].ended < math.inf)
        return self.calls[label][before]

    def keep_calling(self, label, handler, *, callers=1, every_s=0.0, at=range(INSTANCES)):
        """Start callers on each of some instances. Each has one call in flight, and begins one at most so often."""

        async def keep(instance, token):
            await asyncio.sleep(self.world.rng.random() * every_s)
            while not self._is_stopping:
                began = self.world.now
                await self._call(instance, label, handler)
                await asyncio.sleep(began + every_s - self.world.now)
            self._busy.discard(token)

        for token in [(number, object()) for number in at for _ in range(callers)]:
            self._busy.add(token)
            self.instances[token[0]].jobs.append(lambda instance, token=token: keep(instance, token))

    async def stop(self, *, but=None):
        """Wait for the calls in flight, except those of one instance."""
        self._is_stopping = True
        await until(lambda: all(number == but for number, _ in self._busy))
        self._is_stopping = False

    async def claims(self):
        """Return how many claims have ever been made, and how many exist."""
        await self.cell.sync()
        stat = await self.cell.exists(f"/state/{NAME}/turns")
        return (stat.cversion + stat.children_count) // 2, stat.children_count

    def runs(self, label):
        """Return the mean number of attempts, if all calls have succeeded."""
        calls = self.calls[label]
        assert [call.error for call in calls if call.error] == []
        return sum(call.runs for call in calls) / len(calls)

    def slowest(self, label):
        return max(call.seconds for call in self.calls[label])


def simulate(script, *, seed=0, replicas=1, delay_us=2_000):
    """Run `script(bank)` without faults, and return the bank. A packet takes up to `delay_us`."""
    banks = []
    with repeatable_writes(seed, banks) as patch:
        _use_one_bucket_per_shard(patch)
        patch.setattr(_feed_marks, "BUCKETS", STATE_BUCKETS[:SHARDS])
        plan = replace(Plan.calm(replicas=replicas), delay=delay_us)
        outcome = run(lambda world: banks.append(Bank(world, script)), seed=seed, plan=plan, seconds=0.1, patience=120)
    assert outcome.violation is None, outcome.violation
    return banks[0]
