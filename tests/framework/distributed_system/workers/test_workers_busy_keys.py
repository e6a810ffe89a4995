"""A write that gets its key's lock on a full worker neither stalls the key, nor loses its turn again and again."""

import asyncio

import pytest

from framework.distributed_system.workers.simulated_workers import result_of, simulate, work


@pytest.mark.slow
def test_a_busy_key_keeps_its_throughput_beside_long_reads():
    """The reads take the slots that waiting writes have given back. Three workers are always left, and the key needs one."""

    async def test(deployment):
        await deployment.add_workers(9)
        callers, world = [await deployment.caller() for _ in range(8)], deployment.world

        async def count_writes(readers):
            end, writes = world.now + 25, []

            async def write(caller):
                while world.now < end:
                    assert await caller.process_request(work("write", "stock", 0.2))
                    writes.append(world.now)

            async def read(caller):
                while world.now < end:
                    await caller.process_request(work("read", "k", world.rng.uniform(4, 8)))

            await asyncio.gather(*map(read, callers[:readers]), *map(write, callers))
            return sum(ended < end for ended in writes)

        alone, beside = await count_writes(0), await count_writes(6)
        assert beside > 0.8 * alone

    simulate(test)


@pytest.mark.parametrize(("lock_timeout", "lost_turns_max"), [(100, 5), (8, 2)])
@pytest.mark.parametrize("sent", ["write", "parent"], ids=["direct", "nested"])
def test_a_write_that_has_moved_does_not_lose_every_turn(sent, lock_timeout, lost_turns_max):
    """Whenever the write gives its slot back, a long read takes that slot, and another worker becomes idle."""

    async def handler(request, system):
        if request.path == "parent":
            assert await system.process_request(work("write", "k", 0, "write"))
        await asyncio.sleep(request.value)

    async def test(deployment):
        options = {"handler": handler, "lock_timeout": lock_timeout}
        await deployment.add_workers(2 if sent == "parent" else 1, **options)
        caller, holder, next_holder = [await deployment.caller(lock_timeout=lock_timeout) for _ in range(3)]
        lock = await holder.get_lock("k")
        request = work("write", "k" if sent == "write" else "other", 0, sent)
        tasks, lost_turns = [asyncio.create_task(caller.process_request(request))], 0
        while lost_turns <= lost_turns_max:
            await asyncio.sleep(2)
            tasks.append(asyncio.create_task(result_of(holder.process_request(work("read", "r", 100), timeout=0))))
            await asyncio.sleep(0.1)
            await deployment.add_workers(1, **options)
            next_lock = asyncio.create_task(next_holder.get_lock("k", 100))
            await asyncio.sleep(0.1)
            assert await holder.release_lock(lock)
            lock = await next_lock
            if deployment.runs_of("write"):
                break
            holder, next_holder, lost_turns = next_holder, holder, lost_turns + 1
        assert 1 <= lost_turns <= lost_turns_max

    simulate(test)
