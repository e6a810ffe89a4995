"""An expired key is never served or revived, even while its znode waits behind a backlog of deletions."""

import asyncio
import time
from types import SimpleNamespace

import pytest

import synod
from _peers import JVM, ZooKeeper
from client.client_systems import PATIENCE_S, wait_until
from framework.keys.transactions.transactions_world import bump, running
from framework.state.state_world import problem, serving, shop, shop_api
from synod.core.tree import _reaper
from synod.formats.state import Layout
from synod.framework.state.admin import StateAdmin
from synod.framework.state.bulk import KEYS
from synod.framework.state.cell import _cell_expiry
from synod.framework.state.changes import _watchers

pytestmark = [pytest.mark.slow, pytest.mark.requires("pure")]


@pytest.fixture
def backlog(synod_cell, monkeypatch):
    """A cell in which no expired znode ever gets its turn."""
    monkeypatch.setattr(_reaper, "REAPED_MAX", 0)
    return synod_cell


async def expiry_of(service, *keys):
    async def are_empty():
        return not any([await service.state_of(key, hold=False) for key in keys])

    await wait_until(are_empty, "the expiry")


async def check_readers_and_a_write(service):
    async with serving(service) as client:
        await client.post("/items/a?count=5")
        await expiry_of(service, "/items/a")
        assert await service.cell.exists(Layout("shop").key_path("/items/a"))
        assert (await client.get("/items/a")).json() == {}
        assert [found async for found in service.states()] == []
        rows = StateAdmin(service.cell, "shop").in_cell
        assert [row async for page in rows.pages(KEYS) for row in page] == []
        assert await rows.get("/items/a") is None
        assert (await client.post("/items/a")).json() == {"stock": 1}


async def test_readers_and_writes_find_an_expired_key_empty(backlog):
    await check_readers_and_a_write(shop(state_ttl_s=1))


@pytest.mark.thorough
@pytest.mark.requires("zookeeper")
async def test_the_same_holds_between_two_cleanups_of_zookeeper(tmp_path):
    options = ("-Dzookeeper.extendedTypesEnabled=true", "-Dznode.container.checkIntervalMs=600000")
    with ZooKeeper(tmp_path, 1, tick_ms=1_000, jvm=(*JVM, *options)) as zookeeper:
        await check_readers_and_a_write(shop(state_ttl_s=1, cell=zookeeper.hosts))


async def test_the_clock_of_an_instance_expires_nothing(backlog, monkeypatch):
    monkeypatch.setattr(_cell_expiry, "time", SimpleNamespace(time=lambda: time.time() + 7200))
    async with serving(shop(state_ttl_s=3600)) as client:
        await client.post("/items/a")
        assert (await client.post("/items/a")).json() == {"stock": 2}


async def test_a_watcher_learns_of_the_expiry_without_a_deletion(backlog, monkeypatch):
    monkeypatch.setattr(_watchers, "CHECK_S", 10 * PATIENCE_S)
    async with serving(service := shop(state_ttl_s=1)) as client, asyncio.timeout(PATIENCE_S):
        states = service.watch("/items/a")
        assert await anext(states) == {}
        await client.post("/items/a")
        assert [await anext(states), await anext(states)] == [{"stock": 1}, {}]


async def test_a_write_that_outlasts_its_key_does_not_revive_it(backlog):
    api = shop_api()

    @api.put("/items/{sku}")
    async def outlast(sku: str):
        synod.state()["stock"] += 1
        await expired.wait()

    expired = asyncio.Event()
    async with serving(service := shop(api, state_ttl_s=2)) as client:
        await client.post("/items/a")
        request = asyncio.create_task(client.put("/items/a"))
        await expiry_of(service, "/items/a")
        expired.set()
        assert problem(await request) == (503, "no")
        assert await service.state_of("/items/a") == {}


async def test_a_transaction_starts_again_if_a_key_expires_and_then_finds_it_empty(backlog):
    async with running(state_ttl_s=2) as world:
        a, b, seen = world.key_at(0, "a"), world.key_at(1, "b"), []

        async def outlast(node):
            seen.append(await node.add(b))
            await expiry_of(node.app, f"/k/{b}")
            return bump()

        await world.first.add(b, 5)
        assert (await world.post(a, outlast)).json() == 1
        assert seen == [6, 1]
