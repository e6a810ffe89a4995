"""No request waits in vain, and no worker exceeds its `concurrency`, when callers give up or a backlog forms."""

import asyncio
import contextlib
import gc
import itertools
from collections import Counter

import pytest

import synod
from framework.distributed_system.workers.simulated_workers import result_of, simulate, work
from synod.framework.distributed_system.workers.common._channel import Channel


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


@pytest.mark.parametrize("how", ["update", "nested"])
def test_writes_without_a_slot_do_not_keep_their_key_from_the_handler_in_the_slot(how):
    """Each of the waiting writes gets the lock in turn, but the only slot belongs to a handler that waits behind them."""

    async def transfer(request, system):
        if request.path == "transfer" and how == "update":
            await system.update("ann", lambda _: "moved")
        elif request.path == "transfer":
            assert await system.process_request(work("write", "ann", 0, "credit"))

    async def test(deployment):
        await deployment.add_workers(1, handler=transfer)
        callers = [await deployment.caller(lock_timeout=60) for _ in range(6)]
        async with callers[0].lock("ann"):
            deposits = asyncio.gather(*(each.process_request(work("write", "ann", 0)) for each in callers[1:]))
            await asyncio.sleep(6)
            moving = asyncio.create_task(callers[1].process_request(work("write", "transfers/1", 0, "transfer")))
            await deployment.started("transfer")
        assert await moving
        assert all(await deposits)

    simulate(test)


def test_a_nested_write_that_waits_for_its_key_does_not_stall_its_siblings():
    async def fan_out(request, system):
        if request.path == "parent":
            blocked = asyncio.create_task(system.process_request(work("write", "locked", 0), 10))
            await asyncio.sleep(1)
            assert await system.process_request(work("read", "k", 0), 1)
            assert not await blocked

    async def test(deployment):
        await deployment.add_workers(1, handler=fan_out)
        caller = await deployment.caller()
        assert await (await deployment.caller()).get_lock("locked")
        assert await caller.process_request(work("read", "k", 0, "parent"))

    simulate(test)


def test_writes_keyed_by_an_account_get_their_share_beside_transfers_that_fill_the_workers():
    async def bank(request, system):
        async def add_one(balance):
            await asyncio.sleep(0.01)
            return balance + 1

        await system.update("ann", add_one, default=0)

    async def test(deployment):
        await deployment.add_workers(3, handler=bank)
        callers, world, counts = [await deployment.caller() for _ in range(3)], deployment.world, Counter()
        began, ids = world.now, itertools.count()

        async def send_in_loop(caller, kind):
            while world.now < began + 10:
                key = "ann" if kind == "deposit" else f"transfers/{next(ids)}"
                assert await caller.process_request(work("write", key, 0))
                counts[kind] += 1

        await asyncio.gather(*(send_in_loop(each, kind) for each in callers for kind in ["deposit", *3 * ["transfer"]]))
        assert await callers[0].read("ann") == counts.total()
        assert counts["deposit"] > counts.total() / 10
        assert counts.total() > 250, counts  # of about 600 that the account allows

    simulate(test)
