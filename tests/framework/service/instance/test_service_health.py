"""An instance publishes its lasting problems, and gives up its keys only if another instance can do better."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
from types import SimpleNamespace

import httpx2
import pytest
from fastapi import FastAPI

import synod
from _cgroups import Cgroups
from client.client_systems import wait_until
from framework.state.state_databases import server, sql, url
from synod.formats.services import Instance
from synod.framework._contended_keys import ContendedKeys
from synod.framework.service.instance import Traffic, _health
from synod.framework.shards import Stalls
from synod.runtime import memory


class Checked:
    """The checks of the instance `a`, whose time, pauses, database and neighbor the test controls."""

    def __init__(self):
        self.now, self.is_reachable, self.published = 0, True, {}
        self.cell = SimpleNamespace(now=lambda: self.now, session_timeout_ms=4_000, is_closed=True)
        self.instances = {"a": Instance("a"), "b": Instance("b")}
        ownership = SimpleNamespace(
            name="a",
            directory=SimpleNamespace(service="shop", instances=self.instances),
            publish_health=self.published.update,
        )
        self.health = _health.Health(self.cell, ownership, None, ContendedKeys("shop"), Traffic())
        self.database = SimpleNamespace(successes=0, rejections=0, last_rejection="disk full")
        self.durability = SimpleNamespace(stall="", warning="")
        rows = SimpleNamespace(database=self.database)
        self.health._store = SimpleNamespace(rows=rows, read=self.read, durability=self.durability)

    async def read(self, _key):
        if not self.is_reachable:
            raise synod.NotApplied("no route")
        self.database.successes += 1

    async def run(self, seconds, *, pause_s=0.0):
        """Let time pass, with one pause in each second. Return whether the keys were ever given up."""
        was_given_up = False
        for _ in range(seconds // 2):
            for tick in range(8):
                self.now += 250_000 + round(1e6 * pause_s) * (tick % 4 == 0)
                Stalls.of(self.cell).explain()
            await self.health.check(lambda: self.now / 1e6)
            was_given_up |= self.published["gives_up_keys"]
        return was_given_up


@pytest.fixture
def checked():
    return Checked()


async def test_the_keys_stay_through_a_common_outage(checked):
    """The other instance notices the start of the outage later, and its end earlier."""
    checked.is_reachable = False
    assert not await checked.run(12)
    assert checked.published["store_failure"] == "no route"
    checked.instances["b"] = Instance("b", store_failure="no route")
    assert not await checked.run(600)
    checked.instances["b"] = Instance("b")
    assert not await checked.run(6)


@pytest.mark.parametrize("other", [Instance("b", store_failure="no route"), Instance("b", weight=0)])
async def test_an_instance_takes_its_keys_back_if_no_other_can_serve_them(checked, other):
    checked.is_reachable = False
    assert await checked.run(16)
    checked.instances["b"] = other
    assert not await checked.run(2)


async def test_a_busy_pool_or_a_short_outage_is_no_failure(checked):
    checked.is_reachable = False
    for _ in range(10):
        await checked.run(4)
        assert not checked.published["store_failure"]
        checked.database.successes += 1  # a request has succeeded
        await checked.run(2)


async def test_rejected_saves_are_published_until_they_stop(checked):
    for _ in range(3):
        assert not checked.published.get("store_failure")
        checked.database.rejections += 100
        assert not await checked.run(8)
    assert checked.published["store_failure"] == "disk full"
    await checked.run(20)
    assert not checked.published["store_failure"]


async def test_hanging_commits_and_an_unsafe_standby_are_published(checked):
    checked.durability.stall, checked.durability.warning = "commits hang", "asynchronous"
    assert not await checked.run(60)
    assert (checked.published["store_failure"], checked.published["store_warning"]) == ("commits hang", "asynchronous")


async def test_memory_near_the_threshold_does_not_keep_changing_the_entry(checked, tmp_path, monkeypatch):
    cgroups = Cgroups(tmp_path)
    monkeypatch.setattr(memory, "PROC", cgroups.proc)
    for used, is_low in ((79, False), (80, True), (79, True), (74, False)):
        cgroups.set(limit=100, anon=used)
        assert not await checked.run(2)
        assert checked.published["is_low_on_memory"] == is_low


async def test_an_instance_that_stutters_says_so_and_keeps_its_keys(checked):
    await checked.run(2, pause_s=20)
    assert not checked.published["stutters"], "a long pause is a stall"
    await checked.run(60)
    assert not await checked.run(20, pause_s=0.4)
    assert checked.published["stutters"]
    await checked.run(32)
    assert not checked.published["stutters"]


@pytest.mark.slow
@pytest.mark.requires("postgres")
async def test_writes_succeed_while_one_instance_is_locked_out_of_the_database(synod_cell, unique, url, monkeypatch):
    monkeypatch.setattr(_health, "CHECK_S", 0.05)
    monkeypatch.setattr(_health, "ALONE_S", 0.1)
    api = FastAPI()

    @api.post("/items/{sku}")
    async def add(sku: str):
        synod.state()["count"] = synod.state().get("count", 0) + 1

    async def statuses():
        return {(await good.post(f"/items/{sku}")).status_code for sku in range(20)}

    async def readiness():
        return [(await http.get("/.synod/ready")).status_code for http in (good, bad)]

    sql(url, "DROP ROLE IF EXISTS other; CREATE ROLE other SUPERUSER LOGIN")
    urls = (url, url.replace("user=postgres", "user=other"))
    services = [synod.Service(unique, api, key="/items/{sku}", state=each, fenced=True) for each in urls]
    async with contextlib.AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, services))
        good, bad = (httpx2.AsyncClient(transport=httpx2.ASGITransport(s), base_url="http://shop") for s in services)
        directory, name = services[0]._instance.ownership.directory, services[1]._instance.name
        await wait_until(lambda: directory.table.shards_of(name), "keys for both instances")

        sql(url, "ALTER ROLE other NOLOGIN")
        sql(url, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'other'")
        await wait_until(lambda: not directory.table.shards_of(name), "the handoff")
        assert "not permitted to log in" in directory.instances[name].store_failure
        assert (await statuses(), await readiness()) == ({200}, [200, 503])

        sql(url, "ALTER ROLE other LOGIN")
        await wait_until(lambda: directory.instances[name].weight, "the return")
        assert (await statuses(), await readiness()) == ({200}, [200, 200])

        monkeypatch.setattr(_health, "CHECK_S", 0.5)
        sql(url, "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END'")
        sql(url, "CREATE TRIGGER fail BEFORE UPDATE ON synod_state EXECUTE FUNCTION fail()")

        async def is_published():
            assert 200 not in await statuses()
            return any("disk_full" in each.store_failure for each in directory.instances.values())

        await wait_until(is_published, "the report of rejected saves")
