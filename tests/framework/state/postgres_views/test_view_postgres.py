"""Views in PostgreSQL: they never fail or block a write, keep their indexes in order, and list only the current state."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
import hashlib
import json
import random
from dataclasses import dataclass, field
from datetime import datetime

import psycopg
import pytest

import synod
from _waiting import wait_until
from framework.state.postgres.postgres_world import opened, put
from framework.state.postgres.state_pgbouncer import pgbouncer
from framework.state.queries.view_values import UNPARSABLE, VALID
from framework.state.state_databases import server, sql, url
from synod.framework.state.models._encoding import to_text
from synod.framework.state.postgres import Database, _postgres_store
from synod.framework.state.postgres._view_postgres_indexes import drop_unused
from synod.framework.state.postgres_views import _view_postgres_schema, _view_postgres_upkeep
from synod.framework.state.postgres_views._view_postgres import PostgresViews
from synod.framework.state.postgres_views._view_postgres_sql import CREATE_FUNCTIONS, expression_of, indexes_of
from synod.framework.state.queries._columns import NONE, Column
from synod.framework.state.queries._view_query import Query, ViewSpec
from synod.stores import include_name

pytestmark = [pytest.mark.requires("postgres"), pytest.mark.slow]


@dataclass
class Item:
    a: str = ""
    b: str = ""
    c: str = ""
    d: str = ""
    stock: int = 0
    price: float = 0
    at: datetime | None = None
    tags: list[str] = field(default_factory=list)


EVERYTHING = [("a", "b", "c", "d"), "stock", "price", "at", "tags"]


def spec_of(index):
    return ViewSpec("/items/{}", Item, index)


class Running:
    """The views of one instance."""

    def __init__(self, store, index):
        self.store, self.spec = store, spec_of(index)
        self.engine = PostgresViews([self.spec], store)
        self.indexes = set(indexes_of(self.spec, store.store.rows.name))
        self.task = asyncio.create_task(self.engine.run())

    async def keys(self, **filters):
        query = Query(self.spec, self.engine.dialects[self.spec], filters)
        return [row[0] for row in await self.engine.fetch(query.page("", 1000, None), query)]

    async def stop(self):
        self.task.cancel()
        await asyncio.wait([self.task])


@pytest.fixture
async def start(opened):
    """A function that starts the views of a new instance."""
    async with contextlib.AsyncExitStack() as stack:

        async def start_one(index=("stock",), *, waits=True, **options):
            views = Running(await opened(**options), list(index))
            stack.push_async_callback(views.stop)
            if waits:
                await views.engine.is_loaded.wait()
            return views

        yield start_one


def indexes(url, *, is_valid=True):
    found = sql(
        url,
        "SELECT relname FROM pg_index JOIN pg_class ON oid = indexrelid WHERE indrelid = 'synod_state'::regclass "
        "AND relname ~ '_view_' AND indisvalid = %s",
        is_valid,
    )
    return {name for [name] in found}


def a_day_passes(url):
    sql(url, "UPDATE synod_state_views SET used_at = used_at - interval '25 hours'")


def test_the_stored_functions_and_index_names_never_change():
    """Indexes of earlier releases hold these functions' results. A change needs new names, not a new digest here."""
    texts = (" ".join(statements.split()) for statements in CREATE_FUNCTIONS.values())
    assert [hashlib.sha256(text.encode()).hexdigest()[:16] for text in texts] == [
        "6edeaa1533f09a7c",
        "8261effbbe686ca1",
        "3d56bd91436d3a0e",
    ]
    specs = spec_of(EVERYTHING).previous, spec_of(EVERYTHING)
    names = [" ".join(indexes_of(spec, "shop")) for spec in specs]
    assert [hashlib.sha256(text.encode()).hexdigest()[:8] for text in names] == ["273852ad", "eefa9586"]


async def test_the_functions_agree_with_python_under_any_settings(start, url):
    await start()
    values = [stored for pairs in VALID.values() for stored, _ in pairs] + [None, 7.0, "-0.0e-999", "1" * 400]
    values += [stored for odd in UNPARSABLE.values() for stored in odd]
    values += ["2030-01-01 10:00", "2030-01-01T10:00-00:30", "2030-01-01T23:59:60", "2030-01-01T10:00+24:00"]
    values += ["-1.50E+41", "1e-41", "-12e-45", "0.00", "007", -(10**40), 10**39, "1e" + "9" * 19, "10:00", "24:00:00"]
    values += ["00:00:00+23:59:59", "23:59:59.999999-23:59", "10:00:00Z", "10:00:00.000001", "10:00:00-00:30"]
    states = [{"f": value} for value in values] + [{"f": values}, {"\0": "\0"}]
    settings = "&options=-ctimezone%3DAsia/Tokyo%20-cdatestyle%3DGerman%20-cintervalstyle%3Dsql_standard"
    for kind in [*NONE, "list"]:
        column = Column(kind, ("f",), "5\0")
        statement = f"SELECT {expression_of(column)} FROM unnest(%s::json[]) AS value"
        found = sql(url + settings, statement, list(map(to_text, states)))
        for state, [value] in zip(states, found, strict=True):
            assert (set(value) == set(column.of(state))) if kind == "list" else value == column.of(state), (kind, state)


async def test_no_state_is_rejected_by_an_index(start, url):
    views, noise = await start(EVERYTHING), random.Random(0)
    assert indexes(url) == views.indexes

    def incompressible(length):
        return "".join(chr(noise.randrange(0x10000, 0x110000)) for _ in range(length))

    values = [incompressible(1500), [incompressible(1500)], "a\0", "2030-02-31", "1e999", 2**63, {"a": ["\0"]}]
    states = [to_text(dict.fromkeys(vars(Item()), value)) for value in values]
    states += ['{"a":"\\ud800","tags":["\\udc00"]}', "[]", "5"]  # synod writes none of these
    for number, state in enumerate(states):
        await put(views.store, f"/items/{number}{incompressible(1000)}", state.encode())
    assert len(await views.keys()) == len(states)


async def test_an_index_accepts_the_deepest_json_that_the_table_accepts(start, url):
    views = await start(EVERYTHING, at=f"{url}&max_stack_depth=200kB")

    async def is_saved(key, depth):
        with contextlib.suppress(synod.NotApplied):
            await put(views.store, key, b'{"tags":%s%s}' % (b"[" * depth, b"]" * depth))
            return True
        return False

    depth = 1
    for step in (2**power for power in range(14, -1, -1)):
        depth += step * await is_saved("/unlisted", depth + step)
    assert not await is_saved("/unlisted", depth + 1)
    assert await is_saved("/items/deep", depth)


async def test_a_huge_list_is_found_without_an_entry_for_each_item(start, url):
    views = await start(["tags"])
    await put(views.store, "/items/huge", json.dumps({"tags": list(range(10_000))}).encode())
    assert [await views.keys(tags__contains=tag) for tag in ("9999", "*", "x")] == [["/items/huge"], [], []]
    assert max(sql(url, "SELECT pg_relation_size(%s)", index)[0][0] for index in views.indexes) <= 2 * 8192


async def test_each_kind_of_query_can_use_its_index(start, url):
    views = await start(EVERYTHING)
    names = list(indexes_of(views.spec, "shop"))
    rows = (
        "SELECT 'shop', int4send(n), '/items/' || n, json_build_object('stock', n), '' FROM generate_series(1, 3000) n"
    )
    sql(url, f"INSERT INTO synod_state {rows}")  # without ANALYZE, as after an import
    queries = [("", {}), ("d", {"a": "", "b": "", "c": "x"}), ("-stock", {}), ("price", {"price__lt": 5}), ("at", {})]
    for name, (order_by, filters) in zip(names, [*queries, ("stock", {"tags__contains": "x"})], strict=True):
        query = Query(views.spec, views.engine.dialects[views.spec], filters)
        statement = query.page(order_by, 50, None)
        explain = f"EXPLAIN WITH here AS (SELECT 1 AS one) {statement}"
        assert name in str(await views.store.store.rows.database.read(explain, *query.values))


async def test_writes_and_queries_continue_during_a_build_which_survives_an_interruption(start, url, monkeypatch):
    monkeypatch.setattr(_view_postgres_upkeep, "RENEWAL_S", 0.05)
    old = await start([])
    with psycopg.connect(url) as writer:  # the build waits for this transaction
        writer.execute("LOCK TABLE synod_state IN ROW EXCLUSIVE MODE")
        new = await start(waits=False)
        building = "FROM pg_stat_activity WHERE query ^@ 'CREATE INDEX' AND wait_event_type = 'Lock'"
        await wait_until(lambda: sql(url, f"SELECT 1 {building}"))
        await put(old.store, "/items/a", b'{"stock":1}')
        assert await new.keys(stock=1) == ["/items/a"]
        sql(url, f"SELECT pg_terminate_backend(pid, 30000) {building}")
        assert indexes(url, is_valid=False) == new.indexes - old.indexes
    await wait_until(lambda: indexes(url) == new.indexes)


async def test_instances_and_services_that_start_together_build_everything_without_an_error(opened, url, caplog):
    stores = [await opened(name) for name in ("shop", "shop", "shop", "other")]
    instances = [Running(store, EVERYTHING) for store in stores]
    try:
        await asyncio.gather(*(views.engine.is_loaded.wait() for views in instances))
    finally:
        await asyncio.gather(*(views.stop() for views in instances))
    assert indexes(url) == instances[0].indexes | instances[-1].indexes
    assert not [record for record in caplog.records if record.levelname == "WARNING"]
    tables = sql(url, "SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
    assert [include_name(name, "table", {}) for [name] in tables] == [False] * 5


async def test_only_indexes_that_the_service_has_not_used_for_a_day_are_dropped(start, url, monkeypatch):
    monkeypatch.setattr(_view_postgres_upkeep, "RENEWAL_S", 0.05)
    monkeypatch.setattr(_postgres_store, "CLEANUP_S", 3600)
    old, new, other = await start(["stock"]), await start(["price"]), await start(["at"], name="other")
    database = new.store.store.rows.database
    await asyncio.gather(old.stop(), other.stop())
    await drop_unused(database, "shop")
    assert indexes(url) == old.indexes | new.indexes | other.indexes  # ready for a rollback
    a_day_passes(url)
    await wait_until(lambda: sql(url, "SELECT 1 FROM synod_state_views WHERE used_at > now() - interval '1 hour'"))
    await drop_unused(database, "shop")
    assert indexes(url) == new.indexes | other.indexes
    await new.stop()
    await new.store.store.rows.drop()  # as `synod state --delete` does
    assert indexes(url) == other.indexes
    assert sql(url, "SELECT DISTINCT name FROM synod_state_views") == [("other",)]


async def test_a_release_without_views_drops_their_indexes(start, opened, url, monkeypatch):
    await (await start()).stop()
    a_day_passes(url)
    monkeypatch.setattr(_postgres_store, "CLEANUP_S", 0.01)
    await opened()
    await wait_until(lambda: not indexes(url))


@pytest.fixture
def guest(url):
    """The URL of a role that can read and write the tables, but owns and creates nothing."""
    sql(
        url,
        "CREATE ROLE guest LOGIN; GRANT USAGE ON SCHEMA public TO guest; "
        "ALTER DEFAULT PRIVILEGES GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO guest; "
        "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC",
    )
    yield url.replace("user=postgres", "user=guest")
    sql(url, "DROP OWNED BY guest; DROP ROLE guest; ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO PUBLIC")


def run_logged_statements(url, caplog):
    for statement in caplog.messages[-1].partition(", run: ")[2].split(";"):
        sql(url, statement)


async def test_a_role_without_rights_saves_state_and_is_told_the_cure(guest, opened, start, url, caplog):
    await opened()
    views = await start(at=guest)
    assert "Grant this role CREATE" in caplog.text
    await put(views.store, "/items/a", b'{"stock":1}')
    with pytest.raises(synod.UserError, match="Grant this role CREATE"):
        await views.keys()
    await start([])  # the owner
    assert await views.keys(stock=1) == ["/items/a"]
    await start(at=guest)
    assert "As the owner of the table" in caplog.messages[-1]
    run_logged_statements(url, caplog)
    assert indexes(url) == views.indexes
    await put(views.store, "/items/b", b'{"stock":2}')


@pytest.mark.requires("pgbouncer")
async def test_behind_a_pooler_queries_work_and_the_statements_are_logged(start, server, url, caplog):
    with pgbouncer(server, pool_mode="transaction") as port:
        views = await start(EVERYTHING, at=f"postgresql://postgres@127.0.0.1:{port}/postgres")
        await put(views.store, "/items/a", b'{"tags":["x"]}')
        assert await views.keys(tags__contains="x") == ["/items/a"]
        assert ("On a direct connection" in caplog.messages[-1], indexes(url)) == (True, set())
        run_logged_statements(url, caplog)
        assert indexes(url) == views.indexes


@pytest.mark.parametrize("cure", ["need version 99", "encoding UTF8"])
async def test_an_unsuitable_server_saves_state_and_refuses_queries(start, url, monkeypatch, caplog, cure):
    if "version" in cure:
        monkeypatch.setattr(_view_postgres_schema, "_VERSION_MIN", 99)
    else:
        sql(url, "CREATE DATABASE ascii ENCODING SQL_ASCII TEMPLATE template0")
        url = url.replace("///postgres", "///ascii")
    views = await start(at=url)
    await put(views.store, "/items/a", b'{"stock":1}')
    assert cure in caplog.text
    with pytest.raises(synod.UserError, match=cure):
        await views.keys()


async def test_expired_keys_and_those_of_other_services_are_not_listed(start, url):
    views, other = await start(["tags"]), await start(name="other")
    for store, key in [(views.store, "/items/kept"), (views.store, "/items/gone"), (other.store, "/items/other")]:
        await put(store, key, b'{"tags":["x"]}')
    sql(url, "UPDATE synod_state SET expires_at = now() WHERE key = '/items/gone'")
    assert await views.keys() == await views.keys(tags__contains="x") == ["/items/kept"]


@pytest.mark.parametrize("change", ["is_open = false", "id = 'another'"])
async def test_a_query_fails_once_the_state_has_moved(start, url, change):
    views = await start(["tags"])
    sql(url, f"UPDATE synod_state_names SET {change}")
    for filters in ({}, {"tags__contains": "x"}):
        with pytest.raises(synod.UserError, match="was moved or deleted"):
            await views.keys(**filters)


def shop(url):
    app = synod.Service("shop", state=url, atomic=False)

    @app.writes(key="/items/{sku}")
    async def add(sku: str):
        synod.state()["stock"] = 1

    return app, add, app.view("/items/{sku}", Item, index=["stock"])


async def test_a_script_lists_what_an_instance_has_stored(synod_cell, url):
    (script, _, view), (instance, add, _) = shop(url), shop(url)
    async with script.connect():
        assert ((await view.find()).items, await view.count()) == ([], 0)
        assert sql(url, "SELECT 1 FROM pg_proc WHERE proname ^@ 'synod'") == []
        async with instance:
            await add("a")
        assert (await view.find(stock=1)).items == [("/items/a", Item(stock=1))]


async def test_a_page_shows_no_part_of_a_transaction(synod_cell, url):
    app, add, view = shop(url)

    async def transfer():
        with contextlib.closing(Database(url)) as database:
            while True:
                await database.write(
                    "UPDATE synod_state SET value = json_build_object('stock', (value ->> 'stock')::int + "
                    "CASE key WHEN '/items/a' THEN 1 ELSE -1 END)"
                )

    async with app:
        await asyncio.gather(add("a"), add("b"))
        task, seen = asyncio.create_task(transfer()), set()
        while len(seen) < 30 and not task.done():
            seen.add(tuple(item.stock for _, item in (await view.find(order_by="stock")).items))
        task.cancel()
    assert (len(seen), set(map(sum, seen))) == (30, {2})
