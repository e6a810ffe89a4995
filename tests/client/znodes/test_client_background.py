"""Background work is logged when it fails, and a loop starts again."""

import asyncio
import contextvars
import itertools

import pytest

import synod
from _background_faults import break_loop, fail_once
from _waiting import wait_until
from client.recipes.recipes_world import in_calm_world
from synod.client._internal import start_loop, start_task
from synod.formats import FailingLoop


def simulate(test):
    async def main(hosts, _world):
        async with synod.connect(hosts, session_timeout_ms=30_000) as cell:
            await test(cell)

    in_calm_world(main)


async def fail():
    raise RuntimeError("a private value")


async def reports(cell):
    names = await cell.children("/refusals") if await cell.exists("/refusals") else ()
    return [(await cell.get(f"/refusals/{name}"))[0] for name in names]


@pytest.mark.fails_in_background
def test_the_pause_doubles_up_to_a_limit_and_is_reset_by_a_recovery(background_failures):
    starts = []

    async def run():
        starts.append(asyncio.get_running_loop().time())
        if len(starts) == 8:
            await asyncio.sleep(61)
        if len(starts) < 10:
            await fail()

    simulate(lambda cell: start_loop(cell, "the work", run))
    assert [round(b - a) for a, b in itertools.pairwise(starts)] == [1, 2, 4, 8, 16, 30, 30, 61 + 1, 2]
    assert len(background_failures) == 9
    assert all(text.startswith("the work has failed") and "Traceback" in text for text in background_failures)


@pytest.mark.fails_in_background
@pytest.mark.parametrize(("failures", "published"), [(2, 0), (3, 1)])
def test_loops_that_keep_failing_share_a_report_until_they_recover(failures, published):
    async def test(cell):
        calls = itertools.count()

        async def run():
            if next(calls) < 2 * failures:
                await fail()

        await asyncio.gather(start_loop(cell, "the work", run), start_loop(cell, "the work", run))
        found = await reports(cell)
        assert [FailingLoop.decode(data)[2:] for data in found] == [("the work", "RuntimeError")] * published
        assert b"private" not in b"".join(found)
        await asyncio.sleep(65)
        assert await reports(cell) == []

    simulate(test)


@pytest.mark.fails_in_background
def test_only_its_own_cancellation_ends_a_loop(background_failures):
    """It also ends the loop if the cleanup raises."""

    async def test(cell):
        awaited = []

        async def run():
            awaited.append(asyncio.get_running_loop().create_future())
            try:
                await awaited[-1]
            finally:
                if len(awaited) == 2:
                    await fail()

        task = start_loop(cell, "the work", run)
        (await wait_until(lambda: awaited))[0].cancel()
        await wait_until(lambda: len(awaited) == 2)
        task.cancel()
        await wait_until(task.cancelled)

    simulate(test)
    assert len(background_failures) == 2


def test_a_loop_does_not_inherit_the_context_of_a_request():
    request, seen = contextvars.ContextVar("request", default=None), []

    async def run():
        seen.append(request.get())

    simulate(lambda cell: request.set(1) and start_loop(cell, "the work", run))
    assert seen == [None]


@pytest.mark.fails_in_background
def test_a_task_is_logged_although_its_owner_keeps_it(background_failures):
    async def test(cell):
        await asyncio.wait([start_task(cell, "the work", fail())])
        assert len(background_failures) == 1

    simulate(test)


def test_an_exception_that_the_caller_takes_is_not_logged(monkeypatch, background_failures):
    async def test(cell):
        with pytest.raises(RuntimeError):
            await cell.run_in_background(fail())
        fail_once(monkeypatch, synod.Cache, "_show")
        with pytest.raises(RuntimeError):
            await synod.Cache(cell, "/config").start()

    simulate(test)
    assert not background_failures


@pytest.mark.fails_in_background
@pytest.mark.parametrize("step", ["_read_data", "_read_names", "_show"])
def test_a_cache_misses_no_change_because_of_a_failure(step, monkeypatch, background_failures):
    async def test(cell):
        await cell.create("/config/a", b"1", makepath=True)
        async with synod.Cache(cell, "/config", depth=None) as cache:
            fail_once(monkeypatch, synod.Cache, step)
            change = cell.transaction()
            change.set("/config/a", b"2")
            change.create("/config/a/b", b"3")
            await change.commit()
            await wait_until(lambda: background_failures)
            assert not cache.is_fresh
            await wait_until(lambda: cache.is_fresh)
            assert cache.view == {"a": b"2", "a/b": b"3"}

    simulate(test)


@pytest.mark.fails_in_background
def test_a_holder_learns_of_a_broken_lock_after_its_watch_has_failed(background_failures):
    async def test(cell):
        lock = cell.lock("/locks/a")
        await lock.acquire()
        await asyncio.sleep(1)
        await break_loop("watch_for_deletion", background_failures)
        await cell.delete(lock.holder_path)
        await wait_until(lock.lost.is_set)

    simulate(test)
