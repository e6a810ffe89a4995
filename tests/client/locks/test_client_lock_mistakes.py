"""Mistakes that would let a program run beside a lock's holder are prevented, and their lookalikes keep working."""

import asyncio
import contextlib
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

import synod
from _waiting import wait_for
from synod.base import LocalProtocolError
from synod.client.locks import _lock


def is_collected(reference):
    gc.collect()
    return reference() is None


@pytest.fixture
def blocking(hosts):
    with synod.BlockingCell(hosts) as cell:
        yield cell


def test_a_timeout_of_minus_one_tries_once_and_warns_once(blocking, root, caplog):
    def acquire(**options):
        return pool.submit(blocking.lock(root).acquire, **options).result()

    _lock._warn_of_minus_one.cache_clear()
    with ThreadPoolExecutor(1) as pool, blocking.lock(root):
        assert (acquire(timeout=-0.25), acquire(timeout=-1, blocking=False)) == (False, False)
        assert "timeout=None" not in caplog.text
        assert (acquire(timeout=-1), acquire(timeout=-1.0)) == (False, False)
    assert caplog.text.count("timeout=None") == 1


def test_a_refused_thread_does_not_release_the_holders_lock(blocking, root):
    def work():
        try:
            shared.acquire(timeout=1)
        finally:
            shared.release()

    shared = blocking.lock(root)
    with ThreadPoolExecutor(1) as pool, shared:
        assert isinstance(pool.submit(work).exception(), LocalProtocolError)
        assert shared.held
    assert not shared.held


async def test_a_task_that_was_refused_while_the_holder_waited_releases_nothing(hosts, root):
    async with synod.connect(hosts) as cell:
        shared = cell.lock(root)
        holding = asyncio.create_task(shared.acquire())
        await asyncio.sleep(0)  # the task begins
        with pytest.raises(LocalProtocolError):
            await shared.acquire()
        assert await holding
        await shared.release()
        assert shared.held
        await shared.release()
        assert not shared.held


async def test_a_task_that_has_timed_out_does_not_release_the_next_acquisition(hosts, root):
    async def next_holder():
        return await shared.acquire()

    async with synod.connect(hosts) as cell, synod.connect(hosts) as other:
        shared = cell.lock(root)
        async with other.lock(root):
            assert not await shared.acquire(timeout=0)
        assert await asyncio.create_task(next_holder())
        await shared.release()
        assert shared.held


async def test_a_task_that_tries_again_in_wait_for_can_release(hosts, root):
    async with synod.connect(hosts) as cell, synod.connect(hosts) as other:
        lock = cell.lock(root)
        async with other.lock(root):
            assert not await lock.acquire(timeout=0)
        assert await asyncio.wait_for(lock.acquire(), 60)
        await lock.release()
        assert not lock.held


def test_the_holder_and_a_later_job_of_a_refused_thread_can_release(blocking, root):
    shared = blocking.lock(root)
    with ThreadPoolExecutor(1) as pool:
        assert shared.acquire()
        refused = pool.submit(shared.acquire)
        assert isinstance(refused.exception(), LocalProtocolError)
        pool.submit(shared.release).result()
    with shared, contextlib.suppress(LocalProtocolError):
        try:
            shared.acquire()
        finally:
            shared.release()
    assert not shared.held


def test_a_refusal_ends_with_the_callers_next_acquisition(blocking, root):
    shared = blocking.lock(root)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(shared.acquire).result()
        with pytest.raises(LocalProtocolError):
            shared.acquire()
        pool.submit(shared.release).result()
    assert shared.acquire()
    shared.release()
    assert not shared.held


def test_a_client_without_a_variable_keeps_its_lock(blocking, hosts, root):
    forgotten = synod.BlockingCell(hosts)
    assert forgotten.lock(root).acquire()
    forgotten = weakref.ref(forgotten)
    gc.collect()
    assert not blocking.lock(root).acquire(timeout=0)
    blocking.delete(f"{root}/{blocking.children(root)[0]}")
    wait_for(lambda: is_collected(forgotten), "the collection of a client whose lock is lost")


@pytest.mark.parametrize(
    "call",
    [
        lambda cell, root: cell.lock(root).acquire(timeout=0),
        lambda cell, root: synod.Semaphore(cell, root, 2).acquire(timeout=0),
        lambda cell, root: cell.elect(root).leader(),
        lambda cell, root: cell.exists(root),
        lambda cell, root: cell.children(root),
        lambda cell, root: cell.claim(root),
        lambda cell, root: synod.Queue(cell, root).take(timeout=0),
        lambda cell, root: synod.Barrier(cell, root).create(),
        lambda cell, root: synod.Barrier(cell, root).wait(timeout=0),
        lambda cell, root: synod.DoubleBarrier(cell, root, 2).enter(timeout=0),
        lambda cell, root: synod.Counter(cell, root).value(),
    ],
)
async def test_a_call_without_await_is_not_true(local_hosts, root, call):
    async with synod.connect(local_hosts) as cell:
        with pytest.raises(synod.UserError, match="without being awaited"):
            bool(call(cell, root))


async def test_a_plain_lock_waits_for_readers_and_they_wait_for_it(hosts, root):
    async with synod.connect(hosts) as cell, synod.connect(hosts) as other:
        async with synod.RWLock(other, root).read():
            assert not await cell.lock(root).acquire(timeout=0)
        async with cell.lock(root, timeout=30):
            assert not await synod.RWLock(other, root).read().acquire(timeout=0)


async def test_a_task_whose_wait_for_has_timed_out_releases_nothing(hosts, root):
    async def first_holder():
        return await first.acquire()

    async def next_holder():
        return await shared.acquire()

    async with synod.connect(hosts) as cell, synod.connect(hosts) as other:
        shared, first = cell.lock(root), other.lock(root)
        assert await asyncio.create_task(first_holder())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(shared.acquire(), 0.1)
        await first.release()
        assert await asyncio.create_task(next_holder())
        await shared.release()
        assert shared.held


def test_a_standby_does_not_keep_the_clients_that_it_has_closed(blocking, hosts, root):
    clients = []
    with blocking.lock(root):
        for _ in range(2):
            with synod.BlockingCell(hosts) as standby:
                assert not standby.lock(root).acquire(blocking=False)
                clients.append(weakref.ref(standby.cell))
    wait_for(lambda: is_collected(clients[0]), "the collection of a closed client")
