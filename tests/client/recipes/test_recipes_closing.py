"""A call would hand out something of its session, and at each moment it is cancelled, or its client is ended."""

import asyncio
import itertools

import pytest

from client.recipes.recipes_world import in_calm_world
from synod.base import SynodError
from synod.client import connect
from synod.recipes import Cache, DoubleBarrier, Queue, RWLock, Semaphore
from synod.service import Registration

STEP_S = 0.00002
"""Much less than a round trip in the simulated world."""


async def acquired(lock):
    await lock.acquire()
    return lock


async def cached(cell, path):
    cache = Cache(cell, path)
    await cache.start()
    assert cache.view, "it has started without a view"


async def entered(barrier):
    await barrier.enter()
    return barrier


CALLS = {
    "barrier": lambda cell, path: entered(DoubleBarrier(cell, path, 1)),
    "lock": lambda cell, path: acquired(cell.lock(path)),
    "reader": lambda cell, path: acquired(RWLock(cell, path).read()),
    "semaphore": lambda cell, path: acquired(Semaphore(cell, path, 2)),
    "item": lambda cell, path: Queue(cell, path).take(),
    "claim": lambda cell, path: cell.claim(path),
    "cache": cached,
}


async def ephemerals(cell, path):
    found = [path] if (await cell.exists(path)).ephemeral_owner else []
    for name in await cell.children(path):
        found += await ephemerals(cell, f"{path}/{name}")
    return found


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("ending", ["close", "detach"])
@pytest.mark.parametrize("name", CALLS)
def test_a_client_that_ends_hands_out_nothing(name, ending):
    """After `close` another client may hold it already. After `detach` it would stay taken while the session lives."""

    async def main(hosts, _world):
        async with connect(hosts) as other:
            for step in itertools.count():
                path, cell = f"/closing/{step}", await connect(hosts)
                await Queue(other, path).put(b"") if name in ("item", "cache") else await other.ensure_path(path)

                async def call(cell=cell, path=path):
                    try:
                        held = await CALLS[name](cell, path)
                    except SynodError:
                        return "refused"
                    return "late" if cell.is_closed and held is not None else "in time"

                calling = asyncio.create_task(call())
                await asyncio.sleep(step * STEP_S)
                await getattr(cell, ending)()
                if await calling == "in time":
                    assert step > 3, "the steps are too long to meet each moment"
                    return
                assert await calling == "refused"
                assert await ephemerals(other, path) == []

    in_calm_world(main)


@pytest.mark.parametrize("name", CALLS)
def test_a_call_that_is_cancelled_leaves_nothing(name):
    async def main(hosts, _world):
        async with connect(hosts) as cell:
            for step in itertools.count():
                path = f"/cancelled/{step}"
                await Queue(cell, path).put(b"") if name in ("item", "cache") else await cell.ensure_path(path)
                calling = asyncio.create_task(CALLS[name](cell, path))
                await asyncio.sleep(step * STEP_S)
                if not calling.cancel():
                    assert step > 3, "the steps are too long to meet each moment"
                    return
                await asyncio.sleep(0.1)
                assert await ephemerals(cell, path) == []

    in_calm_world(main)


def test_a_lease_that_begins_while_its_client_closes_is_lost():
    async def main(hosts, _world):
        cell = await connect(hosts)
        closing = asyncio.create_task(cell.close())
        await asyncio.sleep(STEP_S)
        assert cell.is_closed
        assert cell.state == "connected"
        assert cell.lease("a test").lost.is_set()
        await closing

    in_calm_world(main)


def test_a_registration_that_waits_learns_at_once_that_its_client_is_closed():
    async def main(hosts, _world):
        cell = await connect(hosts)
        starting = asyncio.create_task(Registration(cell, "shop", "http://10.0.0.7:80").start())
        await asyncio.sleep(STEP_S)
        await cell.close()
        with pytest.raises(SynodError, match="closed"):
            await asyncio.wait_for(starting, 1)

    in_calm_world(main)


def test_the_last_member_of_a_double_barrier_need_not_wait():
    async def main(hosts, _world):
        async with connect(hosts) as cell:
            assert not await DoubleBarrier(cell, "/round", 2).enter(timeout=0)
            first = asyncio.create_task(DoubleBarrier(cell, "/round", 2).enter())
            await asyncio.sleep(1)
            assert await DoubleBarrier(cell, "/round", 2).enter(timeout=0)
            assert await first

    in_calm_world(main)


def test_the_last_member_ends_its_round_although_the_cell_answers_late():
    """Its `leave` has returned by then. `ready` would keep the directory from being deleted."""

    async def main(hosts, world):
        async with connect(hosts) as cell:
            barrier = DoubleBarrier(cell, "/round", 1)
            await barrier.enter()
            next(iter(world.processes.values())).cut(2)
            assert not await barrier.leave(timeout=0)
            await asyncio.sleep(10)
            assert await cell.children("/round") == []

    in_calm_world(main)
