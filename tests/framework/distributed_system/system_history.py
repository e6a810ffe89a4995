"""Callers that use every method of a system at random, and the checks of what they have seen.

`synod.sim.linearizable` needs the version of each write, which a system does not return. So this has its own search.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections import Counter, defaultdict
from typing import NamedTuple

import synod
from synod import Request

KEYS = ("a", "b")
GUARDED = "c"
"""This key is written only under the lock of another key."""
ANYTHING, SOME_VALUE, NOTHING = "<anything>", "<some value>", "<nothing>"


class Step(NamedTuple):
    """An operation on one key. If it never `returned`, it may take effect at any later time, or never."""

    called: float
    returned: float
    sees: str | None = ANYTHING
    writes: str | None = NOTHING

    def fits(self, value):
        return self.sees in (ANYTHING, value) or (self.sees == SOME_VALUE and value is not None)


def is_linearizable(steps):
    """Search for an order that agrees with real time, and in which each step sees the last written value."""
    steps = sorted(steps, key=lambda step: step.called)
    stack, visited = [(tuple(range(len(steps))), None)], set()
    while stack:
        left, value = position = stack.pop()
        if position in visited:
            continue
        visited.add(position)
        horizon = min((steps[at].returned for at in left), default=math.inf)
        if horizon == math.inf:
            return True
        window = [at for at in left if steps[at].called <= horizon]
        fitting = [at for at in window if steps[at].fits(value)]
        blocked = [steps[at] for at in window if at not in fitting]
        reads = [at for at in fitting if steps[at].writes == NOTHING]
        for at in reads[:1] or sorted(fitting, key=lambda at: -steps[at].returned):  # a fitting read can go first
            step = steps[at]
            if step.returned < math.inf or any(other.fits(step.writes) for other in blocked):
                stack.append((tuple(other for other in left if other != at), value if reads else step.writes))
    return False


class RefusedError(Exception):
    """What a function of `update` raises."""


class History:
    """What all callers have seen. With `trusts_leases`, no session ends before its timeout."""

    def __init__(self, clock, *, trusts_leases):
        self._clock, self._trusts_leases = clock, trusts_leases
        self._values = map(str, itertools.count())
        self._steps, self._holds = defaultdict(list), defaultdict(list)
        self._operations = [self.read, self.write, self.delete, self.keys, self.watch, self.refuse]
        self._operations += [self.lock, self.get_lock, *[self.update] * 4]
        self._operations += [self.update_both, self.read_both, self.write_with_a_lifetime, self.write_guarded]
        self._snapshots, self._joint_updates = set(), {}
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

    def verify(self):
        assert self.is_varied, Counter(self.results)
        for new, (old_a, old_b) in self._joint_updates.items():  # a value occurs only once, but None may return
            halves = {half for half in ((new, old_b), (old_a, new)) if None not in half}
            assert self._snapshots.isdisjoint(halves), "a caller has seen half of an update"
        for key in (*KEYS, GUARDED):
            assert is_linearizable(self._steps[key]), self._steps[key]
            holds = sorted(self._holds[key], key=lambda hold: hold[:2])
            assert all(first[1] <= second[0] for first, second in itertools.pairwise(holds)), "two holders at once"
            tokens = [token for _, _, token in holds if token is not None]
            assert tokens == sorted(set(tokens))

    @contextlib.contextmanager
    def _writing(self, key, value, seen):
        """Record a write. `seen` is a list, which gets the value that it replaces before anything is sent."""
        called = self._clock()
        try:
            yield
        except (synod.NotApplied, synod.LockLost):
            raise
        except (synod.OutcomeUnknown, asyncio.CancelledError):
            self._steps[key].extend([Step(called, math.inf, old, value) for old in seen])
            raise
        [old] = seen
        self._steps[key].append(Step(called, self._clock(), old, value))

    def _saw(self, key, called, value):
        self._steps[key].append(Step(called, self._clock(), value))
        return value

    async def read(self, system, key, _=None):
        return self._saw(key, self._clock(), await system.read(key))

    async def keys(self, system, key, _):
        self._saw(key, self._clock(), SOME_VALUE if await system.keys(key) else None)

    async def watch(self, system, key, _):
        self._saw(key, self._clock(), await anext(system.watch(key)))

    async def write(self, system, key, _):
        with self._writing(key, value := next(self._values), [ANYTHING]):
            await system.write(key, value)

    async def delete(self, system, key, _):
        with self._writing(key, None, [ANYTHING]):
            await system.delete(key)

    async def update(self, system, key, rng, *, is_locked=False):
        value, seen, times = next(self._values), [], []

        async def change(old):
            seen.append(old)
            times.append(self._clock())
            await pause(system, rng.choice([*[0] * 10, 0.002, 0.15]))
            times.append(self._clock())
            return value

        with self._writing(key, value, seen):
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

        with self._writing("a", value, seen["a"]), self._writing("b", value, seen["b"]):
            assert await system.update(keys, change, ttl_s=rng.choice([None, 3600])) == [value, value]
        self._snapshots.add(self._joint_updates[value])

    async def read_both(self, system, *_):
        called, values = self._clock(), await system.read([*KEYS])
        self._snapshots.add(tuple(self._saw(key, called, value) for key, value in zip(KEYS, values, strict=True)))

    async def write_with_a_lifetime(self, system, key, _):
        with self._writing(key, value := next(self._values), [ANYTHING]):
            await system.write(key, value, ttl_s=3600)

    async def write_guarded(self, system, *_):
        """Then see it through a prefix, which would wait if the key had no value."""
        async with system.lock(KEYS[0]):
            old = await self.read(system, GUARDED)
            with self._writing(GUARDED, value := next(self._values), [old]):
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
        async with system.lock(key) as lock:
            began = self._clock()
            await self.update(system, key, rng, is_locked=True)
            old = await self.read(system, key)
            ended = self._clock()  # a saved write proves that the lock was held until now
            with self._writing(key, value := next(self._values), [old]):
                await system.write(key, value)
            if self._trusts_leases:
                await pause(system, 0.01)
                ended = self._clock()
        self._holds[key].append((began, ended, lock.fencing_token))

    async def get_lock(self, system, key, _):
        if not (lock := await system.get_lock(key)):
            raise synod.LockNotAcquired
        try:
            began, old, ended = self._clock(), await self.read(system, key), self._clock()
            with self._writing(key, value := next(self._values), [old]):
                if not await system.process_request(Request("write", key, value)):
                    raise synod.LockLost
            self._holds[key].append((began, ended, lock.fencing_token))
        finally:
            await system.release_lock(key)

    async def write_after_a_freeze(self, system, key, freeze):
        """Read under a lock, await `freeze()`, and write. Returns whether the write was refused for its lost lock."""
        is_refused = False
        with contextlib.suppress(synod.NotApplied, synod.OutcomeUnknown, synod.LockLost):
            async with system.lock(KEYS[0] if key == GUARDED else key):
                old = await self.read(system, key)
                await freeze()
                try:
                    with self._writing(key, value := next(self._values), [old]):
                        await system.write(key, value)
                except synod.LockLost:
                    is_refused = True
        return is_refused


async def pause(system, seconds):
    """Stand in for the work of a holder."""
    await getattr(system, "sleep", asyncio.sleep)(seconds)
