"""Calls of recipes that are cancelled at any step, or time out: they end, and leave nothing behind."""

import asyncio
from functools import partial

import pytest

from _waiting import wait_until
from client.recipes.recipes_world import in_calm_world
from synod.base import SynodError
from synod.client import connect
from synod.recipes import Barrier, Cache, DoubleBarrier, Election, Queue, RWLock, Semaphore

WAITS = {
    "lock": lambda cell, seconds: cell.lock("/held").acquire(timeout=seconds),
    "lock tried": lambda cell, seconds: cell.lock("/held").acquire(timeout=seconds, blocking=False),
    "election": lambda cell, seconds: Election(cell, "/held").acquire(timeout=seconds),
    "read lock": lambda cell, seconds: RWLock(cell, "/held").read().acquire(timeout=seconds),
    "semaphore": lambda cell, seconds: Semaphore(cell, "/lease", 1).acquire(timeout=seconds),
    "queue": lambda cell, seconds: Queue(cell, "/empty").take(timeout=seconds),
    "barrier": lambda cell, seconds: Barrier(cell, "/up").wait(timeout=seconds),
    "double barrier": lambda cell, seconds: DoubleBarrier(cell, "/double", 2, identifier="a").enter(timeout=seconds),
}
"""Calls that wait without end after `prepared`."""

TAKES = {
    "lock": lambda cell: cell.lock("/free").acquire(),
    "semaphore": lambda cell: Semaphore(cell, "/free", 1).acquire(),
    "lock tried": lambda cell: cell.lock("/free").acquire(blocking=False),
    "queue": lambda cell: Queue(cell, "/full").take(),
    "double barrier": lambda cell: DoubleBarrier(cell, "/double", 1).enter(),
}
"""Calls that succeed at once."""

LEFT = ("/free", "/full/taken", "/double")


async def empty(cell):
    """Wait until no contender is left."""
    for path in LEFT:
        await wait_until(partial(is_empty, cell, path), every_s=0.01)


async def is_empty(cell, path):
    return not await cell.exists(path) or set(await cell.children(path)) <= {"ready"}


async def prepared(cell):
    """Let another client hold every lock and keep the barrier up, with an empty queue."""
    await cell.lock("/held").acquire()
    await Semaphore(cell, "/lease", 1).acquire()
    await Barrier(cell, "/up").create()
    await Queue(cell, "/full").put(b"")


@pytest.mark.parametrize("reachable", [True, False])
def test_a_timeout_holds_for_the_whole_call(reachable):
    """This holds whether the cell answers or not: cleaning up and retries are included."""
    took = {}

    async def work(hosts, world):
        async with (
            connect(hosts, session_timeout_ms=30_000) as other,
            connect(hosts, session_timeout_ms=30_000) as cell,
        ):
            await prepared(other)
            one, two = (DoubleBarrier(client, "/inside", 2) for client in (cell, other))
            await asyncio.gather(one.enter(), two.enter())
            waits = {**WAITS, "leaving": lambda _, seconds: one.leave(timeout=seconds)}
            for name, wait in waits.items():
                if not reachable:
                    for machine in world.machines:
                        world.cut_client(1_001, machine, 3_000_000)
                began = world.now
                try:
                    assert not await wait(cell, 0.5), name
                except SynodError:
                    assert not reachable, name
                took[name] = (world.now - began) / 1e6
                await asyncio.sleep(8)
                await cell.sync("/")

    in_calm_world(work, patience=300)
    assert took.keys() == {*WAITS, "leaving"}
    assert {name: seconds for name, seconds in took.items() if seconds > 1.6} == {}


@pytest.mark.parametrize("name", ["lock", "semaphore", "queue"])
def test_a_free_lock_is_acquired_with_any_timeout(name):
    """The timeout limits the wait, and not the round trip to the cell: 0 is enough."""
    takes = {
        "lock": lambda cell, seconds: cell.lock("/free").acquire(timeout=seconds),
        "semaphore": lambda cell, seconds: Semaphore(cell, "/free", 1).acquire(timeout=seconds),
        "queue": lambda cell, seconds: Queue(cell, "/full").take(timeout=seconds),
    }

    async def work(hosts, _world):
        async with connect(hosts) as cell:
            await Queue(cell, "/full").put(b"")
            assert await takes[name](cell, 0.000_001)
            assert not await takes[name](cell, 0.000_001)

    in_calm_world(work)


@pytest.mark.parametrize("end", ["close", "detach"])
def test_closing_the_client_ends_every_wait_of_a_recipe(end):
    """Each wait without a timeout ends soon, with an error."""
    ended = {}

    async def work(hosts, _world):
        async with connect(hosts) as other:
            await prepared(other)
            for name, wait in WAITS.items():
                if name == "lock tried":
                    continue
                cell = await connect(hosts)
                waiting = asyncio.ensure_future(wait(cell, None))
                await asyncio.sleep(0.5)
                assert not waiting.done(), name
                await getattr(cell, end)()
                await asyncio.wait({waiting}, timeout=2)
                ended[name] = waiting.done() and isinstance(waiting.exception(), SynodError)
                waiting.cancel()

    in_calm_world(work, patience=300)
    assert ended == {name: True for name in WAITS if name != "lock tried"}


@pytest.mark.parametrize("name", TAKES)
def test_a_call_cancelled_at_any_step_leaves_no_lock(name):
    """Either the caller has got the lock, or it is free."""
    steps = []

    async def work(hosts, _world):
        async with connect(hosts) as other, connect(hosts) as cell:
            await Queue(other, "/full").put(b"")
            for step in range(0, 200, 3):
                taking = asyncio.ensure_future(TAKES[name](cell))
                for _ in range(step):
                    await asyncio.sleep(0.0003)
                if taking.done():
                    break
                taking.cancel()
                await asyncio.gather(taking, return_exceptions=True)
                assert taking.cancelled()
                await empty(other)
            steps.append(step)

    in_calm_world(work, patience=300)
    assert 0 < steps[0] < 195


@pytest.mark.parametrize("name", ["release", "consume", "give back", "leave"])
def test_a_release_that_is_cancelled_at_any_step_is_completed(name):
    """The caller has no reference any more, and cannot release it again."""
    steps = []

    async def take(cell):
        if name == "release":
            lock = cell.lock("/free")
            await lock.acquire()
            return lock.release
        if name == "leave":
            barrier = DoubleBarrier(cell, "/double", 1)
            await barrier.enter()
            return barrier.leave
        await Queue(cell, "/full").put(b"")
        item = await Queue(cell, "/full").take()
        return item.consume if name == "consume" else item.release

    async def work(hosts, _world):
        async with connect(hosts) as other, connect(hosts) as cell:
            for step in range(1, 200, 3):  # at least one step, so that the release has begun
                ending = asyncio.ensure_future((await take(cell))())
                for _ in range(step):
                    await asyncio.sleep(0.0003)
                if ending.done():
                    break
                ending.cancel()
                await asyncio.gather(ending, return_exceptions=True)
                await empty(other)
            steps.append(step)

    in_calm_world(work, patience=60)
    assert 0 < steps[0] < 195


def test_a_view_that_is_cancelled_at_any_step_leaves_no_task():
    """No task and no watcher stays."""

    async def work(hosts, _world):
        async with connect(hosts) as cell:
            await cell.create("/a/b/c", makepath=True)
            for step in range(100):
                starting = asyncio.ensure_future(Cache(cell, "/a", depth=2).start())
                for _ in range(step):
                    await asyncio.sleep(0.0003)
                if starting.done():
                    return
                starting.cancel()
                await asyncio.gather(starting, return_exceptions=True)
                await cell.sync("/")
                assert len(asyncio.all_tasks()) == 1
            pytest.fail("it never began")

    in_calm_world(work)
