"""No request waits in vain, and no worker exceeds its `concurrency`, when callers give up or a backlog forms."""

from __future__ import annotations

import asyncio
import contextlib
import gc

import synod
from framework.distributed_system.workers.simulated_workers import result_of, simulate, work
from synod.framework.distributed_system.workers._channel import Channel


def test_one_cancellation_starves_no_request_without_a_timeout():
    """After a cancellation, the line guesses that other callers will give up just as soon."""

    async def test(deployment):
        await deployment.add_workers(1)
        caller, world, waits_s = await deployment.caller(), deployment.world, []

        async def call_in_loop():
            while (began := world.now) < 100:
                assert await caller.process_request(work("read", "k", 1))
                waits_s.append(world.now - began)

        loops = asyncio.gather(*(call_in_loop() for _ in range(10)))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(caller.process_request(work("read", "k", 1)), 2)
        await loops
        assert max(waits_s) < 15

    simulate(test)


def test_a_backlog_does_not_count_as_a_locked_key():
    async def test(deployment):
        await deployment.add_workers(1)
        caller = await deployment.caller()
        backlog = [work("write", f"key{number % 30}", 1, f"write{number}") for number in range(90)]
        assert all(await asyncio.gather(*map(caller.process_request, backlog)))
        assert await caller.read("key0") == ["write0", "write30", "write60"]

    simulate(test)


def test_the_writes_of_one_caller_wait_for_their_key_only_for_the_lock_timeout():
    async def test(deployment):
        await deployment.add_workers(2)
        caller = await deployment.caller(lock_timeout=10)
        outcomes = await asyncio.gather(*(caller.process_request(work("write", "k", 4)) for _ in range(5)))
        assert list(map(bool, outcomes)) == [True, True, True, False, False]
        assert len(deployment.runs) == 3

    simulate(test)


def open_channels():
    return sum(type(found) is Channel and found.is_open for found in gc.get_objects())


def test_the_connections_of_a_burst_are_closed_soon():
    async def test(deployment):
        await deployment.add_workers(1, concurrency=100)
        caller = await deployment.caller()
        assert all(await asyncio.gather(*(caller.process_request(work("read", "k", 1)) for _ in range(100))))
        await asyncio.sleep(2)
        assert open_channels() - others == 2 * 8  # at both ends

    gc.collect()
    others = open_channels()
    simulate(test)


def test_a_nested_request_that_times_out_keeps_its_parents_slot():
    async def retrying(request, system):
        if request.path != "parent":
            await asyncio.sleep(request.value)
            return None
        calls = [await result_of(system.process_request(work("read", "k", 20, "child"), 0.5)) for _ in range(5)]
        return [type(error).__name__ for error in calls]

    async def test(deployment):
        await deployment.add_workers(1, handler=retrying)
        caller = await deployment.caller()
        outcome = await caller.process_request(work("read", "k", 0, "parent"))
        assert outcome.value == [synod.OperationTimeout.__name__, *4 * [synod.NotApplied.__name__]]
        assert await caller.process_request(work("read", "k", 0, "next"))
        [child], [following] = deployment.runs_of("child"), deployment.runs_of("next")
        assert child.ended <= following.began

    simulate(test)
