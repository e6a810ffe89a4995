"""Each recipe in several simulated processes with all faults, and with checks of what the recipe promises.

A process is killed, paused and disconnected as the plan says. In addition, its calls are cancelled at any step, and its
sessions are ended without its knowledge. The limits of its client and of the replicas are random, and most of them
small.

`python tests/client/recipes/recipes_world.py 0 500 [NAME...]` runs seeds by hand and prints those that fail.
"""

import asyncio
import contextlib
import random
import sys
from collections import Counter as Count
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

import synod
from _waiting import wait_until
from synod.client import Cell
from synod.core.tree import _watches
from synod.recipes import Barrier, Cache, Counter, DoubleBarrier, Election, Lock, Queue, RWLock, Semaphore
from synod.sim import Outcome, Plan, Simulation, run
from synod.tools.sim import World

SESSION_MS = 2_000
PATIENCE_S = 150.0
"""Maximum simulated time in seconds after the last fault: enough for all sessions and all timeouts of clients to
end."""


@dataclass
class Limits:
    """Random limits of one world."""

    waiting: int
    in_flight: int
    watches: int

    @classmethod
    def draw(cls, rng: random.Random) -> Limits:
        return cls(rng.choice((4, 20, 100_000)), rng.choice((1, 2, 1_000)), rng.choice((16, 16, 1 << 16)))

    @contextlib.contextmanager
    def of_replicas(self) -> Iterator[None]:
        """Set the maximum number of watches that a replica accepts from one connection."""
        before = _watches.WATCHES_PER_CONNECTION_MAX
        _watches.WATCHES_PER_CONNECTION_MAX = self.watches
        try:
            yield
        finally:
            _watches.WATCHES_PER_CONNECTION_MAX = before


until = partial(wait_until, patience_s=3_600, every_s=0.3)
"""Waits through faults, on virtual time. The simulator's own deadline comes first."""


class Story:
    """Several processes that use one recipe; a subclass per recipe.

    Each does `rounds` steps, however often it is killed. Then it stays connected until the auditor has checked that no
    process has left a znode behind: the end of its session would delete it.
    """

    processes = 3
    rounds = 4
    directories: tuple[str, ...] = ()
    """Directories that must be empty at the end."""

    def __init__(self, world: Simulation, limits: Limits) -> None:
        self.world = world
        self.limits = limits
        self.done: Count[int] = Count()
        self.ended: set[int] = set()
        """Sessions that were ended by force: no lease protects their locks, and their clients notice the end late."""
        self.audited = False
        for number in range(self.processes):
            world.process(self._work, world.hosts, number, name=f"worker-{number}")
        world.process(self._audit, world.hosts, name="auditor")

    @contextlib.asynccontextmanager
    async def client(self, hosts: str) -> AsyncIterator[Cell]:
        async with synod.connect(hosts, session_timeout_ms=SESSION_MS, timeout=3.0) as cell:
            session = cell._session
            session.options = replace(
                session.options,
                waiting_requests_max=self.limits.waiting,
                in_flight_requests_max=self.limits.in_flight,
            )
            yield cell

    def is_done(self, number: int) -> bool:
        """Whether this process has done all its steps."""
        return self.done[number] >= self.rounds

    async def _work(self, hosts: str, number: int) -> None:
        rng = random.Random(f"{self.world.seed}/{number}/{self.world.now}")
        async with self.client(hosts) as cell:
            while not self.is_done(number):
                try:
                    if await self.step(cell, number, rng):
                        self.done[number] += 1
                except synod.SynodError:
                    await asyncio.sleep(rng.random() * 0.3)
            await until(lambda: self.audited)

    async def _audit(self, hosts: str) -> None:
        await until(lambda: all(map(self.is_done, range(self.processes))))
        async with synod.connect(hosts) as cell:
            for directory in self.directories:
                await until(lambda directory=directory: self.is_empty(cell, directory))
            await self.audit(cell)
        self.audited = True

    async def is_empty(self, cell: Cell, directory: str) -> bool:
        return not await self.left_in(cell, directory)

    async def left_in(self, cell: Cell, directory: str) -> list[str]:
        await cell.sync(directory)
        try:
            return await cell.children(directory)
        except synod.NoNode:
            return []

    async def step(self, cell: Cell, number: int, rng: random.Random) -> bool:
        """Use the recipe once; return whether that had an effect."""
        raise NotImplementedError

    async def audit(self, cell: Cell) -> None:
        """Check the final state."""

    def must(self, holds: object, sentence: str) -> None:
        if not holds:
            self.world.violated(sentence)

    async def disturbed[T](self, cell: Cell, rng: random.Random, work: Awaitable[T]) -> T | None:
        """Wait for a call that may be cancelled at any step, or lose its session at any step; None if cancelled."""
        task = asyncio.ensure_future(work)
        fate = rng.random()
        if fate < 0.35:
            for _ in range(rng.randrange(1, 25)):
                await asyncio.sleep(rng.choice((0, 0, 0.001, 0.01)))
            if fate < 0.25:
                task.cancel()
            else:
                await self.end_session(cell)
        try:
            return await task
        except asyncio.CancelledError:
            return None

    async def end_session(self, cell: Cell) -> None:
        """End the session, as the cell does after the session timeout."""
        with contextlib.suppress(synod.SynodError):
            session = cell.session
            if session.id:
                self.ended.add(session.id)
                async with synod.connect(self.world.hosts, session=session, timeout=1.0):
                    pass


class Locks(Story):
    """There are never two holders with a valid lease, tokens rise, and no contender is left behind."""

    directories = ("/locks/a",)

    def __init__(self, world: Simulation, limits: Limits) -> None:
        super().__init__(world, limits)
        self.held: dict[Lock, int] = {}
        self.token = 0

    def make(self, cell: Cell, rng: random.Random) -> Lock:
        kind = rng.choice((Lock, Election))
        return kind(cell, "/locks/a")

    async def step(self, cell: Cell, number: int, rng: random.Random) -> bool:
        lock = self.make(cell, rng)
        if rng.random() < 0.2:
            got = await self.disturbed(cell, rng, lock.acquire(blocking=False))
        else:
            got = await self.disturbed(cell, rng, lock.acquire(timeout=rng.choice((None, None, 0.05, 1.0))))
        if not got:
            self.must(not lock.is_valid, f"a {type(lock).__name__} that was not acquired is valid")
            return False
        self.held[lock] = cell.session_id
        try:
            if lock not in self.valid():
                return False
            self.judge(lock)
            await asyncio.sleep(rng.choice((0, 0.01, 0.3)))
            return lock.is_valid
        finally:
            await self.disturbed(cell, rng, lock.release())
            del self.held[lock]

    def valid(self) -> list[Lock]:
        """Return the locks whose holders rely on their lease, without sessions that were ended by force."""
        return [lock for lock, session in self.held.items() if lock.is_valid and session not in self.ended]

    def judge(self, lock: Lock) -> None:
        valid = self.valid()
        self.must(valid == [lock], f"{len(valid)} hold one lock")
        self.must(lock.fencing_token > self.token, f"token {lock.fencing_token} after {self.token}")
        self.token = lock.fencing_token


class SharedLocks(Locks):
    """Readers share the lock, and a writer holds it alone."""

    directories = ("/locks/rw",)

    def make(self, cell: Cell, rng: random.Random) -> Lock:
        lock = RWLock(cell, "/locks/rw")
        return lock.write() if rng.random() < 0.4 else lock.read()

    def judge(self, lock: Lock) -> None:
        valid = [type(other).__name__ for other in self.valid()]
        self.must("WriteLock" not in valid or len(valid) == 1, f"these hold a lock together: {valid}")


class Semaphores(Locks):
    """There are never more holders than the limit."""

    processes = 4
    directories = ("/locks/s",)

    def make(self, cell: Cell, rng: random.Random) -> Lock:
        return Semaphore(cell, "/locks/s", 2)

    def judge(self, lock: Lock) -> None:
        valid = self.valid()
        self.must(len(valid) <= 2, f"{len(valid)} hold a semaphore of two")


class Queues(Story):
    """Each item has one consumer at a time, and none after it was consumed; at the end all items are consumed."""

    directories = ("/jobs/entries", "/jobs/taken")

    def __init__(self, world: Simulation, limits: Limits) -> None:
        super().__init__(world, limits)
        self.put: set[str] = set()
        self.consumed: set[str] = set()
        self.claimed: list[tuple[str, Callable[[], bool]]] = []

    async def step(self, cell: Cell, number: int, rng: random.Random) -> bool:
        queue = Queue(cell, "/jobs")
        name = await self.disturbed(cell, rng, queue.put(b"work"))
        if name is not None:
            self.put.add(name)
        await self.work(cell, queue, rng, rng.choice((0.05, 1.0, 5.0)))
        return name is not None

    async def work(self, cell: Cell, queue: Queue, rng: random.Random, patience: float) -> bool:
        item = await self.disturbed(cell, rng, queue.take(timeout=patience))
        if item is None:
            return False
        session = cell.session_id
        if item.is_valid and session not in self.ended:
            self.must(item.name not in self.consumed, f"{item.name} is delivered after it was consumed")
            others = [name for name, is_valid in self.claimed if name == item.name and is_valid()]
            self.must(not others, f"{len(others) + 1} work on {item.name}")
        self.claimed.append((item.name, lambda: item.is_valid and session not in self.ended))
        await asyncio.sleep(rng.choice((0, 0.01, 0.3)))
        if rng.random() < 0.2:
            await self.disturbed(cell, rng, item.release())
            return True
        consuming = asyncio.ensure_future(item.consume())
        await self.disturbed(cell, rng, asyncio.shield(consuming))
        await consuming
        self.consumed.add(item.name)
        return True

    async def audit(self, cell: Cell) -> None:
        self.must(await Queue(cell, "/jobs").size() == 0, "items are left")

    async def left_in(self, cell: Cell, directory: str) -> list[str]:
        """Consume all remaining items; an item whose claim was left behind would stay."""
        with contextlib.suppress(synod.SynodError):
            while item := await Queue(cell, "/jobs").take(timeout=1.0):
                self.must(item.name not in self.consumed, f"{item.name} is delivered after it was consumed")
                await item.consume()
        return await super().left_in(cell, directory)


class Barriers(Story):
    """No process passes the barrier while it exists, and all do when it is removed."""

    def __init__(self, world: Simulation, limits: Limits) -> None:
        super().__init__(world, limits)
        self.up = 0
        """1 while the barrier certainly exists and is not being removed, else 0."""
        self.ups = 0

    async def step(self, cell: Cell, number: int, rng: random.Random) -> bool:
        barrier = Barrier(cell, "/barriers/a")
        if number == 0:
            if await barrier.create():
                self.up, self.ups = 1, self.ups + 1
            await asyncio.sleep(rng.random())
            self.up, self.ups = 0, self.ups + 1
            while True:
                with contextlib.suppress(synod.SynodError):
                    await barrier.remove()
                    return True
                await asyncio.sleep(0.1)
        before = (self.up, self.ups)
        await cell.sync("/")
        passed = await self.disturbed(cell, rng, barrier.wait(timeout=rng.choice((None, 0.0, 0.5))))
        if passed and self.up:
            self.must(before != (self.up, self.ups), "a process has passed a barrier that exists")
        return bool(passed)


class DoubleBarriers(Story):
    """A member that gets False is in no round; no member waits without end, and none is left behind."""

    rounds = 2
    directories = ("/double",)

    def __init__(self, world: Simulation, limits: Limits) -> None:
        super().__init__(world, limits)
        self.refused: set[str] = set()
        self.begun: set[str] = set()

    def is_done(self, number: int) -> bool:
        return all(self.done[member] >= self.rounds for member in range(self.processes))

    async def step(self, cell: Cell, number: int, rng: random.Random) -> bool:
        barrier = DoubleBarrier(cell, "/double", self.processes, identifier=rng.choice(("", f"member-{number}")))
        entering = asyncio.ensure_future(barrier.enter(timeout=rng.choice((0.05, 0.5, 2.0, 5.0, 5.0))))
        await asyncio.sleep(0)
        contender = barrier._contender
        entered = await self.disturbed(cell, rng, entering)
        assert contender is not None
        if entered is False:
            self.refused.add(contender.name)
        if not entered:
            return False
        self.begun |= barrier._round or set()
        self.must(len(barrier._round or ()) >= self.processes, "a round began too early")
        wrong = (self.refused & self.begun) - {""}
        self.must(not wrong, f"{wrong} got False, but the round has begun with it")
        await asyncio.sleep(rng.choice((0, 0.01, 0.3)))
        await self.disturbed(cell, rng, barrier.leave(timeout=rng.choice((0, 1.0, 20.0))))
        return True

    async def left_in(self, cell: Cell, directory: str) -> list[str]:
        return [name for name in await super().left_in(cell, directory) if name != "ready"]


class Counters(Story):
    """Every confirmed addition is counted once; those with an unknown outcome are counted at most once."""

    def __init__(self, world: Simulation, limits: Limits) -> None:
        super().__init__(world, limits)
        self.tried = 0
        self.added: list[int] = []

    async def step(self, cell: Cell, number: int, rng: random.Random) -> bool:
        adding = Counter(cell, "/counters/a").add()
        self.tried += 1
        try:
            value = await self.disturbed(cell, rng, adding)
        except synod.NotApplied:
            self.tried -= 1
            raise
        if value is not None:
            self.added.append(value)
        return value is not None

    async def audit(self, cell: Cell) -> None:
        await cell.sync("/")
        value = await Counter(cell, "/counters/a").value()
        self.must(len(set(self.added)) == len(self.added), "two additions returned the same number")
        self.must(len(self.added) <= value <= self.tried, f"{value} of {len(self.added)} to {self.tried}")


class Caches(Story):
    """A view of two levels that stays fresh for some time shows the present state."""

    rounds = 12

    def __init__(self, world: Simulation, limits: Limits) -> None:
        super().__init__(world, limits)
        self.right: set[int] = set()
        self.truth: dict[str, bytes] | None = None
        for number in range(2):
            world.process(self._follow, world.hosts, number, name=f"follower-{number}")

    async def step(self, cell: Cell, number: int, rng: random.Random) -> bool:
        directory = f"/tree/{rng.choice('ab')}"
        path = rng.choice((directory, f"{directory}/x", f"{directory}/y"))
        with contextlib.suppress(synod.NotApplied):
            match rng.randrange(4):
                case 0:
                    await cell.delete(path, recursive=True)
                case 1:
                    await cell.set(path, b"%d" % rng.randrange(1_000))
                case _:
                    await cell.create(path, b"%d" % rng.randrange(1_000), makepath=True)
        await asyncio.sleep(rng.choice((0, 0, 0.01, 0.5)))
        return True

    async def audit(self, cell: Cell) -> None:
        truth: dict[str, bytes] = {}
        with contextlib.suppress(synod.NoNode):
            await cell.sync("/")
            for name in await cell.children("/tree"):
                truth[name], _ = await cell.get(f"/tree/{name}")
                for below in await cell.children(f"/tree/{name}"):
                    truth[f"{name}/{below}"], _ = await cell.get(f"/tree/{name}/{below}")
        self.truth = truth
        await until(lambda: len(self.right) == 2)

    async def _follow(self, hosts: str, number: int) -> None:
        rng = random.Random(f"{self.world.seed}/follower-{number}/{self.world.now}")
        async with self.client(hosts) as cell, Cache(cell, "/tree", depth=2) as cache:
            fresh_for = 0
            while number not in self.right:
                if self.truth is None and rng.random() < 0.02:
                    await self.end_session(cell)
                await asyncio.sleep(0.3)
                fresh_for = fresh_for + 1 if cache.is_fresh and self.truth is not None else 0
                if fresh_for > 0 and dict(cache.view) == self.truth:
                    self.right.add(number)
                self.must(fresh_for < 30, f"a fresh view shows {dict(cache.view)} instead of {self.truth}")
            await until(lambda: self.audited)


STORIES: dict[str, type[Story]] = {
    "locks": Locks,
    "shared locks": SharedLocks,
    "semaphores": Semaphores,
    "queues": Queues,
    "barriers": Barriers,
    "double barriers": DoubleBarriers,
    "counters": Counters,
    "caches": Caches,
}


def run_story(name: str, seed: int, story: type[Story] | None = None) -> Outcome:
    """Run one story in one simulated world: one of STORIES, or the one that is given."""
    story = story or STORIES[name]
    rng = random.Random(f"{name}/{seed}")
    limits = Limits.draw(rng)
    plan = Plan.draw(rng)
    # The processes know only the first members, and the cell's own seeds test data loss.
    plan = replace(plan, members=False, emptied=False, stories=False, wipes=False, replacements=False, big_state=0)
    with limits.of_replicas():
        return run(lambda world: story(world, limits) and None, seed=seed, plan=plan, seconds=6, patience=PATIENCE_S)


def in_calm_world(*mains: Callable[..., Awaitable[object]], seed: int = 1, patience: float = 200.0) -> World:
    """Run coroutine functions in one process each, without faults; return the final state of the world.

    Each is called with the cell's addresses and the world.
    """
    worlds: list[World] = []

    def scenario(simulation: Simulation) -> None:
        worlds.append(simulation._world)
        for number, main in enumerate(mains):
            simulation.process(main, simulation.hosts, simulation._world, name=f"process-{number}")

    outcome = run(scenario, seed=seed, plan=Plan.calm(replicas=1), seconds=1, patience=patience)
    assert outcome.violation is None, outcome.violation
    return worlds[0]


def main() -> int:
    first, last, *names = sys.argv[1:]
    wrong = 0
    for seed in range(int(first), int(last)):
        for name in names or STORIES:
            outcome = run_story(name, seed)
            if outcome.violation is not None:
                wrong += 1
                print(f"{name} {seed}: {outcome.violation}", flush=True)
    print(f"{wrong} went wrong")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
