"""A lost lock does not swallow a cancellation that was requested in the same turn of the event loop."""

import asyncio
import contextlib

import pytest

import synod
from client.recipes.recipes_world import in_calm_world
from synod.recipes import Semaphore


def test_an_inner_lock_passes_on_the_cancellation_of_an_outer_one():
    """A body that handles the LockLost of an inner lock must not go on without its own lock."""

    async def main(hosts, world):
        went_on = False

        async def work(cell):
            nonlocal went_on
            async with Semaphore(cell, "/permits", 2):
                with contextlib.suppress(synod.LockLost):
                    async with Semaphore(cell, "/permits", 2):
                        next(iter(world.processes.values())).cut(15)
                        await asyncio.sleep(30)
                went_on = True

        async with synod.connect(hosts) as cell:
            with pytest.raises(synod.LockLost):
                await work(cell)
            assert not went_on

    in_calm_world(main)


async def spin():
    for _ in range(1_000):
        await asyncio.sleep(0)


@pytest.mark.parametrize("wrap", [lambda work: work, asyncio.ensure_future, asyncio.gather])
def test_a_cancellation_just_before_the_loss_ends_the_task(wrap):
    """A task that is ready to run keeps only the message of the last request to cancel it."""

    async def main(hosts, _):
        held = asyncio.Event()

        async def work(lock):
            async with lock:
                held.set()
                await wrap(spin())

        async with synod.connect(hosts) as cell:
            lock = cell.lock("/lock")
            task = asyncio.create_task(work(lock))
            await held.wait()
            task.cancel()
            lock.acquisition.lose("the cell did not respond in time")
            await asyncio.wait([task])
            assert task.cancelled()

    in_calm_world(main)


def test_a_lock_tells_its_cancellation_from_that_of_another_holder_at_its_path():
    """The inner one is lost while its body cleans up after the loss of the outer one. Both messages have the same words."""

    async def main(hosts, _):
        went_on = False

        async def work(outer, inner):
            nonlocal went_on
            async with outer:
                with contextlib.suppress(synod.LockLost):
                    async with inner:
                        try:
                            outer.acquisition.lose("the cell did not respond in time")
                            await asyncio.sleep(30)
                        finally:
                            inner.acquisition.lose("the cell did not respond in time")
                            await asyncio.sleep(30)
                went_on = True

        async with synod.connect(hosts) as cell:
            with pytest.raises(synod.LockLost):
                await work(Semaphore(cell, "/permits", 2), Semaphore(cell, "/permits", 2))
            assert not went_on

    in_calm_world(main)


@pytest.mark.parametrize("error", [None, synod.LockLost, ValueError])
def test_a_body_that_raises_after_its_loss_keeps_another_cancellation(error):
    """The end of the block receives the lock's own cancellation, and with it that of a timeout or a shutdown."""

    async def main(hosts, _):
        async def work(lock):
            with contextlib.suppress(synod.LockLost, ValueError):
                async with lock:
                    asyncio.get_running_loop().call_soon(task.cancel)
                    lock.acquisition.lose("the cell did not respond in time")
                    if error is not None:
                        raise error("the body has failed")
            await asyncio.sleep(30)

        async with synod.connect(hosts) as cell:
            task = asyncio.create_task(work(cell.lock("/lock")))
            await asyncio.wait([task])
            assert task.cancelled()

    in_calm_world(main)


@pytest.mark.parametrize("is_outer_first", [False, True])
def test_the_check_of_an_inner_lock_keeps_the_cancellation_of_an_outer_one(is_outer_first):
    """A body has blocked the event loop past both leases. It must not go on after the LockLost of the inner lock."""

    async def main(hosts, _):
        went_on = False

        async def work(outer, inner):
            nonlocal went_on
            async with outer:
                with contextlib.suppress(synod.LockLost):
                    async with inner:
                        if is_outer_first:
                            outer.acquisition.lose("the cell did not respond in time")
                        else:
                            asyncio.get_running_loop().call_soon(outer.acquisition.lose, "the lease has ended")
                        inner.acquisition.lose("the cell did not respond in time")
                        inner.check()
                await asyncio.sleep(30)
                went_on = True

        async with synod.connect(hosts) as cell:
            with pytest.raises(synod.LockLost):
                await work(cell.lock("/outer"), cell.lock("/inner"))
            assert not went_on

    in_calm_world(main)


@pytest.mark.parametrize("turns", range(6))
def test_a_task_group_that_fails_together_with_the_loss_does_not_end_the_task_as_cancelled(turns):
    """From Python 3.13 on, a group that has failed takes back its own request, and repeats that of the lock."""

    async def main(hosts, _):
        async def fail():
            await asyncio.sleep(0)
            raise ValueError("the child has failed")

        async def lose(lease):
            for _ in range(turns):
                await asyncio.sleep(0)
            lease.lose("the cell did not respond in time")

        async def work(lock):
            async with lock, asyncio.TaskGroup() as group:
                group.create_task(fail())
                losing = asyncio.create_task(lose(lock.acquisition))
                await asyncio.shield(losing)
                await asyncio.sleep(30)

        async with synod.connect(hosts) as cell:
            task = asyncio.create_task(work(cell.lock("/lock")))
            await asyncio.wait([task])
            assert not task.cancelled()
            assert isinstance(task.exception(), ExceptionGroup)

    in_calm_world(main)


@pytest.mark.parametrize("error", [None, ValueError])
def test_a_request_that_was_taken_back_does_not_end_the_task_as_cancelled(error):
    """The body does what such a TaskGroup does, so that earlier versions of Python show it too."""

    async def main(hosts, _):
        async def work(lock):
            async with lock:
                task.cancel()
                lock.acquisition.lose("the cell did not respond in time")
                task.uncancel()
                if error is not None:
                    raise error("the body has failed")

        async with synod.connect(hosts) as cell:
            task = asyncio.create_task(work(cell.lock("/lock")))
            await asyncio.wait([task])
            assert not task.cancelled()
            assert isinstance(task.exception(), error or synod.LockLost)

    in_calm_world(main)
