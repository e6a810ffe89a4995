"""Simulated callers and workers under faults, and the audit of what they have seen. Start with `scenario`.

    cd tests; python -m framework.distributed_system.workers.worker_history 0 100

The handler of a write reads a list, works, and stores that list with its own number appended. It does that twice for its key, and
once for a second key that has no lock of its own. So only the key's lock and its fence keep the lists complete.

Some reads save too, in a key of their own run. Handlers send nested requests, also to other operations. Each seed has one of the
`FLEETS` of workers.

Random faults seldom hit a handler. The simulator's plan therefore hits only the replicas, and `Saboteur` aims at the processes.
"""

import asyncio
import functools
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
OPERATIONS = ("order", "reserve", "mail")
"""A handler calls only its own operation or a later one, because calls in opposite orders may wait for each other."""
DEPTH_MAX = 2
CALLERS, TASKS = 2, 3
HOT, COLD, INNER = ["hot"], ["cold1", "cold2", "cold3"], ["inner1", "inner2"]
"""Only nested requests write the inner keys, and those writes send no requests. So no writes wait for each other."""
KEYS = [*HOT, *COLD, *INNER]
SESSION_S = 2
DELAY_S = 8
"""How late delayed packets arrive: after their sender has given up."""

NOTHING_RAN = ("false", "NotApplied")
EXPECTED = {
    *("true", "false", "NotApplied", "canceled", "OperationTimeout", "NodeLost", "HandlerFailed"),
    *("repeated write", "refused commit", "nested write"),
    *("repeated read", "refused save", "lost read that has saved", "abandoned handler"),
}
"""The faults continue until all of this has happened."""
ROUNDS_MAX = 12

PLAN = replace(
    Plan.calm(), crashes=True, pauses=True, partitions=True, resets=True, blackouts=True, fault_every=3_000_000
)
PLAN_S = 25


@dataclass(frozen=True)
class Setup:
    """The arguments of one worker. Without `operations`, it has a single function."""

    concurrency: int | dict[str, int]
    operations: tuple[str, ...] = ()

    def slots_for(self, operation):
        if self.operations and operation not in self.operations:
            return 0
        return self.concurrency if isinstance(self.concurrency, int) else self.concurrency[operation]

    def has_same_slots(self, operation, other):
        return isinstance(self.concurrency, int) or operation == other


def own_slots(**concurrency):
    return Setup(concurrency, tuple(concurrency))


FLEETS = (
    (Setup(2, ("order", "mail")), own_slots(order=1, reserve=2), own_slots(reserve=1, mail=1)),
    (Setup(1), Setup(2), Setup(3)),
    (Setup(1), Setup(2, OPERATIONS), own_slots(order=2, reserve=1, mail=1)),  # halfway from a function to a dict
)


def note_of(number):
    """Return the key in which the run of a read saves."""
    return f"note of {number}"


def copy_of(key):
    return f"copy of {key}"


@dataclass
class Call:
    """One `process_request`. It has no `result` if its caller was killed."""

    type: str
    key: str
    idempotent: bool | None = None
    parent: Run | None = None
    operation: str = OPERATIONS[0]
    result: str | None = None
    returned: int | None = None
    """The number of the run whose result the caller got."""

    @property
    def runs_max(self):
        may_repeat = self.type == "read" if self.idempotent is None else self.idempotent
        return 2 if may_repeat else 1


@dataclass(eq=False)
class Run:
    """One call of the handler. `worker` differs in each start of a worker. A single function has no `operation`."""

    call: int
    worker: tuple[int, int]
    token: int | None
    operation: str | None = None
    has_returned: bool = False
    was_abandoned: bool = False
    was_refused: bool = False
    saved: Counter = field(default_factory=Counter)
    """The acknowledged commits, by key."""
    in_doubt: Counter = field(default_factory=Counter)


@dataclass
class History:
    """Calls and runs are numbered by their positions.

    Attributes:
        stored: the final list of each key.
        notes: the numbers of the runs whose note is stored.
    """

    calls: list[Call] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    stored: dict[str, list[int]] = field(default_factory=dict)
    notes: set[int] = field(default_factory=set)

    def ancestors(self, run):
        """Return the runs that have led to a nested run, the innermost first."""
        parent = self.calls[run.call].parent
        return [] if parent is None else [parent, *self.ancestors(parent)]

    def audit(self):
        self._audit_operations()
        self._audit_repetitions()
        self._audit_results()
        for key, numbers in self.stored.items():
            self._audit_commits(key, numbers)
        self._audit_notes()
        self._audit_effects()

    def audit_limit(self, setup, running, operation):
        """Check the slots of one operation of a worker. A run that has a nested run beside it may have lent its slot."""
        rivals = [run for run in running if setup.has_same_slots(run.operation, operation)]
        lenders = {ancestor for run in rivals for ancestor in self.ancestors(run)}
        assert len(set(rivals) - lenders) <= setup.slots_for(operation), f"{setup} has exceeded its limit: {rivals}"

    def _audit_operations(self):
        for run in self.runs:
            call = self.calls[run.call]
            assert run.operation in (None, call.operation), f"a request ran as another operation: {call}, {run}"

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
                assert not run.was_abandoned, f"the result of an abandoned handler has arrived: {call}, {run}"

    def _audit_notes(self):
        for number, run in enumerate(self.runs):
            key, count = note_of(number), int(number in self.notes)
            assert count >= run.saved[key], f"an acknowledged note was lost: {run}"
            assert count <= run.saved[key] + run.in_doubt[key], f"a refused note was stored: {run}"

    def _audit_effects(self):
        """What a nested handler has saved also counts for each handler that has led to it."""
        saving = [self.runs[number] for number in self.notes.union(*self.stored.values())]
        effective = {cause for run in saving for cause in (run, *self.ancestors(run))}
        for number, count in Counter(run.call for run in effective).items():
            assert count == 1 or self.calls[number].idempotent, f"a request has saved twice: {self.calls[number]}"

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
        self.fleet = FLEETS[world.seed % len(FLEETS)]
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

    def running_at(self, number):
        return self.running.get(self._current.get(number), [])

    def types_at(self, number):
        """Return the types of the requests that a worker runs now."""
        return {self.history.calls[run.call].type for run in self.running_at(number)}

    async def worker(self, number):
        setup = self.fleet[number]
        while True:
            self._current[number] = start = (number, next(self._starts))
            self.running[start] = []
            self.stopping.discard(number)
            operations = {operation: self._handler_of(start, operation) for operation in setup.operations}
            async with self.system(operations or self._handler_of(start, None), concurrency=setup.concurrency):
                await wait_until(lambda: number in self.stopping, patience_s=float("inf"), every_s=0.1)
            if self.running[start]:
                self.world.violated(f"a system has closed before its handlers: {self.running[start]}")

    def _handler_of(self, start, operation):
        async def handler(request, system):
            number, run = len(self.history.runs), Run(request.value["call"], start, fencing_token(), operation)
            self.history.runs.append(run)
            self.running[start].append(run)
            try:
                self.history.audit_limit(self.fleet[start[0]], self.running[start], operation)
            except AssertionError as error:
                self.world.violated(str(error))
            try:
                await self._handle(request, system, number, run)
            finally:
                self.running[start].remove(run)
            run.has_returned, run.was_abandoned = True, request.is_abandoned
            self.seen["abandoned handler"] += run.was_abandoned
            return number

        return handler

    async def _handle(self, request, system, number, run):
        """The request says whether it saves and nests, so that a repetition tries the same again."""
        call, seconds, rng = self.history.calls[run.call], request.value["seconds"], self.world.rng
        self.seen[f"repeated {call.type}"] += sum(other.call == run.call for other in self.history.runs) > 1
        if call.type == "read":
            await asyncio.sleep(seconds / 3)
            if request.value["saves"]:
                await self._save_note(system, number, run)
        else:
            self.seen["nested write"] += call.parent is not None
            for key in (call.key, copy_of(call.key), call.key):
                await self._append(system, key, number, run, seconds / 3)
        if request.value["nests"] and not self.faults_are_over:
            await self._call_at_random(system, rng, INNER, parent=run)
        if call.type == "read":
            await asyncio.sleep(2 * seconds / 3)
        if not self.faults_are_over and rng.random() < 0.05:
            raise ValueError("out of stock")

    async def _save_note(self, system, number, run):
        key = note_of(number)
        run.in_doubt[key] += 1
        try:
            await system.write(key, number)
        except synod.NotApplied, synod.LockLost:
            self.seen["refused save"] += 1
        else:
            run.saved[key] += 1
        run.in_doubt[key] -= 1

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
        kind = rng.choice(["read", "write"])
        first = 0 if parent is None else OPERATIONS.index(self.history.calls[parent.call].operation)
        idempotent = rng.choice([None, None, None, True, False])
        call = Call(kind, rng.choice(keys), idempotent, parent, rng.choice(OPERATIONS[first:]))
        may_nest = parent is None or (kind == "read" and len(self.history.ancestors(parent)) + 1 < DEPTH_MAX)
        steps = {"saves": rng.random() < 0.6, "nests": may_nest and rng.random() < (0.5 if kind == "read" else 0.2)}
        timeout, cancel_s = rng.choice(
            [(None, None)] * 4 + [(2 * rng.random(), None), (None, rng.random() ** 3), (0, None)]
        )
        try:
            async with asyncio.timeout(cancel_s):
                await self._call(system, call, rng.choice([0, 0.3, 0.9, 1.5]), timeout, **steps)
        except TimeoutError:
            call.result = "canceled"
        self.seen[call.result] += 1

    async def _call(self, system, call, seconds, timeout_s=None, *, saves=False, nests=False):
        number = len(self.history.calls)
        value = {"call": number, "seconds": seconds, "saves": saves, "nests": nests}
        request = Request(call.type, call.key, value, path=call.operation)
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
            if call.result == "NodeLost" and call.type == "read" and call.idempotent is None:
                self.seen["lost read that has saved"] += any(
                    run.saved for run in self.history.runs if run.call == number
                )
        else:
            call.result, call.returned = ("true", outcome.value) if outcome else ("false", None)
        return call.result

    async def _check_progress(self, system):
        """No slot and no lock has leaked: all slots fill at once, and every key takes a write at the first attempt."""
        await asyncio.sleep(DELAY_S + 2 * SESSION_S)
        results = [result for operation in OPERATIONS for result in await self._fill_slots(system, operation)]
        results += [await self._call(system, Call("write", key), 0) for key in KEYS]
        assert set(results) == {"true"}, f"requests fail after the faults: {results}"
        for key in (*KEYS, *map(copy_of, KEYS)):
            self.history.stored[key] = await system.read(key)
        for number, run in enumerate(self.history.runs):
            if note_of(number) in run.in_doubt and await system.read(note_of(number)) is not None:
                self.history.notes.add(number)

    async def _fill_slots(self, system, operation):
        slots = [setup.slots_for(operation) for setup in self.fleet]
        calls = [Call("read", "any", operation=operation) for _ in range(sum(slots))]
        reads = asyncio.gather(*(self._call(system, call, 3) for call in calls))
        await asyncio.sleep(2)
        running = [len(self.running_at(number)) for number in range(len(self.fleet))]
        assert running == slots, f"after the faults, the workers run {running} handlers of {operation!r} at once"
        return await reads


class Saboteur:
    """Injects each kind of fault while a worker runs a read or a write. Some faults overlap."""

    def __init__(self, app, workers, callers):
        self._app, self._workers, self._callers, self._rng = app, workers, callers, app.world.rng

    async def run(self):
        faults = [self._kill, self._pause, self._cut, self._isolate, self._delay, self._restart, self._cut_all]
        faults += [self._kill_caller, self._pause_caller]
        for done, fault in enumerate(self._rng.sample(faults, len(faults)) * ROUNDS_MAX):
            if done >= len(faults) and not self._app.missing and self._app.world.now > PLAN_S + 1:
                break
            targets = functools.partial(self._workers_that_run, self._rng.choice(["read", "write"]))
            fault(self._rng.choice(await wait_until(targets, "a running handler", every_s=0.05)))
            await asyncio.sleep(self._rng.uniform(0.5, 5))
        self._app.faults_are_over = True

    def _workers_that_run(self, kind):
        return [n for n, worker in enumerate(self._workers) if worker.alive and kind in self._app.types_at(n)]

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
    workers = [world.process(app.worker, number, forever=True) for number in range(len(app.fleet))]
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
