"""Simulated callers and workers under faults, and the audit of what they have seen. Start with `scenario`.

    cd tests; python -m framework.distributed_system.workers.worker_history 0 100

The handler of a write reads a list, works, and stores that list with its own number appended. It does that twice for its key, and
once for a second key that has no lock of its own. So only the key's lock and its fence keep the lists complete.

Random faults seldom hit a handler. The simulator's plan therefore hits only the replicas, and `Saboteur` aims at the processes.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from dataclasses import dataclass, field, replace

import synod
from _seeds import run_by_hand
from _waiting import wait_until
from synod import Request
from synod.balance import POLICY_NAMES
from synod.service import fencing_token
from synod.sim import Plan
from synod.sim import run as run_scenario

NODES = ["a", "b", "c"]
CONCURRENCY = (1, 2, 3)
"""Of each worker."""
CALLERS, TASKS = 2, 3
HOT, COLD, INNER = ["hot"], ["cold1", "cold2", "cold3"], ["inner1", "inner2"]
"""Only nested requests write the inner keys, and their handlers send no requests. So no writes wait for each other."""
KEYS = [*HOT, *COLD, *INNER]
SESSION_S = 2
DELAY_S = 8
"""How late delayed packets arrive: after their sender has given up."""

NOTHING_RAN = ("false", "NotApplied")
EXPECTED = {
    *("true", "false", "NotApplied", "canceled", "OperationTimeout", "NodeLost", "HandlerFailed"),
    *("repeated write", "refused commit", "nested write"),
}
"""The faults continue until all of this has happened."""
ROUNDS_MAX = 12

PLAN = replace(
    Plan.calm(), crashes=True, pauses=True, partitions=True, resets=True, blackouts=True, fault_every=3_000_000
)
PLAN_S = 25


def copy_of(key):
    return f"copy of {key}"


@dataclass
class Call:
    """One `process_request`. It has no `result` if its caller was killed."""

    type: str
    key: str
    idempotent: bool | None = None
    parent: Run | None = None
    result: str | None = None
    returned: int | None = None
    """The number of the run whose result the caller got."""

    @property
    def runs_max(self):
        may_repeat = self.type == "read" if self.idempotent is None else self.idempotent
        return 2 if may_repeat else 1


@dataclass(eq=False)
class Run:
    """One call of the handler. `worker` differs in each start of a worker."""

    call: int
    worker: tuple[int, int]
    token: int | None
    has_returned: bool = False
    was_refused: bool = False
    saved: Counter = field(default_factory=Counter)
    """The acknowledged commits, by key."""
    in_doubt: Counter = field(default_factory=Counter)


@dataclass
class History:
    """Calls and runs are numbered by their positions. `stored` has the final list of each key."""

    calls: list[Call] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    stored: dict[str, list[int]] = field(default_factory=dict)

    def audit(self):
        self._audit_repetitions()
        self._audit_results()
        for key, numbers in self.stored.items():
            self._audit_commits(key, numbers)

    def _audit_repetitions(self):
        for number, count in Counter(run.call for run in self.runs).items():
            call = self.calls[number]
            assert call.result not in NOTHING_RAN, f"a handler ran, although its caller was told otherwise: {call}"
            assert count <= call.runs_max, f"a request ran {count} times: {call}"

    def _audit_results(self):
        for number, call in enumerate(self.calls):
            if call.result == "true":
                run = self.runs[call.returned]
                assert (run.call, run.has_returned) == (number, True), f"a caller got another result: {call}, {run}"

    def _audit_commits(self, key, numbers):
        turns = [self.runs[number].token for number, _ in itertools.groupby(numbers)]
        assert turns == sorted(set(turns)), f"the handlers of {key!r} committed out of turn: {turns}"
        for number, run in enumerate(self.runs):
            count = numbers.count(number)
            assert count >= run.saved[key], f"an acknowledged commit to {key!r} was lost: {run}"
            assert count <= run.saved[key] + run.in_doubt[key], f"a refused commit to {key!r} was stored: {run}"


class Application:
    """The code of the workers and callers. Its fields survive their crashes."""

    def __init__(self, world):
        self.world, self.history = world, History()
        self.seen = Counter()
        self.running = {}
        """The runs that have not ended, by the start of a worker."""
        self.stopping = set()
        self.busy_callers = set(range(CALLERS))
        self.faults_are_over = False
        self._starts = itertools.count()
        self._current = {}

    @property
    def missing(self):
        return EXPECTED - set(+self.seen)

    def system(self, handler, **options):
        return synod.AsyncDistributedSystem(
            NODES,
            self.world.hosts,
            namespace="shop",
            handler=handler,
            policy=POLICY_NAMES[self.world.seed % len(POLICY_NAMES)],
            seed=self.world.seed,
            session_timeout_ms=SESSION_S * 1000,
            lock_timeout=4,
            **options,
        )

    # -- workers ----------------------------------------------------------------------------------------------

    def writes_at(self, number):
        """Return the calls of the writes that a worker runs now."""
        calls = [self.history.calls[run.call] for run in self.running.get(self._current.get(number), [])]
        return [call for call in calls if call.type == "write"]

    async def worker(self, number):
        while True:
            self._current[number] = start = (number, next(self._starts))
            self.running[start] = []
            self.stopping.discard(number)
            async with self.system(self._handler_of(start), concurrency=CONCURRENCY[number]):
                await wait_until(lambda: number in self.stopping, patience_s=float("inf"), every_s=0.1)
            if self.running[start]:
                self.world.violated(f"a system has closed before its handlers: {self.running[start]}")

    def _handler_of(self, start):
        async def handler(request, system):
            number, run = len(self.history.runs), Run(request.value["call"], start, fencing_token())
            self.history.runs.append(run)
            self.running[start].append(run)
            self._check_concurrency(start)
            try:
                await self._handle(request, system, number, run)
            finally:
                self.running[start].remove(run)
            run.has_returned = True
            return number

        return handler

    def _check_concurrency(self, start):
        """A nested request beside its running parent may share the parent's slot."""
        parents = [self.history.calls[run.call].parent for run in self.running[start]]
        if sum(parent not in self.running[start] for parent in parents) > CONCURRENCY[start[0]]:
            self.world.violated(f"a worker has exceeded its concurrency: {self.running[start]}")

    async def _handle(self, request, system, number, run):
        call, seconds, rng = self.history.calls[run.call], request.value["seconds"], self.world.rng
        if call.type == "read":
            await asyncio.sleep(seconds)
        else:
            self.seen["repeated write"] += sum(other.call == run.call for other in self.history.runs) > 1
            self.seen["nested write"] += call.parent is not None
            for key in (call.key, copy_of(call.key), call.key):
                await self._append(system, key, number, run, seconds / 3)
        if self.faults_are_over:
            return
        if call.parent is None and rng.random() < 0.2:
            await self._call_at_random(system, rng, INNER, parent=run)
        if rng.random() < 0.05:
            raise ValueError("out of stock")

    async def _append(self, system, key, number, run, seconds):
        """Continue after a refusal, as a careless handler would. Its further commits must be refused too."""
        try:
            numbers = await system.read(key, default=[])
        except synod.LockLost:
            numbers = []
        await asyncio.sleep(seconds)
        run.in_doubt[key] += 1
        try:
            await system.write(key, [*numbers, number])
        except synod.LockLost:
            self.seen["refused commit"] += 1
            run.was_refused = True
        else:
            if run.was_refused:
                self.world.violated(f"a handler has committed to {key!r} after it had lost its lock: {run}")
            run.saved[key] += 1
        run.in_doubt[key] -= 1

    # -- callers ----------------------------------------------------------------------------------------------

    async def caller(self, number):
        async def task(system, rng):
            while not self.faults_are_over:
                await self._call_at_random(system, rng, rng.choice([HOT, COLD]))
                await asyncio.sleep(rng.uniform(0, 0.5))

        async with self.system("remote") as system:
            await asyncio.gather(*(task(system, random.Random(self.world.rng.random())) for _ in range(TASKS)))
            self.busy_callers.discard(number)
            await wait_until(lambda: not self.busy_callers, "the other callers", 600, every_s=0.5)
            if number == 0:
                await self._check_progress(system)

    async def _call_at_random(self, system, rng, keys, parent=None):
        kind = rng.choice(["read", "write", "write"])
        call = Call(kind, rng.choice(keys), rng.choice([None, None, True, False]), parent)
        timeout, cancel_s = rng.choice(
            [(None, None)] * 4 + [(2 * rng.random(), None), (None, rng.random() ** 3), (0, None)]
        )
        try:
            async with asyncio.timeout(cancel_s):
                await self._call(system, call, rng.choice([0, 0.3, 0.9, 1.5]), timeout)
        except TimeoutError:
            call.result = "canceled"
        self.seen[call.result] += 1

    async def _call(self, system, call, seconds, timeout_s=None):
        request = Request(call.type, call.key, {"call": len(self.history.calls), "seconds": seconds})
        self.history.calls.append(call)
        try:
            outcome = await system.process_request(request, timeout_s, idempotent=call.idempotent)
        except synod.UserError as error:
            self.world.violated(f"a valid request was refused: {error}")
        except synod.HandlerFailed as error:
            if not {"ValueError", "SynodError"} & set(error.type_names):
                self.world.violated(error.traceback)
            call.result = "HandlerFailed"
        except synod.NotApplied:
            call.result = "NotApplied"
        except synod.OutcomeUnknown as error:
            call.result = type(error).__name__
        else:
            call.result, call.returned = ("true", outcome.value) if outcome else ("false", None)
        return call.result

    async def _check_progress(self, system):
        """No slot and no lock has leaked: all slots fill at once, and every key takes a write at the first attempt."""
        await asyncio.sleep(DELAY_S + 2 * SESSION_S)
        reads = asyncio.gather(*(self._call(system, Call("read", "any"), 3) for _ in range(sum(CONCURRENCY))))
        await asyncio.sleep(2)
        running = tuple(len(self.running[self._current[number]]) for number in range(len(CONCURRENCY)))
        assert running == CONCURRENCY, f"after the faults, the workers run only {running} handlers at once"
        results = [*await reads, *[await self._call(system, Call("write", key), 0) for key in KEYS]]
        assert set(results) == {"true"}, f"requests fail after the faults: {results}"
        for key in (*KEYS, *map(copy_of, KEYS)):
            self.history.stored[key] = await system.read(key)


class Saboteur:
    """Injects each kind of fault while a worker runs a write. Some faults overlap."""

    def __init__(self, app, workers, callers):
        self._app, self._workers, self._callers, self._rng = app, workers, callers, app.world.rng

    async def run(self):
        faults = [self._kill, self._pause, self._cut, self._isolate, self._delay, self._restart, self._cut_all]
        faults += [self._kill_caller, self._pause_caller]
        for done, fault in enumerate(self._rng.sample(faults, len(faults)) * ROUNDS_MAX):
            if done >= len(faults) and not self._app.missing and self._app.world.now > PLAN_S + 1:
                break
            fault(self._rng.choice(await wait_until(self._writing_workers, "a running write", every_s=0.05)))
            await asyncio.sleep(self._rng.uniform(0.5, 5))
        self._app.faults_are_over = True

    def _writing_workers(self):
        return [number for number, worker in enumerate(self._workers) if worker.alive and self._app.writes_at(number)]

    def _length_s(self):
        """Shorter or longer than a session."""
        return SESSION_S * self._rng.choice([0.4, 1.2, 2.5])

    def _kill(self, number):
        self._workers[number].kill()

    def _pause(self, number):
        self._workers[number].pause(self._length_s())

    def _cut(self, number):
        self._workers[number].cut(self._length_s())

    def _isolate(self, number):
        self._workers[number].isolate(self._length_s())

    def _delay(self, number):
        self._workers[number].delay_packets(2, by_s=DELAY_S)

    def _restart(self, number):
        self._app.stopping.add(number)

    def _cut_all(self, _number):
        seconds = self._length_s()
        for process in (*self._workers, *self._callers):
            process.cut(seconds)

    def _kill_caller(self, _number):
        self._rng.choice(self._callers).kill()

    def _pause_caller(self, _number):
        self._rng.choice(self._callers).pause(self._length_s())


def scenario(world):
    app = Application(world)
    workers = [world.process(app.worker, number, forever=True) for number in range(len(CONCURRENCY))]
    callers = [world.process(app.caller, number) for number in range(CALLERS)]
    world.process(Saboteur(app, workers, callers).run)

    def audit():
        assert len(app.history.stored) == 2 * len(KEYS)
        app.history.audit()
        assert not app.missing, f"the faults never caused {app.missing}"

    world.at_end(audit)


def run_seed(seed):
    return run_scenario(scenario, seed=seed, plan=PLAN, seconds=PLAN_S, patience=900)


if __name__ == "__main__":
    raise SystemExit(run_by_hand(run_seed))
