"""A request or a task fails if it changes a record that was loaded before it, and leaves that record as it was."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import contextlib
from dataclasses import dataclass, field

import fastapi
import httpx
import pytest
from pydantic import BaseModel

import synod
from _waiting import wait_until
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing
from synod.framework.service.instance._background import close_backgrounds
from synod.framework.tables import _cached_records, _unsaved


class Shop(BaseModel):
    id: int
    visits: int = 0
    flags: dict[str, bool] = {}


@dataclass(slots=True)
class SlottedShop:
    id: int
    visits: int = 0
    flags: dict[str, bool] = field(default_factory=dict)


class Mall:
    def __init__(self, model=Shop, **options):
        api = fastapi.FastAPI()
        self.app = app = synod.Service("mall", api, **options)
        self.shops, self.model = app.table("/shops/{id}", model), model
        self.cached = self._handler = None

        @api.api_route("/", methods=["GET", "POST"])
        async def run():
            await self._handler()

        @app.transaction
        async def put(shop):
            await self.shops.put(shop)

        self.put = put

    @contextlib.asynccontextmanager
    async def running(self):
        """The first request fills the cache."""

        async def load():
            self.cached = await self.shops.get(1)

        async with self.app:
            await self.put(self.model(id=1))
            await self.request(load, "GET")
            yield self

    async def request(self, handler, method="POST"):
        self._handler = handler
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://mall") as client:
            return await client.request(method, "/")

    async def start_sale(self):
        self.cached.flags["sale"] = True

    async def count_visit(self):
        self.cached.visits = 1


@pytest.fixture(autouse=True)
def short_wait(synod_cell, monkeypatch):
    monkeypatch.setattr(_cached_records, "_PUT_WAIT_S", 0.02)


@pytest.mark.parametrize("store", ["cell", needing("postgres")])
@pytest.mark.parametrize("model", [Shop, SlottedShop])
@pytest.mark.parametrize("change", [Mall.start_sale, Mall.count_visit])
async def test_a_write_that_changes_a_cached_record_fails_each_time(request, store, model, change):
    async def handler():
        await change(mall)
        await mall.shops.add(model(id=2))

    options = {"state": request.getfixturevalue("url")} if store == "postgres" else {}
    async with Mall(model, **options).running() as mall:
        for _ in range(2):
            response = await mall.request(handler)
            assert (response.status_code, "such as one in a cache" in response.text) == (500, True)
        assert [mall.cached] == await mall.shops.find() == [model(id=1)]


async def test_a_restart_does_not_hide_the_change(synod_cell):
    async def handler():
        await mall.start_sale()
        await mall.shops.add(Shop(id=2))

    async with Mall().running() as mall:
        synod_cell.restart_transactions()
        assert (await mall.request(handler)).status_code == 500


async def test_a_cache_outlives_the_client_that_has_loaded_it():
    mall = Mall()
    await mall.put(Shop(id=1))
    mall.cached = await mall.shops.get(1)
    await asyncio.to_thread(close_backgrounds)
    async with mall.app:
        assert (await mall.request(mall.start_sale)).status_code == 500


async def test_a_read_that_assigns_to_a_cached_record_fails_unless_it_refreshes_it():
    async def refresh():
        mall.cached.visits = (await mall.shops.get(1)).visits

    async with Mall().running() as mall:
        await mall.put(Shop(id=1, visits=7))
        assert (await mall.request(mall.count_visit, "GET")).status_code == 500
        assert (await mall.request(refresh, "GET")).status_code == 200
        assert mall.cached.visits == 7


@pytest.mark.parametrize("change", [Mall.start_sale, Mall.count_visit])
async def test_a_task_that_changes_a_cached_record_is_set_aside(caplog, change):
    mall = Mall()

    @mall.app.task
    async def work():
        await change(mall)

    async def send():
        work.send()

    async with mall.running():
        await mall.request(send)
        await wait_until(lambda: "was set aside" in caplog.text)
        assert "a record of /shops/{id}" in caplog.text


async def test_a_write_may_update_a_record_together_with_its_cache():
    async def write_through():
        for shop in (mall.cached, await mall.shops.get(1)):
            shop.flags["sale"] = True
            shop.visits += 1

    async def put_cached():
        await mall.start_sale()
        await mall.shops.put(mall.cached)

    async with Mall().running() as mall:
        await mall.put(Shop(id=1, visits=7))
        assert (await mall.request(write_through)).status_code == 200
        assert await mall.shops.get(1) == Shop(id=1, visits=8, flags={"sale": True})
        assert (await mall.request(put_cached)).status_code == 200


@pytest.mark.parametrize("other", ["assigns", "puts soon", "puts late"])
async def test_other_code_that_changes_a_record_during_a_write_loses_nothing_silently(monkeypatch, other):
    has_begun, is_changed, has_ended = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def handler():
        has_begun.set()
        await is_changed.wait()
        has_ended.set()

    if other == "puts soon":
        monkeypatch.setattr(_cached_records, "_PUT_WAIT_S", 60)
    async with Mall().running() as mall:
        write = asyncio.create_task(mall.request(handler))
        await has_begun.wait()
        await (mall.count_visit() if other == "assigns" else mall.start_sale())
        is_changed.set()
        await (has_ended.wait() if other == "puts soon" else write)
        if other == "puts late":
            with pytest.raises(synod.UserError, match="was undone"):
                await mall.put(mall.cached)
        else:
            await mall.put(mall.cached)
            assert await mall.shops.get(1) != Shop(id=1)
        assert (await write).status_code == (500 if other == "puts late" else 200)


async def test_a_write_compares_no_record_that_the_program_has_dropped(monkeypatch):
    async def read():
        await mall.shops.find()

    async def nothing():
        pass

    monkeypatch.setattr(_unsaved, "CHECK_S", 3600)
    async with Mall().running() as mall:
        mall.cached = None
        await mall.request(read, "GET")
        await mall.request(nothing)
        assert mall.app._instance.tables.engine.catalog.watches.cached() == []
