"""A block that releases its lock is still told that the lock was lost."""

import asyncio
import contextlib

import pytest

import synod
from _waiting import wait_until
from client.recipes.recipes_world import in_calm_world


def process_of(world):
    return next(iter(world.processes.values()))


def test_a_cancelled_body_that_releases_gets_lock_lost():
    """The lock's own CancelledError must not end the task."""

    async def main(hosts, world):
        async with synod.connect(hosts) as cell:
            lock = cell.lock("/lock")

            async def work():
                async with lock:
                    try:
                        process_of(world).cut(15)
                        await asyncio.sleep(30)
                    finally:
                        await lock.release()

            await asyncio.wait([task := asyncio.create_task(work())])
            assert not task.cancelled()
            assert isinstance(task.exception(), synod.LockLost)

    in_calm_world(main)


@pytest.mark.parametrize("asks", [False, True])
async def test_a_body_that_stood_still_and_releases_gets_lock_lost(local_hosts, client, root, monkeypatch, asks):
    """The event loop never ran after the end of the lease. A body that has asked for the loss has dealt with it."""
    cell = await client(local_hosts)
    with contextlib.nullcontext() if asks else pytest.raises(synod.LockLost):
        async with cell.lock(root) as lock:
            with monkeypatch.context() as later:
                later.setattr(cell._session.keepalive, "lease_deadline", 0)
                assert lock.acquisition.left == 0
            assert not asks or not lock.is_valid
            await lock.release()


@pytest.mark.parametrize("asks", [False, True])
async def test_a_thread_that_releases_a_lost_lock_gets_lock_lost(local_hosts, client, root, asks):
    """An operator has broken the lock."""
    operator = await client(local_hosts)
    with synod.BlockingCell(local_hosts) as cell:
        lock = cell.lock(root)
        with contextlib.nullcontext() if asks else pytest.raises(synod.LockLost), lock:
            await operator.delete(f"{root}/{(await operator.children(root))[0]}")
            await wait_until(lock._lock.acquisition.lost.is_set, "the loss")
            assert not asks or not lock.is_valid
            lock.release()
        with lock:
            lock.release()
