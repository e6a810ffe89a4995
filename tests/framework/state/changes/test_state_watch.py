"""`Service.watch` yields the current state first and the latest state last, in every store."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

import synod
from _cells import RealCell, paused
from client.client_systems import wait_until
from framework.state.changes.changes_world import STORES, shop, step, store, time_out
from framework.state.state_databases import server, sql, url
from synod.base import QuotaExceeded
from synod.client import Unavailable
from synod.framework.service import _state_watch
from synod.framework.state.cell import CellStore
from synod.framework.state.changes import _change_signals, _postgres_signals, _watchers
from synod.framework.state.postgres import Database

pytestmark = pytest.mark.usefixtures("synod_cell")

KEY = "/items/1"


@pytest.fixture(autouse=True)
def no_periodic_read(monkeypatch):
    """The periodic read would hide a lost signal."""
    monkeypatch.setattr(_watchers, "CHECK_S", 3600)


class Reads:
    """Records the reads from the cell, and can delay their results or fail them."""

    def __init__(self, monkeypatch):
        self.results, self.error = [], None
        self.gate = asyncio.Lock()
        original = CellStore.read

        async def read(store, key):
            self.results.append(state := await original(store, key))
            async with self.gate:
                if self.error:
                    raise self.error
                return state

        monkeypatch.setattr(CellStore, "read", read)


async def test_another_instance_sees_creation_changes_a_handover_and_deletion(store):
    (writer, put), (viewer, put_here) = shop(**store), shop(**store)
    async with writer, viewer:
        states, slow = viewer.watch(KEY), viewer.watch("/items/01")
        assert await step(states) == await step(slow) == {}

        async def count():
            for stock in range(1, 31):
                await put(stock)

        counting, seen = asyncio.create_task(count()), []
        while 30 not in seen:
            seen.append((await step(states)).pop("stock"))
        await counting
        assert seen == sorted(set(seen))
        assert await step(slow) == {"stock": 30}
        await time_out(states)
        await writer.close()
        await put_here(None)
        assert await step(states) == {}
    assert await step(states) == "ended"


async def test_a_client_watches_from_before_the_first_start_until_its_block_ends(store):
    (app, put), (script, _) = shop(**store), shop(**store)
    async with script.connect():
        states = script.watch(KEY)
        assert await step(states) == {}
        async with app:
            await put(1)
        assert await step(states) == {"stock": 1}
        waiting = asyncio.create_task(step(states))
    assert await waiting == "ended"


@pytest.mark.parametrize("store", STORES[:2], indirect=True)
async def test_an_expired_key_is_empty(store):
    app, put = shop(**store, state_ttl_s=1)
    async with app:
        await put(1)
        while not await step(states := app.watch(KEY)):  # on a busy machine, it has already expired
            await put(1)
        assert await step(states) == {}


async def test_a_watch_outlives_its_session(synod_cell):
    (app, put), (viewer, _) = shop(), shop(weight=0)
    async with app, viewer:
        await step(states := viewer.watch(KEY))
        await time_out(states)
        synod_cell.expire(viewer.cell)
        for stock in (1, 2):
            await put(stock)
            assert await step(states) == {"stock": stock}


async def test_a_new_watcher_does_not_get_the_result_of_an_earlier_read(monkeypatch):
    (app, put), reads = shop(), Reads(monkeypatch)
    async with app:
        async with reads.gate:
            await time_out(early := app.watch(KEY))
            await wait_until(lambda: reads.results, "the first read")
            await put(1)
            await time_out(late := app.watch(KEY))
        assert await step(late) == await step(early) == {"stock": 1}


async def test_a_change_during_a_read_arrives(monkeypatch):
    (app, put), reads = shop(), Reads(monkeypatch)
    async with app:
        async with reads.gate:
            await time_out(states := app.watch(KEY))
            await wait_until(lambda: reads.results, "the first read")
            await put(1)
            await time_out(states)
        assert (await step(states) or await step(states)) == {"stock": 1}


@pytest.mark.parametrize("store", STORES[1:2], indirect=True)
async def test_a_key_that_existed_only_between_two_polls_is_seen_to_be_deleted(store, monkeypatch):
    (app, put), may_poll, original = shop(**store), asyncio.Event(), Database.read

    async def read(database, statement, *values):
        if statement == _postgres_signals._WRITE_IDS:
            await may_poll.wait()
        return await original(database, statement, *values)

    monkeypatch.setattr(Database, "read", read)
    async with app:
        await put(1)
        states = app.watch(KEY)
        assert await step(states) == {"stock": 1}
        await put(None)
        may_poll.set()
        assert await step(states) == {}


async def test_watchers_share_a_read_and_the_next_read_waits_for_the_pause(monkeypatch):
    monkeypatch.setattr(_watchers, "PAUSE_S", 3600)
    (app, put), reads = shop(), Reads(monkeypatch)
    async with app:
        assert await asyncio.gather(*(step(app.watch(KEY)) for _ in range(200))) == [{}] * 200
        await put(1)
        await time_out(app.watch(KEY))
        assert len(reads.results) == 1


async def test_reads_are_limited_and_queued_reads_share_a_failure(monkeypatch):
    (app, _), reads = shop(), Reads(monkeypatch)
    reads.error = Unavailable("no response")
    async with app:
        steps = (step(app.watch(f"/items/{sku}")) for sku in range(150))
        assert {type(error) for error in await asyncio.gather(*steps, return_exceptions=True)} == {Unavailable}
        assert len(reads.results) == 100


async def check_outage(app, put, outage):
    async with app:
        await step(states := app.watch(KEY))
        await time_out(states)
        with outage, pytest.raises(synod.NotApplied, match="could not be read"):
            await step(states)

        async def has_recovered():
            with contextlib.suppress(synod.NotApplied):
                return await step(states) == {}

        await wait_until(has_recovered, "the recovery")
        await put(1)
        assert await step(states) == {"stock": 1}


@pytest.mark.thorough
async def test_an_outage_of_the_cell_raises_and_the_watch_can_continue(tmp_path, monkeypatch):
    monkeypatch.setattr(_watchers, "CHECK_S", 0.3)
    with RealCell(tmp_path) as cell:
        await check_outage(*shop(cell=cell.hosts), paused(cell, 0, 1, 2))


@pytest.mark.parametrize("store", STORES[1:2], indirect=True)
async def test_an_outage_of_the_database_raises_and_the_watch_can_continue(store, monkeypatch):
    monkeypatch.setattr(_watchers, "CHECK_S", 0.3)
    other = store["state"].replace("/postgres?", "/template1?")

    @contextlib.contextmanager
    def outage():
        sql(other, "ALTER DATABASE postgres ALLOW_CONNECTIONS false")
        try:
            sql(other, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'postgres'")
            yield
        finally:
            sql(other, "ALTER DATABASE postgres ALLOW_CONNECTIONS true")

    await check_outage(*shop(**store), outage())


async def test_keys_are_limited_and_closed_or_abandoned_iterators_leave_nothing(store, monkeypatch):
    monkeypatch.setattr(_watchers, "WATCHED_KEYS_MAX", 1)
    app, _ = shop(**store)

    def tasks():
        files = (_watchers.__file__, _change_signals.__file__, _postgres_signals.__file__)
        codes = (getattr(task.get_coro(), "cr_code", None) for task in asyncio.all_tasks())
        return [code for code in codes if code and code.co_filename in files]

    async with app:
        states = app.watch(KEY)
        assert await step(states) == await step(app.watch(KEY))
        with pytest.raises(QuotaExceeded, match="different records"):
            await step(app.watch("/items/2"))
        waiting = asyncio.create_task(step(states))
        await time_out(states)
        await states.aclose()
        async for _ in app.watch("/items/2"):
            assert tasks()
            break
        assert await waiting == "ended"
        await wait_until(lambda: not tasks(), "the end of the readers")


async def test_another_event_loop_watches_until_the_instance_begins_to_leave():
    app, put = shop()

    async def elsewhere(work):
        return await asyncio.to_thread(asyncio.run, work)

    async with app:
        states = app.watch(KEY)
        assert await elsewhere(step(states)) == {}
        await elsewhere(time_out(states))
        await put(1)
        assert await elsewhere(step(states)) == {"stock": 1}
        waiting = asyncio.create_task(elsewhere(step(states)))
        await step(app.watch(KEY))
        await app.begin_to_leave()
        assert await waiting == await step(app.watch(KEY)) == "ended"


@dataclass
class Item:
    stock: int = 0


async def test_a_state_that_does_not_fit_the_model_fails_one_step():
    app, put = shop()
    async with app:
        items = app.watch(KEY, Item)
        assert await step(items) == Item()
        await put("many")
        with pytest.raises(synod.UserError, match="Item"):
            await step(items)
        await put(2)
        assert await step(items) == Item(2)


async def test_mistakes_are_named():
    app, _ = shop()
    with pytest.raises(synod.UserError, match="state=True"):
        await step(shop(state=False)[0].watch(KEY))
    with pytest.raises(synod.UserError, match="has not started"):
        await step(app.watch(KEY))
    async with app:
        for key in ("/item/1", "/items/", "/items/1/live", "", None):
            with pytest.raises(synod.UserError, match="is not a key"):
                await step(app.watch(key))
        with pytest.raises(synod.UserError, match="dataclass"):
            await step(app.watch(KEY, int))


async def test_a_write_that_watches_its_own_key_sees_saved_state_and_is_warned(monkeypatch, caplog):
    monkeypatch.setattr(_state_watch, "HELD_S", 0)
    app, _ = shop()

    @app.writes(key="/items/{sku:int}")
    async def wait_for_change(sku: int):
        synod.state()["stock"] = 1
        first = await step(states := app.watch(KEY))
        await time_out(states)
        return first

    async with app:
        for sku in (2, 1):
            assert await wait_for_change(sku) == {}
            assert ("watching the key that it holds" in caplog.text) == (sku == 1)


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("kind", ["GET", "POST", "websocket"])
async def test_a_request_releases_its_watches_and_a_task_can_continue(kind, atomic, monkeypatch):
    monkeypatch.setattr(_watchers, "WATCHED_KEYS_MAX", 2)
    kept, tasks = [], []

    async def api(scope, receive, send):
        kept.extend([app.watch("/items/1"), app.watch("/items/2")])
        assert [await step(states) for states in kept] == [{}, {}]
        tasks.append(asyncio.create_task(anext(kept[1], "ended")))
        await asyncio.sleep(0)
        if kind != "websocket":
            await send({"type": "http.response.start", "status": 204, "headers": []})
            await send({"type": "http.response.body"})

    app, put = shop(app=api, key="/rooms/{room}", atomic=atomic)
    scope = {"type": kind} if kind == "websocket" else {"type": "http", "method": kind}
    scope |= {"path": "/rooms/a", "headers": [], "query_string": b""}
    received = asyncio.Queue()
    received.put_nowait({"type": "http.request", "body": b""})
    async with app:
        await app(scope, received.get, asyncio.Queue().put)
        await put(5, 1)
        async with contextlib.aclosing(app.watch("/items/3")) as other:
            assert await asyncio.gather(step(other), return_exceptions=True) == [{}]
        await put(6, 2)
        assert [await step(kept[0]), await tasks[0]] == [{"stock": 5}, {"stock": 6}]
