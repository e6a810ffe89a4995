"""Callers that use every method of a system at random, and the checks of what they have seen.

`synod.sim.linearizable` needs the version of each write, which a system does not return. So this has its own search.

A read with `max_age` takes part in the same search, with an earlier beginning:

    promise                                     how the search gets it
    ------------------------------------------  ------------------------------------------------------------------
    no value is older than `max_age`            the read may take effect that long before it was called
    all writes before the latest lock are seen  but not before a time at which its system still lacked that lock
    a system sees its own writes                and it follows the writes that its system has seen acknowledged
"""

import asyncio
import contextlib
import itertools
import math
from collections import Counter, defaultdict
from typing import NamedTuple

import synod
from framework.distributed_system.system_twins import Blocking
from synod import Request

KEYS = ("a", "b")
GUARDED = "c"
"""This key is written only under the lock of another key."""
AGES_S = (0.01, 0.3, 60)
"""About a round trip, less than most faults, and more than all of them."""
ANYTHING, SOME_VALUE, NOTHING = "<anything>", "<some value>", "<nothing>"


class Step(NamedTuple):
    """An operation on one key. If it never `returned`, it may take effect at any later time, or never."""

    called: float
    returned: float
    sees: str | None = ANYTHING
    writes: str | None = NOTHING
    follows: tuple[Step, ...] = ()

    def fits(self, value):
        return self.sees in (ANYTHING, value) or (self.sees == SOME_VALUE and value is not None)


def is_linearizable(steps):
    """Search for an order that agrees with real time, and in which each step sees the last written value."""
    steps = sorted(steps, key=lambda step: step.called)
    places = {id(step): at for at, step in enumerate(steps)}
    earlier = [{places[id(other)] for other in step.follows} for step in steps]
    stack, visited = [(tuple(range(len(steps))), None)], set()
    while stack:
        left, value = position = stack.pop()
        if position in visited:
            continue
        visited.add(position)
        horizon = min((steps[at].returned for at in left), default=math.inf)
        if horizon == math.inf:
            return True
        window = [
            at for at in left if steps[at].called <= horizon and (not earlier[at] or earlier[at].isdisjoint(left))
        ]
        fitting = [at for at in window if steps[at].fits(value)]
        blocked = [steps[at] for at in window if at not in fitting]
        reads = [at for at in fitting if steps[at].writes == NOTHING]
        for at in reads[:1] or sorted(fitting, key=lambda at: -steps[at].returned):  # a fitting read can go first
            step = steps[at]
            if step.returned < math.inf or any(other.fits(step.writes) for other in blocked):
                stack.append((tuple(other for other in left if other != at), value if reads else step.writes))
    return False


class Knowledge:
    """What one system must see, whatever age it accepts."""

    def __init__(self):
        self.writes = defaultdict(list)
        self.lock_awaited_at = -math.inf


class RefusedError(Exception):
    """What a function of `update` raises."""


class History:
    """What all callers have seen.

    With `trusts_leases`, no session ends before its timeout. With `has_batches`, most calls are `write_many` with further keys, or
    the calls that conflict with it.
    """

    def __init__(self, clock, *, trusts_leases, has_batches=False):
        self._has_batches = has_batches
        self._clock, self._trusts_leases = clock, trusts_leases
        self._values = map(str, itertools.count())
        self._steps, self._holds = defaultdict(list), defaultdict(list)
        self._operations = [self.read, self.write, self.delete, self.keys, self.watch, self.refuse]
        self._operations += [self.lock, self.get_lock, *[self.update] * 4]
        self._operations += [self.update_both, self.read_both, self.write_with_a_lifetime, self.write_guarded]
        self._operations += [self.write_many, self.items, *[self.read_with_an_age] * 3]
        if has_batches:
            self._operations = [*[self.write_many] * 4, self.lock, self.lock, self.update, self.write, self.read]
            self._operations += [self.items, self.write_with_a_lifetime, self.read_with_an_age]
        self._snapshots, self._joint_updates = set(), {}
        self._knowledge, self._aged_reads = {}, defaultdict(list)
        self.results = []

    async def call(self, system, rng):
        operation = rng.choice(self._operations)
        try:
            await operation(system, rng.choice(KEYS), rng)
        except synod.UserError:
            raise
        except synod.SynodError as error:
            self.results.append(type(error).__name__)
        else:
            self.results.append(operation.__name__)

    async def call_or_cancel(self, system, rng):
        try:
            async with asyncio.timeout(rng.choice([None, None, None, rng.random() ** 2 / 20])):
                await self.call(system, rng)
        except TimeoutError:
            self.results.append("canceled")

    @property
    def is_varied(self):
        return {"canceled", *(operation.__name__ for operation in self._operations)} <= set(self.results)

    @property
    def instant_reads(self):
        """The number of reads that a cache has served. In virtual time, they take one turn of the loop: at most 30 µs."""
        return sum(step.returned - called < 50e-6 for reads in self._aged_reads.values() for called, step in reads)

    @property
    def stale_reads(self):
        """The number of reads with `max_age` whose value was certainly replaced before they were called."""

        def is_stale(steps, called, value):
            writes = [step for step in steps if step.writes != NOTHING]
            written = max((step.returned for step in writes if step.writes == value), default=-math.inf)
            return any(written < step.called and step.returned < called for step in writes)

        return sum(
            is_stale(self._steps[key], called, step.sees)
            for key, reads in self._aged_reads.items()
            for called, step in reads
        )

    def is_legal(self, key):
        return is_linearizable([*self._steps[key], *(step for _, step in self._aged_reads[key])])

    def verify(self):
        assert self.is_varied, Counter(self.results)
        for new, (old_a, old_b) in self._joint_updates.items():  # a value occurs only once, but None may return
            halves = {half for half in ((new, old_b), (old_a, new)) if None not in half}
            assert self._snapshots.isdisjoint(halves), "a caller has seen half of an update"
        for key in (*KEYS, GUARDED):
            assert is_linearizable(self._steps[key]), self._steps[key]
            assert self.is_legal(key), f"a read of {key!r} with max_age has returned a wrong value"
            holds = sorted(self._holds[key], key=lambda hold: hold[:2])
            assert all(first[1] <= second[0] for first, second in itertools.pairwise(holds)), "two holders at once"
            tokens = [token for _, _, token in holds if token is not None]
            assert tokens == sorted(set(tokens))

    def _knowledge_of(self, system):
        return self._knowledge.setdefault(system.system if isinstance(system, Blocking) else system, Knowledge())

    def _got_lock(self, system, key, called):
        """The lock was granted after the call, and after every hold that is over."""
        known, now = self._knowledge_of(system), self._clock()
        ends = [ended for _, ended, _ in self._holds[key] if ended <= now]
        known.lock_awaited_at = max(known.lock_awaited_at, called, *ends)

    @contextlib.asynccontextmanager
    async def holding(self, system, key):
        called = self._clock()
        async with system.lock(key) as lock:
            self._got_lock(system, key, called)
            yield lock

    @contextlib.contextmanager
    def _writing(self, system, key, value, seen):
        """Record a write. `seen` is a list, which gets the value that it replaces before anything is sent."""
        called = self._clock()
        try:
            yield
        except synod.NotApplied, synod.LockLost:
            raise
        except synod.OutcomeUnknown, asyncio.CancelledError:
            self._steps[key].extend([Step(called, math.inf, old, value) for old in seen])
            raise
        [old] = seen
        self._steps[key].append(step := Step(called, self._clock(), old, value))
        self._knowledge_of(system).writes[key].append(step)

    def _saw(self, key, called, value):
        self._steps[key].append(Step(called, self._clock(), value))
        return value

    async def read(self, system, key, _=None):
        return self._saw(key, self._clock(), await system.read(key))

    async def read_with_an_age(self, system, key, rng):
        return await self.read_recent(system, key, rng.choice(AGES_S))

    async def read_recent(self, system, key, max_age):
        known, called = self._knowledge_of(system), self._clock()
        earliest = max(called - max_age, known.lock_awaited_at)
        own_writes = tuple(step for step in known.writes[key] if step.returned >= earliest)
        value = await system.read(key, max_age=max_age)
        self._aged_reads[key].append((called, Step(earliest, self._clock(), value, follows=own_writes)))
        return value

    async def _read_as_holder(self, system, key, rng):
        """Either way must return the latest value, which the holder's next write checks."""
        return await rng.choice([self.read, self.read_with_an_age])(system, key, rng)

    async def items(self, system, key, _):
        self._saw(key, self._clock(), dict(await system.items(key)).get(key))

    async def keys(self, system, key, _):
        self._saw(key, self._clock(), SOME_VALUE if await system.keys(key) else None)

    async def watch(self, system, key, _):
        self._saw(key, self._clock(), await anext(system.watch(key)))

    async def write(self, system, key, _):
        with self._writing(system, key, value := next(self._values), [ANYTHING]):
            await system.write(key, value)

    async def write_many(self, system, _key, rng):
        """The writes are independent, so each may have been saved if the call fails halfway."""
        values = {key: next(self._values) for key in KEYS}
        if self._has_batches:
            values |= dict.fromkeys(range(rng.choice([14, 64, 64])), values["a"])
        with self._writing(system, "a", values["a"], [ANYTHING]), self._writing(system, "b", values["b"], [ANYTHING]):
            try:
                await system.write_many(values, ttl_s=rng.choice([None, None, 3600]))
            except synod.LockLost as error:
                raise synod.OutcomeUnknown("some keys may have been saved") from error

    async def delete(self, system, key, _):
        with self._writing(system, key, None, [ANYTHING]):
            await system.delete(key)

    async def update(self, system, key, rng, *, is_locked=False):
        value, seen, times = next(self._values), [], []

        async def change(old):
            seen.append(old)
            times.append(self._clock())
            await pause(system, rng.choice([*[0] * 10, 0.002, 0.15]))
            times.append(self._clock())
            return value

        with self._writing(system, key, value, seen):
            assert await system.update(key, change) == value
        if not is_locked:
            self._holds[key].append((*times, None))

    async def update_both(self, system, _key, rng):
        value, keys, seen = next(self._values), rng.sample(KEYS, 2), {key: [] for key in KEYS}

        def change(*olds):
            for key, old in zip(keys, olds, strict=True):
                seen[key].append(old)
            self._joint_updates[value] = (*seen["a"], *seen["b"])
            return value, value

        with self._writing(system, "a", value, seen["a"]), self._writing(system, "b", value, seen["b"]):
            assert await system.update(keys, change, ttl_s=rng.choice([None, 3600])) == [value, value]
        self._snapshots.add(self._joint_updates[value])

    async def read_both(self, system, *_):
        called, values = self._clock(), await system.read([*KEYS])
        self._snapshots.add(tuple(self._saw(key, called, value) for key, value in zip(KEYS, values, strict=True)))

    async def write_with_a_lifetime(self, system, key, _):
        with self._writing(system, key, value := next(self._values), [ANYTHING]):
            await system.write(key, value, ttl_s=3600)

    async def write_guarded(self, system, _key, rng):
        """Then see it through a prefix, which would wait if the key had no value."""
        async with self.holding(system, KEYS[0]):
            old = await self._read_as_holder(system, GUARDED, rng)
            with self._writing(system, GUARDED, value := next(self._values), [old]):
                await system.write(GUARDED, value)
        called, (key, value) = self._clock(), await anext(system.watch(prefix=GUARDED))
        self._saw(key, called, value)

    async def refuse(self, system, key, _):
        async def change(old):
            raise RefusedError(old)

        called = self._clock()
        try:
            await system.update(key, change)
        except RefusedError as refused:
            if self._trusts_leases:
                self._saw(key, called, *refused.args)

    async def lock(self, system, key, rng):
        async with self.holding(system, key) as lock:
            began = self._clock()
            await self.update(system, key, rng, is_locked=True)
            old = await self._read_as_holder(system, key, rng)
            ended = self._clock()  # a saved write proves that the lock was held until now
            with self._writing(system, key, value := next(self._values), [old]):
                await system.write(key, value)
            if self._trusts_leases:
                await pause(system, 0.01)
                ended = self._clock()
        self._holds[key].append((began, ended, lock.fencing_token))

    async def get_lock(self, system, key, rng):
        called = self._clock()
        if not (lock := await system.get_lock(key)):
            raise synod.LockNotAcquired
        self._got_lock(system, key, called)
        try:
            began, old, ended = self._clock(), await self._read_as_holder(system, key, rng), self._clock()
            with self._writing(system, key, value := next(self._values), [old]):
                if not await system.process_request(Request("write", key, value)):
                    raise synod.LockLost
            self._holds[key].append((began, ended, lock.fencing_token))
        finally:
            await system.release_lock(key)

    async def write_after_a_freeze(self, system, key, freeze):
        """Read under a lock, await `freeze()`, and write. Returns whether the write was refused for its lost lock."""
        is_refused = False
        with contextlib.suppress(synod.NotApplied, synod.OutcomeUnknown, synod.LockLost):
            async with self.holding(system, KEYS[0] if key == GUARDED else key):
                old = await self.read(system, key)
                await freeze()
                try:
                    with self._writing(system, key, value := next(self._values), [old]):
                        await system.write(key, value)
                except synod.LockLost:
                    is_refused = True
        return is_refused


async def pause(system, seconds):
    """Stand in for the work of a holder."""
    await getattr(system, "sleep", asyncio.sleep)(seconds)
