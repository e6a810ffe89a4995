"""The copy loads in bulk and table by table, and a query waits only for its own table."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import dataclasses

import pytest

import synod
from _waiting import cancel_after
from framework.state.queries.table_world import start
from synod.formats.state import Layout, StateValue
from synod.framework.state.cell._key_listing import take_names
from synod.framework.state.changes import _copy_feed, _feed_marks
from synod.framework.state.models import encode
from synod.framework.state.queries import LoadProgress, TableSpec, _view_sqlite
from synod.wire import Create, Delete, Reader
from synod.wire._jute import pack_string


@dataclasses.dataclass
class Item:
    id: int
    size: int = 0
    tags: list[str] = dataclasses.field(default_factory=list)


def lazy(shape):
    return TableSpec(shape, ("id",), Item, ())


async def fill(hosts, keys):
    value = StateValue(b"0", None, encode("", {"size": 1, "tags": ["new"]})).encoded()
    async with synod.connect(hosts) as cell:
        await cell.multi([Create(Layout("shop").key_path(key), value) for key in keys])


async def add(app, table, record):
    """Write like a script, which also creates the directories of the state."""

    @app.transaction
    async def write():
        await table.add(record)

    await write()


@pytest.fixture
def reads(monkeypatch):
    """The keys of each request of the copy."""
    read, requests = _feed_marks.Marks.read, []
    monkeypatch.setattr(_feed_marks.Marks, "read", lambda marks, keys: requests.append(keys) or read(marks, keys))
    return requests


@pytest.fixture
def small_portions(monkeypatch):
    monkeypatch.setattr(_copy_feed, "PAGE_ROWS", 1)
    monkeypatch.setattr(_copy_feed, "_PORTION_PAGES", 2)


async def test_a_script_reads_only_the_table_that_it_queries(synod_cell, reads, monkeypatch):
    run, engines = _view_sqlite.SqliteViews.run, []
    monkeypatch.setattr(_view_sqlite.SqliteViews, "run", lambda views: engines.append(views) or run(views))
    app = synod.Service("shop")
    orgs, _ = app.table("/orgs/{id}", Item, index=["size"]), app.table("/orgs/all/{id}", Item, index=["size"])
    async with app.connect():
        await add(app, orgs, Item(1))
        await fill(synod_cell.hosts, [f"/orgs/all/{number}" for number in range(5)])
        assert await orgs.count() == 1
        await engines[0].is_loaded.wait()
    assert reads == [["/orgs/1"]]


async def test_a_table_is_read_once_in_large_requests_and_reports_its_progress(start, synod_cell, reads):
    tables = await start(True, items := lazy("/items/{}"))
    await fill(synod_cell.hosts, keys := [f"/items/{number}" for number in range(700)])
    assert tables.engine.progress == LoadProgress()
    tables.engine.preload([items])
    assert not tables.engine.is_loaded.is_set()
    await tables.engine.is_loaded.wait()
    assert [*map(len, reads)] == [200, 200, 200, 100]
    assert (progress := tables.engine.progress)[:3] == (700, 700, "")
    await tables.put("/items/0", {"size": 2})
    assert await tables.keys(items, tags__contains="new") == keys[1:]
    assert tables.engine.progress == progress


async def test_a_query_passes_a_table_that_is_preloaded(start, synod_cell, small_portions):
    tables = await start(True, large := lazy("/large/{}"), small := lazy("/small/{}"))
    await fill(synod_cell.hosts, ["/small/1", *(f"/large/{number}" for number in range(60))])
    tables.engine.preload([large, small])
    assert await tables.keys(small) == ["/small/1"]
    assert tables.engine.progress[1:3] == (60, "/large/{}")
    assert not tables.engine.progress.is_repeated
    assert not tables.engine.is_loaded.is_set()
    await tables.engine.is_loaded.wait()
    assert tables.engine.progress[:3] == (61, 61, "")


async def test_a_lost_connection_during_a_load_repeats_no_read(start, synod_cell, small_portions, monkeypatch):
    tables = await start(True, items := lazy("/items/{}"))
    await fill(synod_cell.hosts, keys := [f"/items/{number}" for number in range(40)])
    read, done = _feed_marks.Marks.read, []

    async def cut_once(marks, some):
        if len(done) == 4:
            marks._cell._driver._protocol.transport.abort()
            await fill(synod_cell.hosts, [f"/other/{number}" for number in range(1000)])  # changes most buckets
        done.extend(some)
        return await read(marks, some)

    monkeypatch.setattr(_feed_marks.Marks, "read", cut_once)
    assert await tables.keys(items) == keys
    assert sorted(done) == sorted(keys)


async def test_a_new_session_removes_the_records_that_were_deleted_before_it(start, synod_cell, monkeypatch):
    tables = await start(True, items := lazy("/items/{}"))
    await fill(synod_cell.hosts, keys := ["/items/1", "/items/2"])
    assert await tables.keys(items) == keys
    monkeypatch.setattr(_feed_marks.Marks, "_on_event", lambda *_: None)  # no event arrives
    async with synod.connect(synod_cell.hosts) as cell:
        await cell.multi([Delete(Layout("shop").key_path("/items/1"))])
    async with synod.connect(synod_cell.hosts, session=tables.engine._cell.session):
        pass
    assert await tables.keys(items) == ["/items/2"]


async def test_a_script_waits_while_its_copy_keeps_loading(synod_cell, small_portions, monkeypatch):
    """Each wait of the query ends after one more read."""
    app = synod.Service("shop")
    items = app.table("/items/{id}", Item)
    read, catch_up, has_read, waits = _feed_marks.Marks.read, _view_sqlite.SqliteViews._catch_up, asyncio.Event(), []

    async def signal(marks, keys):
        page = await read(marks, keys)
        has_read.set()
        return page

    async def time_out(views, *arguments):
        if len(waits) == 3:
            return await catch_up(views, *arguments)
        waits.append(asyncio.create_task(catch_up(views, *arguments)))
        has_read.clear()
        await has_read.wait()
        raise TimeoutError

    async with app.connect():
        await add(app, items, Item(100))
        await fill(synod_cell.hosts, [f"/items/{number}" for number in range(20)])
        monkeypatch.setattr(_feed_marks.Marks, "read", signal)
        monkeypatch.setattr(_view_sqlite.SqliteViews, "_catch_up", time_out)
        assert await items.count() == 21
        await asyncio.gather(*waits)


@pytest.mark.parametrize("start_of_name", ["%2F", "%2Fitems"])
@pytest.mark.parametrize("longest", [600, 70_000])
def test_a_listing_yields_exactly_the_names_with_a_prefix(start_of_name, longest):
    """Some lengths look like "%", a line break or a NUL."""
    names = [
        start.ljust(length, "a")
        for start in ("%2Fitems", "x%2Fitems", "2Fitems", "%2F%2Fitems", "%2Fitem")
        for length in (0, 10, 37, 256, 257, 512, longest)
    ]
    for ordered in (names, names[::-1], []):
        vector = len(ordered).to_bytes(4) + b"".join(map(pack_string, ordered))
        assert take_names(start_of_name, Reader(vector)) == sorted(
            one for one in ordered if one.startswith(start_of_name)
        )


@pytest.mark.parametrize("steps", range(8))
async def test_an_instance_stops_while_its_copy_fails(synod_cell, monkeypatch, steps):
    """The stop cancels the copy so many steps of the event loop after the failure, which is otherwise retried."""
    run, running, failed = _view_sqlite.SqliteViews.run, [], asyncio.Event()

    async def note_task(views):
        running.append(asyncio.current_task())
        await run(views)

    async def fail(*_):
        failed.set()
        raise ValueError("a damaged record")

    monkeypatch.setattr(_view_sqlite.SqliteViews, "run", note_task)
    monkeypatch.setattr(_view_sqlite.LockedTables, "put", fail)
    app = synod.Service("shop")
    app.table("/items/{id}", Item, index=["size"])
    async with app:
        filling = asyncio.create_task(fill(synod_cell.hosts, ["/items/1"]))
        await failed.wait()
        assert await cancel_after(running[0], steps)
        await filling
