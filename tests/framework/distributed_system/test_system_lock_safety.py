"""A lock is never gone, and a write is never dropped, without the program being told."""

import asyncio
import gc
import weakref

import pytest
from starlette.background import BackgroundTask

import synod
from _waiting import PATIENCE_S, wait_until
from framework.distributed_system.system_clients import client, simulated
from framework.distributed_system.system_twins import NODES, opened
from synod import DistributedSystem, Request
from synod.base import SECOND


@pytest.fixture
def other(local_hosts, unique):
    with DistributedSystem(NODES, local_hosts, namespace=unique) as made:
        yield made


@pytest.mark.parametrize("method", ["get_lock", "lock"])
def test_a_held_lock_keeps_its_system_until_the_release(other, local_hosts, unique, method):
    systems = weakref.WeakSet()

    def helper():
        systems.add(system := DistributedSystem(NODES, local_hosts, namespace=unique))
        return getattr(system, method)("k")

    with helper():
        gc.collect()
        assert not other.get_lock("k", timeout=0)
    with helper() as lock:
        pass
    gc.collect()
    assert (lock.is_held, len(systems)) == (False, 0)


def test_a_lock_that_has_ended_with_its_system_begins_no_block(other):
    lock = other.get_lock("k")
    other.close()
    with pytest.raises(synod.LockNotAcquired, match="did not run"), lock:
        pytest.fail("the block has no lock")


def test_a_lock_without_its_block_is_reported(other, caplog):
    with pytest.raises(synod.UserError, match=r"with system\.lock"):
        bool(other.lock("k"))
    with (block := other.lock("k")), pytest.raises(synod.UserError, match="only one block"), block:
        pass
    assert "has no block" not in caplog.text
    other.lock("k")
    assert "has no block" in caplog.text


async def test_release_is_the_normal_release(twin, other, local_hosts, unique):
    async def release():
        return lock.release() if twin is DistributedSystem else await lock.release()

    async with opened(twin, local_hosts, namespace=unique) as system, system.lock("k") as lock:
        assert await system.get_lock("k", reentrant=True) is lock
        assert (await release(), lock.is_held) == (True, True)
        assert (await release(), await release()) == (True, False)
        await asyncio.to_thread(other.write, "k", 1)
        await system.write("k", 2)


async def test_a_lost_lock_refuses_writes_and_ends_its_block_with_an_error(twin, caplog):
    async def block():
        async with system.lock("k") as lock:
            cell.expire((await asyncio.to_thread(observer.exists, lock.fence())).ephemeral_owner)
            await wait_until(lambda: not lock.is_held)
            for call in (system.write("k", 1), system.update("k", pytest.fail)):
                with pytest.raises(synod.LockLost):
                    await call
            again = await system.get_lock("k", PATIENCE_S, reentrant=True)
            with pytest.raises(synod.LockLost):
                await system.write("k", 1)
            assert await system.release_lock(again)
            assert "is locking 'k' again" in caplog.text

    with synod.local() as cell, await asyncio.to_thread(cell.connect_blocking) as observer:
        async with opened(twin, cell.hosts) as system:
            await system.get_lock("plain")
            with pytest.raises(synod.LockLost, match="before the end of its block"):
                await block()
            assert not await system.release_lock("plain")
            assert "the lock on 'plain' was lost" in caplog.text
            assert await system.read("k", timeout=PATIENCE_S) is None


async def test_a_reentrant_lock_does_not_replace_the_lost_lock_of_a_get_lock_block():
    with synod.local() as cell, await asyncio.to_thread(cell.connect_blocking) as observer:
        async with synod.AsyncDistributedSystem(["a"], cell.hosts) as system, await system.get_lock("k") as lock:
            cell.expire((await asyncio.to_thread(observer.exists, lock.fence())).ephemeral_owner)
            await wait_until(lambda: not lock.is_held)
            async with await system.get_lock("k", PATIENCE_S, reentrant=True):
                with pytest.raises(synod.LockLost):
                    await system.write("k", 1)


@simulated
async def test_a_lease_that_has_ended_unnoticed_counts_as_lost(hosts):
    """After a pause, the program continues before the client has seen the time."""

    def pause(value=0):
        [held] = ours.system._connection.locks.held()
        held._lock._lease._now = lambda: ours.cell.now() + 60 * SECOND
        return value

    async with client(hosts) as ours:
        await ours.system.write("k", 1)
        for change in (pause, lambda n: pause(n + 1)):
            with pytest.raises(synod.LockLost):
                await ours.system.update("k", change)
        with pytest.raises(synod.LockLost):
            async with ours.system.lock("k"):
                pause()
        lock = await ours.system.get_lock("k")
        pause()
        assert (await lock.release(), await ours.read("k")) == (False, 1)


@simulated
async def test_the_default_wait_outlasts_the_session_of_a_dead_holder(hosts):
    async with client(hosts) as ours, client(hosts) as holder:
        async with holder.system.lock("k"):
            write = ours.write("k", 1)
            await asyncio.sleep(holder.cell.session_timeout_ms / 1000 + 3)  # see docs/reference/failure-modes.md
        assert await write


@pytest.mark.parametrize("nodes", [NODES, [str]], ids=["names", "functions"])
async def test_an_unsaved_write_is_logged_at_a_limited_rate(twin, nodes, other, local_hosts, unique, caplog):
    assert all(other.get_lock(key) for key in range(12))
    async with opened(twin, local_hosts, nodes=nodes, namespace=unique, lock_timeout=0.01) as system:
        assert not await system.process_request(Request("write", 11, 1), timeout=0)
        for key in (0, *range(12)):
            assert not await system.process_request(Request("write", key, 1))
    logged = [message.partition(":")[0] for message in caplog.messages if message.startswith("a write to")]
    assert logged == [f"a write to {key} was not applied" for key in range(10)]


# -- the writes of a holder in other tasks -----------------------------------------------------------------


async def test_process_request_in_another_task_still_waits_and_the_warning_names_the_cure(local_hosts, unique, caplog):
    async with client(local_hosts, namespace=unique) as ours:
        async with ours.system.lock("k"):
            queued = ours.write("k", "after")
            assert not await ours.write("k", "never", timeout=0.1)
            await asyncio.gather(ours.system.write("k", "under"))
        assert (await queued).value == await ours.read("k") == "after"
    assert "gather" in caplog.text


@simulated
async def test_the_new_methods_run_under_the_lock_of_their_caller_one_at_a_time(hosts):
    async with client(hosts) as ours, ours.system.lock("n") as lock:
        system = ours.system
        updates = [system.update("n", lambda n: n + 1) for _ in range(3)]
        assert await asyncio.gather(system.write("n", 0), *updates) == [None, 1, 2, 3]
        await asyncio.wait_for(system.delete("n"), 5)
        assert (await system.read("n"), lock.is_held) == (None, True)


@simulated
async def test_a_release_waits_for_the_writes_that_its_holder_has_started(hosts):
    async def hold():
        async with system.lock("k"):
            asyncio.current_task().cancel()
            await asyncio.shield(system.write("k", "shielded"))

    async with client(hosts) as ours:
        system = ours.system
        await asyncio.wait([asyncio.create_task(hold())])
        async with system.lock("k"):
            assert await system.read("k") == "shielded"
            started, unstarted = asyncio.create_task(system.write("k", "started")), system.write("k", "too late")
        assert started.result() is None
        with pytest.raises(synod.LockLost, match="released before this write ran"):
            await unstarted
        assert await system.read("k") == "started"


async def test_a_framework_awaits_the_methods_that_it_calls(local_hosts, unique):
    async with synod.AsyncDistributedSystem(NODES, local_hosts, namespace=unique) as system:
        for call, expected in (([system.write, 1], 1), ([system.update, str], "1"), ([system.delete], None)):
            await BackgroundTask(call[0], "k", *call[1:])()
            assert await system.read("k") == expected
        await BackgroundTask((await system.get_lock("a")).release)()
        await BackgroundTask(system.release_lock, await system.get_lock("b"))()
        assert not system.locks
