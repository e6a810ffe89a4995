"""A timer that fires while an event loop ends leaves no task behind, whose coroutine would never be awaited."""

import asyncio

import pytest

import synod
from _waiting import PATIENCE_S
from synod.client._internal import threads
from synod.client.blocking import _cell as _blocking
from synod.client.locks import _hold

STALL_S = 3_600


def stall():
    """Make the timers of the running loop due in its next iteration, as a busy machine does that stops the thread."""
    loop = asyncio.get_running_loop()
    now = loop.time
    loop.time = lambda: now() + STALL_S


@pytest.fixture(autouse=True)
def watch_after_stall(monkeypatch):
    monkeypatch.setattr(_hold, "WATCH_AFTER_S", STALL_S)


def test_a_blocking_client_that_closes_with_a_young_lock_leaves_no_task(local_hosts, root, monkeypatch):
    """The watch on a held lock starts after a delay, which here ends in the last iteration of the client's loop."""
    loops = []

    async def end_and_stall():
        await threads.end_other_tasks()
        loops.append(asyncio.get_running_loop())
        stall()

    monkeypatch.setattr(_blocking, "end_other_tasks", end_and_stall)
    with synod.BlockingCell(local_hosts) as cell:
        lock = cell.lock(root)
        assert lock.acquire()
    assert asyncio.all_tasks(*loops) == set()


def test_a_closed_client_starts_no_watch_on_the_loop_of_the_application(local_hosts, root):
    """synod cannot cancel the last tasks of that loop."""

    async def main():
        async with synod.connect(local_hosts) as cell:
            lock = cell.lock(root)
            assert await lock.acquire()
        stall()
        return lock

    with asyncio.Runner() as runner:
        lock = runner.run(main())
        assert not lock.held
        assert asyncio.all_tasks(runner.get_loop()) == set()


def test_a_loop_thread_cancels_the_tasks_of_its_last_iteration():
    """Another timer may fire while the first task is canceled."""
    runner, tasks = threads.LoopThread("ending"), []

    def start():
        tasks.append(runner.loop.create_task(asyncio.sleep(0)))
        if len(tasks) == 1:
            runner.loop.call_soon(start)

    async def last():
        runner.loop.call_soon(start)

    runner.end(last)
    runner.wait_ended(PATIENCE_S)
    assert [task.cancelled() for task in tasks] == [True, True]
