"""An expired key is never served or revived, even while its znode waits behind a backlog of deletions."""

import asyncio
import time
from types import SimpleNamespace

import pytest

import synod
from _cells import Replica
from _peers import JVM, ZooKeeper
from client.client_systems import PATIENCE_S, wait_until
from framework.service.keys.transactions.transactions_world import bump, running
from framework.state.state_world import problem, serving, shop, shop_api
from releases.processes import NEW, SYNOD, Site
from synod.core.tree import _reaper
from synod.formats.state import Layout
from synod.framework.state.admin import StateAdmin
from synod.framework.state.bulk import KEYS, Row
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


@pytest.mark.parametrize("source", ["ttl_s", "state_ttl_s", "import", "restore"])
async def test_a_system_lists_no_key_whose_lifetime_came_from_elsewhere(source, backlog, tmp_path):
    def system(hosts=backlog.hosts, **options):
        return synod.AsyncDistributedSystem(["a"], cell=hosts, **options)

    async def command(*words):
        await asyncio.to_thread(Site(tmp_path).run, NEW, *SYNOD, *words)

    if source == "restore":
        with Replica(tmp_path) as other:
            async with system(other.hosts) as writer:
                await writer.write("brief", 1, ttl_s=8)
            await command("backup", "other.synod", "--cell", other.hosts)
        await command("restore", "other.synod", "--below", "/state", "--cell", backlog.hosts)
    else:
        async with system(state_ttl_s=1 if source == "state_ttl_s" else None) as writer:
            if source != "import":
                await writer.write("brief", 1, ttl_s=1 if source == "ttl_s" else None)
    if source == "import":
        async with synod.connect(backlog.hosts) as cell:
            admin = StateAdmin(cell, "system:default")
            async with admin.locator.exclusive():
                await admin.in_cell.put(KEYS, [Row("brief", b'{"value":1}', time.time() + 1)])
    async with system() as reader:
        await reader.write("kept", 1)

        async def has_expired():
            return await reader.read("brief") is None

        await wait_until(has_expired, "the expiry")
        assert await reader.cell.exists(Layout("system:default").key_path("brief"))
        assert await reader.keys() == ["kept"]
