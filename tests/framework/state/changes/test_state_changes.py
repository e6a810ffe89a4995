"""`Service.changes` keeps a copy equal to the state in every store, and never reports a false deletion."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import sqlite3
from dataclasses import dataclass

import pytest

import synod
from _docs import example, page
from _peers import JVM, ZooKeeper
from client.client_systems import unique_root, wait_until
from framework.state.changes.changes_world import STORES, shop, step, store, time_out
from framework.state.postgres.state_pgbouncer import pgbouncer
from framework.state.state_databases import server, sql, url
from synod.client.protocol._watches import WatchTable
from synod.formats.state import CELL, POSTGRESQL, Layout
from synod.framework.service.instance import LocalInstance
from synod.framework.state.admin import StateAdmin
from synod.framework.state.changes import _feed_location, _feed_marks
from synod.framework.state.postgres import Database
from synod.service import StateChange

pytestmark = pytest.mark.usefixtures("synod_cell")


class Copy(dict):
    """The stock of each item, as a feed has reported it."""

    def __init__(self, changes):
        super().__init__()
        self.changes, self.etags = changes, {}

    async def take(self):
        for key, state, etag in (batch := await step(self.changes)):
            self[sku := int(key.removeprefix("/items/"))], self.etags[key] = state.get("stock"), etag
            if not state:
                del self[sku], self.etags[key]
        return batch

    async def catch_up(self):
        while await self.take():
            pass
        return self

    async def reach(self, wanted):
        while self != wanted:
            assert await self.take(), "only one batch is empty"


@pytest.fixture
def clients(monkeypatch):
    """The clients that feeds have created."""
    made, make = [], LocalInstance.another_client
    monkeypatch.setattr(LocalInstance, "another_client", lambda instance: made.append(make(instance)) or made[-1])
    return made


async def test_a_copy_follows_a_prefix_and_resumes_with_only_the_differences(store):
    (app, put), (script, _) = shop(**store), shop(**store)
    async with script.connect():
        copy = await Copy(script.changes("/items/1")).catch_up()  # before the first start of the service
        async with app:
            for sku in (1, 10, 11, 12, 2):
                await put(sku, sku)
            await copy.reach({1: 1, 10: 10, 11: 11, 12: 12})
            await time_out(copy.changes)
            await put(None, 1)
            assert await copy.take() == [StateChange("/items/1", {}, "")]
            await copy.changes.aclose()
            for stock, sku in (None, 10), (0, 11), (13, 13), (0, 12), (12, 12):
                await put(stock, sku)
            resumed, reported = script.changes("/items/1", known=copy.etags | {"/items/3": "other"}), {}
            while batch := await step(resumed):
                reported |= {key: state for key, state, _ in batch}
            assert reported == {"/items/10": {}, "/items/11": {"stock": 0}, "/items/13": {"stock": 13}}
        waiting = asyncio.create_task(step(resumed))
    assert await waiting == "ended"


@pytest.mark.parametrize("store", [STORES[0], STORES[3]], indirect=True)
@pytest.mark.parametrize("expires", [False, True])
async def test_lost_events_are_made_up_for(store, expires, clients, synod_cell, monkeypatch):
    """After a reconnect, only the changed keys are read. Both servers are used with a chroot."""
    app, put = shop(cell=(hosts := store.get("cell", synod_cell.hosts + unique_root())))
    async with app:
        for sku in range(8):
            await put(1, sku)
        copy, read = await Copy(app.changes()).catch_up(), []
        with monkeypatch.context() as patch:
            patch.setattr(WatchTable, "fire", lambda _table, _event: [])
            for stock, sku in (None, 0), (2, 1), (2, 8):
                await put(stock, sku)
            await clients[0].sync()
        original = _feed_marks.Marks.read
        monkeypatch.setattr(_feed_marks.Marks, "read", lambda marks, keys: read.extend(keys) or original(marks, keys))
        if expires:
            async with synod.connect(hosts, session=clients[0].session):
                pass
        else:
            clients[0]._driver._protocol.transport.abort()
        await copy.reach({1: 2, 8: 2} | dict.fromkeys(range(2, 8), 1))
        assert expires or sorted(read) == ["/items/0", "/items/1", "/items/8"]
        await put(None, 8)
        await copy.reach({1: 2} | dict.fromkeys(range(2, 8), 1))


async def test_an_empty_znode_that_is_written_between_two_connections_is_found(clients, monkeypatch):
    """Such a write changes neither a known key nor a list of children."""
    app, put = shop()
    async with app:
        await put(1)
        value, _ = await app.cell.get(path := Layout("shop").key_path("/items/1"))
        await app.cell.set(path, value.replace(b'"stock":1', b""))
        copy = await Copy(app.changes()).catch_up()
        with monkeypatch.context() as patch:
            patch.setattr(WatchTable, "fire", lambda _table, _event: [])
            await put(2)
            await clients[0].sync()
        clients[0]._driver._protocol.transport.abort()
        await copy.reach({1: 2})


async def test_a_key_whose_read_has_failed_is_read_again(monkeypatch, caplog):
    app, put = shop()

    async def fail_once(_marks, _keys):
        patch.undo()
        raise synod.Unavailable("no response")

    async with app:
        copy = await Copy(app.changes()).catch_up()
        with monkeypatch.context() as patch:
            patch.setattr(_feed_marks.Marks, "read", fail_once)
            await put(1)
            await copy.reach({1: 1})
        assert "are delayed; retrying: no response" in caplog.text


async def check_expiry(app, put):
    async with app:
        while not (copy := await Copy(app.changes()).catch_up()):  # on a busy machine, it may expire first
            await put(1)
        await copy.reach({})


@pytest.mark.slow
@pytest.mark.parametrize("store", STORES[:2], indirect=True)
async def test_an_expired_key_is_reported_without_waiting_for_its_deletion(store, monkeypatch):
    monkeypatch.setattr(_feed_marks.Marks, "_on_event", lambda _marks, _event: None)
    await check_expiry(*shop(**store, state_ttl_s=2))


@pytest.mark.thorough
@pytest.mark.requires("zookeeper")
async def test_an_expired_key_is_reported_between_two_cleanups_of_zookeeper(tmp_path):
    options = ("-Dzookeeper.extendedTypesEnabled=true", "-Dznode.container.checkIntervalMs=600000")
    with ZooKeeper(tmp_path, 1, tick_ms=1_000, jvm=(*JVM, *options)) as zookeeper:
        await check_expiry(*shop(state_ttl_s=2, cell=zookeeper.hosts))


@dataclass
class Item:
    stock: int = 0
    text: str = ""


@pytest.mark.parametrize("store", STORES[:2], indirect=True)
@pytest.mark.parametrize("option", ["atomic", "pipelined"])
async def test_large_typed_states_arrive_in_limited_batches_and_only_if_saved(store, option, monkeypatch):
    monkeypatch.setattr(_feed_marks, "PAGE_ROWS", 4)
    app, put = shop(**store, **{option: True})

    @app.writes(key="/items/{sku:int}")
    async def add(sku: int, *, fails: bool = False):
        item = synod.state(Item)
        item.stock, item.text = item.stock + 1, "茶" * 10_000
        if option == "atomic":
            await put(-1 if fails else item.stock, sku + 100)
        if fails:
            raise ValueError

    async with app:
        copy = await Copy(app.changes()).catch_up()
        await asyncio.gather(*(add(sku % 6) for sku in range(18)))
        with pytest.raises(synod.service.CallFailed):
            await add(0, fails=True)
        await add(1)
        wanted = {int(key[7:]): state["stock"] async for key, state in app.states()}
        assert wanted.items() >= {0: 3, 1: 4}.items()
        while copy != wanted:
            assert len(await copy.take()) <= 4 or store["state"] is not True
            assert copy.get(0, 0) <= 3
            assert copy.get(100) != -1
        [(_, state, _)] = await step(app.changes("/items/5"))
        assert Item(**state) == Item(3, "茶" * 10_000)


@pytest.mark.requires("postgres")
@pytest.mark.slow
async def test_a_move_raises_instead_of_deleting_and_keeps_the_etags(url):
    (app, put), etags = shop(), None
    async with app:
        await put(1)
    async with synod.connect() as cell, contextlib.AsyncExitStack() as stack:
        stack.callback((database := Database(url)).close)
        admin = StateAdmin(cell, "shop", database)
        for state, target in (True, POSTGRESQL), (url, CELL):
            async with (script := shop(state=state)[0]).connect():
                batch = await step(changes := script.changes(known=etags))
                if etags is None:
                    etags, batch = {key: etag for key, _, etag in batch}, await step(changes)
                assert batch == []
                await admin.move(target)
                await admin.delete_original(lambda: None)
                with pytest.raises(synod.UserError, match="the data of shop"):
                    await step(changes)


@contextlib.asynccontextmanager
async def stopped_shop():
    """Yield a feed that has reported one key, and an operator's access to the state of the stopped service."""
    app, put = shop()
    async with app:
        await put(1)
    async with synod.connect() as cell, (script := shop()[0]).connect():
        copy = await Copy(script.changes()).catch_up()
        yield copy.changes, cell, StateAdmin(cell, "shop")


async def test_a_restore_raises_and_the_feed_can_continue_afterward():
    async with stopped_shop() as (changes, cell, admin):
        value, _ = await cell.get(path := admin.locator.layout.key_path("/items/1"))
        async with admin.locator.exclusive():
            await cell.delete(path)
            with pytest.raises(synod.UserError, match="a restore"):
                await step(changes)
            await cell.create(path, value.replace(b'"stock":1', b'"stock":7'))
        assert [change.state for change in await step(changes)] == [{"stock": 7}]


async def test_a_restore_that_ends_between_a_read_and_its_check_causes_no_deletion(monkeypatch):
    has_read, has_restored, read = asyncio.Event(), asyncio.Event(), _feed_marks.Marks.read

    async def slow_read(marks, keys):
        found = await read(marks, keys)
        has_read.set()
        await has_restored.wait()
        return found

    async with stopped_shop() as (changes, cell, admin):
        monkeypatch.setattr(_feed_marks.Marks, "read", slow_read)
        monkeypatch.setattr(_feed_location, "CHECK_S", 3600)
        await time_out(changes)
        value, _ = await cell.get(path := admin.locator.layout.key_path("/items/1"))
        async with admin.locator.exclusive():
            await cell.delete(path)
            await has_read.wait()
            await cell.create(path, value.replace(b'"stock":1', b'"stock":7'))
        has_restored.set()
        assert [change.state for change in await step(changes)] == [{"stock": 7}]


async def test_a_missing_state_does_not_empty_the_copy():
    async with (script := shop()[0]).connect():
        with pytest.raises(synod.UserError, match="Check the cell, the chroot"):
            await step(script.changes(known={"/items/1": "etag"}))


@pytest.mark.slow
async def test_a_feed_without_keys_notices_a_command(monkeypatch):
    monkeypatch.setattr(_feed_location, "CHECK_S", 0)
    async with synod.connect() as cell, (script := shop()[0]).connect():
        changes = (await Copy(script.changes()).catch_up()).changes
        async with StateAdmin(cell, "shop").locator.exclusive():
            with pytest.raises(synod.UserError, match="is changing the data"):
                await step(changes)


@pytest.mark.parametrize("store", STORES[1:2], indirect=True)
async def test_an_outage_of_the_database_only_delays_the_feed(store, caplog):
    other, (app, put) = store["state"].replace("/postgres?", "/template1?"), shop(**store)
    async with app:
        await put(1)
        copy = await Copy(app.changes()).catch_up()
        waiting = asyncio.create_task(copy.reach({1: 2}))
        sql(other, "ALTER DATABASE postgres ALLOW_CONNECTIONS false")
        try:
            sql(other, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'postgres'")
            await wait_until(lambda: waiting.done() or "are delayed" in caplog.text, "the warning")
        finally:
            sql(other, "ALTER DATABASE postgres ALLOW_CONNECTIONS true")
        await put(2)
        await waiting


async def test_a_feed_closes_its_connection_however_it_ends(clients):
    app, put = shop()
    async with app:
        await put(1)
        assert not clients, "a service without a feed pays nothing"
        closed, dropped, left = feeds = [app.changes() for _ in range(3)]
        for changes in feeds:
            await step(changes)
        await closed.aclose()
        assert [client.is_closed for client in clients] == [True, False, False]
        assert await step(closed) == "ended"
        del dropped, feeds
        await wait_until(lambda: clients[1].is_closed, "the end of the dropped feed")
        assert await asyncio.to_thread(asyncio.run, step(left)) == []
    assert clients[2].state == "closed"
    assert await step(left) == "ended"


async def test_a_request_releases_its_feed_and_a_task_can_continue(clients):
    kept = []

    async def api(_scope, _receive, send):
        kept.append(await Copy(app.changes("/items/")).catch_up())
        await send({"type": "http.response.start", "status": 204, "headers": []})
        await send({"type": "http.response.body"})

    app, put = shop(app=api, key="/rooms/{room}")
    scope = {"type": "http", "method": "GET", "path": "/rooms/a", "headers": [], "query_string": b""}
    async with app:
        await put(1, 1)
        await app(scope, asyncio.Queue().get, asyncio.Queue().put)
        await wait_until(lambda: clients[0].is_closed, "the release")
        await put(2, 2)
        assert [change.key for change in await kept[0].take()] == ["/items/2"]
        await time_out(kept[0].changes)


async def test_mistakes_are_named(caplog):
    app, _ = shop()
    with pytest.raises(synod.UserError, match="state=True"):
        await step(shop(state=False)[0].changes())
    with pytest.raises(synod.UserError, match="has not started"):
        await step(app.changes())
    async with app:
        for prefix in ("/item/", "items", "/items/*", "/items/{sku}", None):
            with pytest.raises(synod.UserError, match="prefix"):
                await step(app.changes(prefix))
        for known in (["/items/1"], "etag", {b"/items/1": "etag"}, {"/items/1": None}):
            with pytest.raises(synod.UserError, match="known must be"):
                app.changes(known=known)
        with pytest.raises(synod.UserError, match="Pass whole keys"):
            await step(app.changes("/items/", known={"1": "etag"}))


async def test_a_watch_with_a_wildcard_points_to_changes(caplog):
    app, _ = shop()
    app.writes(key="/accounts/{name}")(open_account)
    async with app:
        with pytest.raises(synod.UserError, match=r"app.changes\('/items/'\)"):
            await step(app.watch("/items/*"))
        for _ in range(2):
            assert await step(app.watch("/accounts/*")) == {}, "this is a valid key"
        assert caplog.text.count("app.changes('/accounts/')") == 1


async def open_account(name: str):
    pass
