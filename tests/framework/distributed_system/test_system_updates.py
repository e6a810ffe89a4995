"""Concurrent updates share a lock and a write, and each still behaves as if it were alone."""

import asyncio
import itertools
from functools import partial
from unittest import mock

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from client.client_systems import raised_at
from framework.distributed_system.system_clients import NODES, client, simulated
from synod.framework.key_locks import lock_path


def increment(ours, **options):
    return ours.system.update("n", lambda n: n + 1, default=0, **options)


async def slowly(n):
    await asyncio.sleep(5)
    return n + 1


async def refuse(_send):
    raise synod.Unavailable("the request was not sent")


@simulated
async def test_waiting_callers_share_one_write_and_an_exception_affects_only_its_caller(hosts):
    async with client(hosts) as ours:
        await increment(ours)
        ours.sent.clear()
        calls = [increment(ours), ours.system.update("n", lambda n: n / 0), *(increment(ours) for _ in range(30))]
        first, failed, *others = await asyncio.gather(*calls, return_exceptions=True)
        assert ([first, *others], type(failed)) == ([*range(2, 33)], ZeroDivisionError)
        assert (ours.sent.count("Multi"), await ours.read("n")) == (1, 32)


@simulated
async def test_no_caller_acts_on_a_value_that_was_not_saved(hosts):
    """That includes a function that refuses because of such a value, and one that outlasts the failed write."""
    async with client(hosts) as ours:
        for later in (lambda n: n / 0, lambda n: n, slowly):
            ours.intercepts = [refuse]
            results = await asyncio.gather(increment(ours), ours.system.update("n", later), return_exceptions=True)
            assert all(isinstance(result, synod.NotApplied) for result in results)
            assert await ours.read("n") is None


@simulated
async def test_a_function_may_wait_for_an_earlier_caller(hosts):
    async with client(hosts) as ours, asyncio.timeout(10):

        async def add_first(n):
            return n + await first

        first = asyncio.create_task(increment(ours))
        assert await asyncio.create_task(ours.system.update("n", add_first)) == await ours.read("n") == 2


@simulated
async def test_a_busy_system_lets_another_one_in(hosts):
    async with client(hosts, lock_timeout=60) as ours, client(hosts) as other:
        busy = asyncio.gather(*(ours.system.update("n", slowly, default=0) for _ in range(4)))
        await asyncio.sleep(1)
        assert (await increment(other), await busy) == (2, [1, 3, 4, 5])


@simulated
async def test_a_former_holder_saves_nothing(hosts):
    async with client(hosts) as ours:

        async def lose_lock(n):
            [holder] = await ours.cell.children(lock_path("n"))
            await ours.cell.delete(f"{lock_path('n')}/{holder}")
            return n + 1

        with pytest.raises(synod.LockLost):
            await ours.system.update("n", lose_lock, default=0)
        assert await ours.read("n") is None


@simulated
async def test_callers_that_give_up_leave_the_queue_and_change_nothing(hosts):
    async with client(hosts) as ours, client(hosts) as other:
        async with other.system.lock("n"):
            waiting = asyncio.gather(increment(ours), increment(ours), return_exceptions=True)
            await asyncio.sleep(1)
            assert len(await other.cell.children(lock_path("n"))) == 2
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            await asyncio.sleep(1)
            assert len(await other.cell.children(lock_path("n"))) == 1
        interrupted = asyncio.wait_for(ours.system.update("n", slowly, default=0), 1)
        results = await asyncio.gather(interrupted, increment(ours), return_exceptions=True)
        assert (type(results[0]), results[1], await increment(other)) == (TimeoutError, 1, 2)


@simulated
async def test_a_timeout_covers_the_write(hosts):
    async def delay(send):
        await asyncio.sleep(2.5)
        return await send()

    async with client(hosts) as ours:
        ours.intercepts = [delay, delay]
        with pytest.raises(synod.OutcomeUnknown):
            await increment(ours, timeout=1)
        async with ours.system.lock("n"):
            with pytest.raises(synod.OutcomeUnknown):
                await increment(ours, timeout=1)
            assert await increment(ours) == 3
            ours.intercepts = [delay]
            with pytest.raises(synod.OutcomeUnknown):
                await increment(ours, timeout=1)
            assert await ours.system.read("n") == 4


@simulated
async def test_closing_ends_the_waiting_updates(hosts):
    async with client(hosts) as ours, client(hosts) as other:
        calls = asyncio.gather(ours.system.update("n", slowly, default=0), increment(ours), return_exceptions=True)
        await wait_until(lambda: len(ours.system.locks))
        await ours.system.close()
        assert all(isinstance(result, synod.NotApplied) for result in await calls)
        assert await increment(other) == 1


@pytest.mark.filterwarnings("ignore:coroutine", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("method", ["update", "list", "lock"])
def test_a_signal_handler_may_raise_at_any_step(local_hosts, unique, method):
    def call(key):
        if method == "update":
            system.update(key, str)
        elif method == "list":
            system.update([key, "shared"], lambda *_: (key, key))
        else:
            with system.lock(key):
                pass

    with (
        synod.DistributedSystem(NODES, local_hosts, namespace=unique) as system,
        synod.DistributedSystem(NODES, local_hosts, namespace=unique) as other,
    ):
        for step in itertools.count(1):
            if not raised_at(step, partial(call, step)):
                break
            other.write(step, 1, timeout=PATIENCE_S)
        assert step > 50


@simulated
async def test_the_commit_releases_the_lock_even_if_its_request_or_response_is_lost(hosts):
    async def lose_request(_send):
        raise synod.OutcomeUnknown("the connection was lost")

    async def lose_response(send):
        await send()
        await asyncio.sleep(1)  # the holder's watch sees the deletion first
        raise synod.OutcomeUnknown("the connection was lost")

    async with client(hosts) as ours:
        await increment(ours)
        ours.sent.clear()
        assert (await increment(ours), "Delete" in ours.sent, "Sync" in ours.sent) == (2, False, False)
        with mock.patch("synod.base.hook.sink") as sink:
            for value, fault in enumerate((lose_request, lose_response), 3):
                ours.intercepts = [fault]
                assert await ours.system.update("n", slowly) == await ours.read("n") == value
                assert not await ours.system.locks
        measured = {call.args[0] for call in sink.measure.call_args_list}
        assert measured & {"lock.hold", "lock.lost"} == {"lock.hold"}


@simulated
async def test_an_update_that_has_waited_sees_the_former_holders_write(hosts):
    async with client(hosts) as ours, client(hosts) as other:
        await increment(ours)
        ours.sent.clear()
        async with other.system.lock("n"):
            waiting = asyncio.ensure_future(increment(ours))
            await wait_until(lambda: "MultiRead" in ours.sent)
            await ours.cell.exists("/")  # its response follows that of the early read
            await other.system.write("n", 10)
        assert await waiting == 11


@simulated
async def test_a_read_inside_a_shared_update_has_the_earlier_results(hosts):
    async def by_reading(old):
        assert await ours.system.read(["n"], 0) == [old]
        return await ours.system.read("n", 0) + 1

    async with client(hosts) as ours:
        await asyncio.gather(*(ours.system.update("n", by_reading, default=0) for _ in range(20)))
        assert await ours.read("n") == 20
