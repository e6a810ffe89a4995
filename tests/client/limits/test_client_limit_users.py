"""Rate limits for each user, in virtual time: they are exact, they can change, and they leave nothing behind."""

import asyncio
import contextlib
import gc
import json
import random
import weakref

import pytest

import synod
from client.limits.limit_world import plan_of, play
from client.recipes.recipes_world import in_calm_world
from synod.base import BadArguments, Unimplemented
from synod.client import Cell

HOURLY = {"rate": 5 / 3600, "burst": 5}


def with_workers(count, story):
    """Run a coroutine function with this number of clients."""

    async def main(hosts, _world):
        async with contextlib.AsyncExitStack() as stack:
            await story(*[await stack.enter_async_context(synod.connect(hosts)) for _ in range(count)])

    in_calm_world(main, patience=1_000)


@pytest.fixture(params=["ttl", "sweep"])
def server(request, monkeypatch):
    """A cell, or a server that rejects a time to live, as Apache ZooKeeper does by default."""
    create_stat = Cell.create_stat

    async def without_ttl(self, *arguments, ttl_ms=None, **options):
        if ttl_ms is not None:
            raise Unimplemented("no time to live")
        return await create_stat(self, *arguments, **options)

    if request.param == "sweep":
        monkeypatch.setattr(Cell, "create_stat", without_ttl)
    return request.param


@pytest.mark.parametrize("timeout", [0, 1])
def test_a_user_gets_exactly_the_burst_from_any_workers(timeout):
    """At any pace, and when the requests are concurrent."""

    async def story(*workers):
        async def take(user, number):
            return await workers[number % 4].limit(f"/limits/{user}", **HOURLY).take(timeout=timeout)

        for pause in (0, 0.3, 1.1):
            taken = []
            for number in range(7):
                taken.append(await take(pause, number))
                await asyncio.sleep(pause)
            assert taken == [True] * 5 + [False] * 2
        assert sum(await asyncio.gather(*(take("parallel", number) for number in range(9)))) == 5

    with_workers(4, story)


def test_a_user_within_the_rate_is_never_rejected():
    """Even with a burst below the number of workers, and after the user has exceeded the limit earlier."""

    async def story(*workers):
        rng = random.Random(1)

        async def take():
            return await rng.choice(workers).limit("/limits/user", rate=2, burst=2).take(timeout=0)

        assert not all([await take() for _ in range(6)])
        for _ in range(30):
            await asyncio.sleep(0.6)
            assert await take()

    with_workers(3, story)


def test_a_first_call_with_timeout_zero_waits_for_a_slow_cell(monkeypatch):
    get = Cell.get

    async def slow(self, *arguments, **options):
        await asyncio.sleep(0.4)
        return await get(self, *arguments, **options)

    monkeypatch.setattr(Cell, "get", slow)

    async def story(cell):
        for _ in range(2):  # the second call comes while the share of the first call is being released
            assert await cell.limit("/limits/small", **HOURLY).take(timeout=0)
        assert await cell.limit("/limits/large", rate=100).take(timeout=0)

    with_workers(1, story)


def test_rejected_calls_rarely_reach_the_cell():
    """A user who keeps sending requests must not overload the cell."""

    async def story(cell):
        taken = 0
        for _ in range(300):
            taken += await cell.limit("/limits/user", **HOURLY).take(timeout=0)
            await asyncio.sleep(0.01)
        assert taken == 5
        assert (await cell.get("/limits/user"))[1].version < 25

    with_workers(1, story)


def test_a_steady_user_of_a_small_limit_keeps_a_share():
    """It needs one to continue during an outage of the cell."""

    async def story(cell):
        for _ in range(13):
            assert await cell.limit("/limits/api", rate=2).take(timeout=5)
            await asyncio.sleep(1)
        assert json.loads((await cell.get("/limits/api"))[0])["copies"]

    with_workers(1, story)


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 12))])
def test_no_fault_lets_a_small_limit_grant_more(seed):
    plan, options = plan_of(seed)
    outcome, judge = play(seed, plan, wants=(0.5,) * 4, rate=1, burst=3, seconds=40.0, wait=0, **options)
    assert outcome.violation is None, outcome.violation
    assert judge.total > 0


def test_unused_limits_leave_nothing_behind(server):
    """Neither znodes nor directories nor objects, even if their client is gone. Znodes of other origins stay."""

    async def story(gone, other):
        await other.create("/limits/prepared", makepath=True)
        await other.create("/limits/document", b"text")
        assert await gone.limit("/limits/prepared", rate=5).take(timeout=0)
        for user in range(3):
            assert await gone.limit(f"/limits/{user}/login", rate=5).take(timeout=0)
        await gone.close()
        limits = []
        for user in range(3, 5):
            assert await other.limit(f"/limits/{user}/login", rate=5).take(timeout=0)
            limits.append(weakref.ref(other.limit(f"/limits/{user}/login", rate=5)))
        await asyncio.sleep(35)
        assert sorted(await other.children("/limits")) == ["document", "prepared"]
        gc.collect()
        assert [limit() for limit in limits] == [None, None]

    with_workers(2, story)


def test_a_limit_does_not_expire_before_it_is_full(server):
    """Also if its rate was lowered after its znode was created, and during a long pause."""

    async def story(one, other):
        assert await one.limit("/limits/slow", **HOURLY).take(5, timeout=0)
        assert await one.limit("/limits/lowered", rate=5, burst=5).take(timeout=0)
        assert await one.limit("/limits/lowered", **HOURLY).take(4, timeout=0)
        one.limit("/limits/paused", rate=5).pause(3_600)
        await asyncio.sleep(30)
        assert not await other.limit("/limits/slow", **HOURLY).take(timeout=0)
        assert not await other.limit("/limits/lowered", **HOURLY).take(2, timeout=0)
        assert not await other.limit("/limits/paused", rate=5).take(timeout=0)

    with_workers(2, story)


def test_a_lost_znode_allows_one_extra_burst():
    """Apache ZooKeeper can delete an expired limit after it has been used again."""

    async def story(one, other):
        assert await one.limit("/limits/lost", **HOURLY).take(5, timeout=0)
        await one.delete("/limits/lost")
        taken = 0
        for _ in range(10):
            for cell in (other, one):
                taken += await cell.limit("/limits/lost", **HOURLY).take(timeout=0)
            await asyncio.sleep(3)
        assert taken == 5

    with_workers(2, story)


def test_a_new_znode_is_not_mistaken_for_the_old_one():
    """Its versions and the numbers of its pauses start over."""

    async def story(one, other):
        limit = one.limit("/limits/api", rate=5)
        limit.pause(1)
        await asyncio.sleep(20)
        assert await one.exists("/limits/api") is None
        other.limit("/limits/api", rate=5).pause(8)
        await asyncio.sleep(1)
        assert not await limit.take(timeout=0)

    with_workers(2, story)


def test_a_write_that_reaches_a_new_znode_grants_nothing(monkeypatch):
    """Between a read and a write, the znode expires, and its successor reaches the same version."""

    async def story(one, other):
        assert await one.limit("/limits/user", **HOURLY).take(timeout=0)
        await asyncio.sleep(1)
        set_ = Cell.set

        async def late(self, *arguments, **options):
            monkeypatch.setattr(Cell, "set", set_)
            await other.delete("/limits/user")
            assert await other.limit("/limits/user", **HOURLY).take(5, timeout=0)
            await asyncio.sleep(0.2)
            assert (await other.get("/limits/user"))[1].version == options["version"]
            return await set_(self, *arguments, **options)

        monkeypatch.setattr(Cell, "set", late)
        assert not await one.limit("/limits/user", **HOURLY).take(timeout=0)

    with_workers(2, story)


@pytest.mark.parametrize(("before", "after"), [(10, 40), (60, 25)])
def test_a_setting_can_steer_a_limit(before, after, caplog):
    """The workers learn the new rate at different times. No call fails, and the new rate applies shortly afterwards."""

    async def story(*workers):
        rates, taken = [before] * 2, []

        async def work(number):
            while True:
                await workers[number].limit("/limits/api", rate=rates[number], burst=rates[number] / 2).take()
                taken.append(number)

        async def count(seconds):
            taken.clear()
            await asyncio.sleep(seconds)
            return len(taken)

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(work(number)) for number in range(2)]
            await count(2)
            rates[0] = after
            assert await count(3) <= 3.5 * max(before, after)
            rates[1] = after
            await count(3)
            assert 3 * after <= await count(4) <= 4.5 * after
            for task in tasks:
                task.cancel()

    with_workers(2, story)
    assert "different values" not in caplog.text


def test_values_that_keep_differing_are_reported(caplog, monkeypatch):
    """Two limits at one path are a mistake."""
    monkeypatch.setattr("synod.client.limits._limit.DIFFERS_S", 3.0)

    async def story(one, other):
        for _ in range(5):
            for rate in (1, 2):
                await one.limit("/limits/callers", rate=rate).take(timeout=0)
            await one.limit("/limits/copies", rate=1).take(timeout=0)
            await other.limit("/limits/copies", rate=2).take(timeout=0)
            await asyncio.sleep(1.5)

    with_workers(2, story)
    assert caplog.text.count("/limits/callers has been used with different values") == 1
    assert "/limits/copies has been used with different values" in caplog.text


def test_a_waiting_call_fails_if_the_burst_drops_below_its_size():
    async def story(cell):
        limit = cell.limit("/limits/api", **HOURLY)
        assert await limit.take(5)
        waiting = asyncio.create_task(limit.take(4))
        await asyncio.sleep(1)
        assert cell.limit("/limits/api", rate=1, burst=3) is limit
        with pytest.raises(BadArguments, match="more than its burst of 3"):
            await waiting

    with_workers(1, story)


def test_a_stored_ledger_without_terms_takes_the_values_of_its_next_user():
    """0.2.0 has stored such ledgers."""
    old = {
        "limit": [50, 50],
        "free": 20,
        "mark": None,
        "line": 0,
        "pause": [0, 0],
        "copies": {"a": [25, 5, 9, 0, 0, 1]},
    }

    async def story(cell):
        await cell.create("/api", json.dumps(old).encode())
        assert await cell.limit("/api", rate=30).take(timeout=0)
        assert json.loads((await cell.get("/api"))[0])["limit"] == [30, 30]

    with_workers(1, story)
