"""A request or a task fails if it changes a record that was loaded before it, and leaves that record as it was."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import contextlib
import copy
import pickle
from dataclasses import dataclass, field

import fastapi
import httpx
import pytest
from pydantic import BaseModel

import synod
from _waiting import wait_until
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing
from synod.framework import _work
from synod.framework.service.instance._background import close_backgrounds
from synod.framework.tables import _unsaved

pytestmark = pytest.mark.usefixtures("synod_cell")


class Shop(BaseModel):
    id: int
    visits: int = 0
    flags: dict[str, bool] = {}


@dataclass(slots=True)
class SlottedShop:
    id: int
    visits: int = 0
    flags: dict[str, bool] = field(default_factory=dict)


@dataclass
class PlainShop:
    id: int
    visits: int = 0
    flags: dict[str, bool] = field(default_factory=dict)
    tags: list[str] | None = None


class Mall:
    def __init__(self, model=Shop, **options):
        self.api = api = fastapi.FastAPI()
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
        async with self.app:
            await self.put(self.model(id=1))
            await self.request(self.load, "GET")
            yield self

    async def request(self, handler, method="POST"):
        self._handler = handler
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://mall") as client:
            return await client.request(method, "/")

    async def load(self):
        self.cached = await self.shops.get(1)

    async def start_sale(self):
        self.cached.flags["sale"] = True

    async def count_visit(self):
        self.cached.visits = 1


@pytest.mark.parametrize("store", ["cell", needing("postgres")])
@pytest.mark.parametrize("model", [Shop, SlottedShop, PlainShop])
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


@pytest.mark.parametrize("is_saved", [False, True])
async def test_a_websocket_that_changes_a_value_inside_a_cached_record_fails_unless_it_saves_it(is_saved):
    mall = Mall()

    @mall.api.websocket("/")
    async def talk(_socket: fastapi.WebSocket):
        await mall.start_sale()
        if is_saved:
            await mall.put(Shop(id=1, flags={"sale": True}))

    scope = {"type": "websocket", "path": "/", "headers": [], "query_string": b""}
    async with mall.running():
        await mall.request(mall.load)  # the first write finds the cache
        with contextlib.nullcontext() if is_saved else pytest.raises(synod.UserError, match="a WebSocket changed"):
            await mall.app(scope, asyncio.Queue().get, asyncio.Queue().put)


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


@contextlib.asynccontextmanager
async def during_write(mall, begin):
    """Run the body while a write waits after `begin`. The yielded list then gets the write's status."""
    has_begun, may_end, statuses = asyncio.Event(), asyncio.Event(), []

    async def handler():
        await begin()
        has_begun.set()
        await may_end.wait()

    write = asyncio.create_task(mall.request(handler))
    await has_begun.wait()
    yield statuses
    may_end.set()
    statuses.append((await write).status_code)


@pytest.mark.parametrize("model", [Shop, SlottedShop, PlainShop])
@pytest.mark.parametrize("change", [Mall.start_sale, Mall.count_visit])
@pytest.mark.parametrize("write_reads_it", [False, True])
async def test_other_code_may_change_a_record_during_a_write_and_put_it_later(model, change, write_reads_it):
    async def begin():
        assert not write_reads_it or mall.cached.flags == {}

    async with Mall(model).running() as mall:
        async with during_write(mall, begin) as statuses:
            await change(mall)
        await mall.put(mall.cached)
        assert (statuses, await mall.shops.get(1) != model(id=1)) == ([200], True)


async def test_only_the_write_that_has_changed_a_cached_record_fails():
    async def read():
        assert mall.cached.flags

    async with Mall().running() as mall:
        async with during_write(mall, mall.start_sale) as statuses:
            assert (await mall.request(read)).status_code == 200
        assert (statuses, mall.cached) == ([500], Shop(id=1))


async def test_a_write_that_changes_a_cached_record_beside_a_read_fails():
    async def read():
        assert mall.cached.flags

    async with Mall().running() as mall:
        async with during_write(mall, mall.start_sale) as statuses:
            assert (await mall.request(read, "GET")).status_code == 200
        assert statuses == [500]


async def test_a_record_cannot_be_put_after_its_change_was_undone():
    async with Mall().running() as mall:
        await mall.request(mall.start_sale)
        with pytest.raises(synod.UserError, match="was undone"):
            await mall.put(mall.cached)


async def test_a_script_may_catch_the_error_of_the_function_that_was_to_save_its_change():
    mall = Mall()

    @mall.app.transaction
    async def reject(shop):
        raise ValueError(shop.visits)

    async with mall.running():
        shop = await mall.shops.get(1)
        shop.visits = -1
        with pytest.raises(ValueError, match="-1"):
            await reject(shop)


async def test_a_script_may_save_its_change_through_a_request_of_its_own_service():
    async with Mall().running() as mall:
        shop = await mall.shops.get(1)
        shop.visits = 5
        assert (await mall.request(lambda: mall.shops.put(Shop(id=1, visits=5)))).status_code == 200


@pytest.mark.parametrize("is_saved_since", [True, False])
async def test_a_change_counts_as_saved_only_by_a_commit_after_its_load(is_saved_since):
    with contextlib.nullcontext() if is_saved_since else pytest.raises(synod.UserError, match="was not saved"):
        async with Mall().running() as mall:
            await mall.put(Shop(id=1, visits=1))
            shop = await mall.shops.get(1)
            shop.visits = 0
            if is_saved_since:
                await mall.put(Shop(id=1, visits=0))
            await mall.put(Shop(id=1, visits=2))


async def test_a_script_may_save_many_changes_through_other_objects(monkeypatch):
    monkeypatch.setattr(_work, "_KEYS_MAX", 2)
    async with Mall().running() as mall:
        for number in range(2, 7):
            await mall.put(Shop(id=number))
        for shop in (shops := await mall.shops.find()):
            shop.visits = 9
            await mall.put(Shop(id=shop.id, visits=9))
        assert len(shops) == 6


@pytest.mark.parametrize("model", [Shop, SlottedShop, PlainShop])
async def test_the_class_of_a_cached_record_works_as_before(model):
    async with Mall(model).running() as mall:
        await mall.request(mall.start_sale)
    shop = model(id=1, flags={"sale": True})
    assert pickle.loads(pickle.dumps(shop)) == copy.deepcopy(shop) == copy.copy(shop) == shop
    assert (hasattr(Shop, "flags"), PlainShop.tags, PlainShop(id=1).tags) == (False, None, None)
    del shop.flags
    assert not hasattr(shop, "flags")


async def test_a_write_compares_no_record_that_it_does_not_read(monkeypatch):
    async def nothing():
        pass

    monkeypatch.setattr(_unsaved, "CHECK_S", 3600)
    async with Mall().running() as mall:
        with monkeypatch.context() as patch:
            patch.delattr(_unsaved.Watch, "compare")
            assert (await mall.request(nothing)).status_code == 200
