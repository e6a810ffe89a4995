"""A query whose filter has an index reads no more rows in a table of ten times the size.

Both tables have the same few rare records. PostgreSQL counts its rows and index entries. SQLite counts its instructions.
A text search has no index, and must not read more because of a filter that most records pass.
"""

# ruff: noqa: F401, F811 -- imported fixtures

import datetime as dt
import itertools
import json
from collections import Counter
from dataclasses import dataclass
from decimal import Decimal

import pytest

from framework.state.queries.table_world import start, state
from framework.state.state_databases import server, sql, url
from synod.framework.state.queries import (
    Grouping,
    Selection,
    TableSpec,
    _selection_sql,
    count,
    count_groups,
    select,
    total,
)

pytestmark = pytest.mark.slow

SMALL = 400
RARE = 10

ROWS_READ = """
    SELECT sum(pg_stat_get_tuples_fetched(read.oid) + (amname <> 'gin')::int * pg_stat_get_tuples_returned(read.oid))
    FROM pg_class AS read JOIN pg_am ON pg_am.oid = relam
    WHERE relname = $1 OR read.oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = $1::text::regclass)
"""
"""The index of a list returns all entries of an item at once. Thousands fit into a page, so only their rows count."""


@dataclass
class Order:
    shop: str
    number: int
    created: dt.datetime
    customer: str
    kind: str
    status: str
    region: str
    score: int
    price: Decimal
    is_late: bool
    courier: str | None
    claim: str | None
    tags: list[str]
    labels: list[int]


INDEXES = ["created", "customer", "status", "score", "price", "is_late", "courier", "claim", "tags", "labels"]
INDEXES += ["kind", ("region", "created")]


def moment(number):
    return dt.datetime(2026, 1, 1, tzinfo=dt.UTC) + dt.timedelta(minutes=number)


def order(number, size):
    """The rare records are spread evenly. The oldest hundred are archived."""
    is_rare, is_old = number % (size // RARE) == 7, number < 100
    return {
        "created": moment(number).isoformat(),
        "customer": "ann" if is_rare else f"user{number}",
        "kind": "sale",
        "status": "draft" if is_rare else "paid",
        "region": "moon" if is_rare else ["north", "south", "east"][number * 3 // size],
        "score": -5 if is_rare else 500 if number % (size // RARE) == 8 else number % 100,
        "price": "999.99" if is_rare else "1.50",
        "is_late": is_rare,
        "courier": None if is_rare else "bob",
        "claim": "lost" if is_rare else None,
        "tags": ["usual", *["rare"] * is_rare, *["archived"] * is_old],
        "labels": [1],
    }


def selective(size):
    """Return filters that ten records pass: each operator, and each beside a filter that most records pass."""
    numbers = range(7, size, size // RARE)
    alone = [
        {"customer": "ann"},
        {"status__ne": "paid"},
        {"is_late__ne": False},
        {"customer__in": ["ann", *(f"nobody{number}" for number in range(50))]},
        {"courier__isnull": True},
        {"claim__isnull": False},
        {"score__lt": 0},
        {"score__lte": -5},
        {"score__gt": 100},
        {"score__gte": 500},
        {"score__gte": 500, "score__ne": 0},
        {"score__gt": -100, "score__gte": 500, "score__lt": 1000},
        {"price": "999.99"},
        {"price__in": ["999.99", "5"]},
        {"price__gt": 100},
        {"created__lt": moment(RARE)},
        {"created__gte": moment(size - RARE)},
        {"tags__contains": "rare"},
        {"customer": "ann", "status__contains": "raf"},
        {"customer": "ann", "status__icontains": "RAF"},
        {"shop": "main", "number__in": numbers},
        {"shop__in": ["main", "other"], "number__in": numbers},
        {"shop": "main", "number__lt": RARE},
        {"region__in": ["moon", "mars"]},
        {"region__in": ["north", "south"], "created__lt": moment(RARE + 1)},
    ]
    few = [{"customer": "ann"}, {"score__gte": 500}, {"customer__in": ["ann", "nobody"]}, {"tags__contains": "rare"}]
    many = [{"shop": "main"}, {"kind": "sale"}, {"price__lt": 1000}, {"region__ne": "mars"}, {"labels__contains": 1}]
    pairs = [{**broad, **narrow} for narrow in few for broad in many]
    return alone + pairs


BROAD = [
    {},
    {"status": "paid"},
    {"kind": "sale", "status": "paid"},
    {"shop": "main"},
    {"status__ne": "draft"},
    {"courier__isnull": False},
    {"score__gte": 20},
    {"created__gt": moment(50)},
    {"status__in": ["paid", "draft"]},
    {"tags__contains": "usual"},
    {"tags__contains": "usual", "labels__contains": 1},
    {"tags__contains": "archived"},
    {"region": "north"},
    {"region__in": ["north", "south"]},
]
"""Filters that many records pass. A page of the latest ones needs only few of them."""


def queries(engine, spec, size):
    """Return functions that run a query and check its result, by names that do not depend on the size."""

    async def page(selection, limit, expected, offset=0):
        assert len(await select(engine, selection, limit, offset=offset)) == expected

    async def aggregates(selection):
        assert await count(engine, selection) == RARE
        assert (await count_groups(engine, selection, Grouping(spec, "labels"))).total() == RARE
        await total(engine, selection, "score")

    async def two_pages(filters, order_by="-created"):
        first = Selection(spec, filters, order_by)
        key, encoded = (await select(engine, first, 10))[-1]
        after = first.cursor(key, spec.forms(key, json.loads(encoded)))
        await page(Selection(spec, filters, order_by, after), 10, 10)

    found = {}
    for name, filters in zip(selective(SMALL), selective(size), strict=True):
        found[f"{name}: totals"] = aggregates, Selection(spec, filters)
        field = next(iter(filters)).partition("__")[0]
        for order_by in dict.fromkeys(["", "-created", "" if spec.kind(field) == "list" else field]):
            found[f"{name}: all by {order_by!r}"] = page, Selection(spec, filters, order_by), 10_001, RARE
            found[f"{name}: five by {order_by!r}"] = page, Selection(spec, filters, order_by), 5, 5
    for filters in BROAD:
        found[f"{filters}: two pages"] = two_pages, filters
        found[f"{filters}: an offset"] = page, Selection(spec, filters, "-created"), 10, 10, 10
        if "region__in" not in filters:  # a merge needs the whole order
            found[f"{filters}: few ties"] = two_pages, filters, ["-created", "score"]
    hundred = [{"created__lt": moment(100)}, {"created__gte": moment(size - 100)}, {"tags__contains": "archived"}]
    for number, filters in enumerate(hundred):
        for order_by in (["-kind", "created"], ["kind", "-created"], "-region"):
            found[f"hundred {number}: many ties by {order_by}"] = two_pages, filters, order_by
    for number, filters in enumerate([*hundred, {"number__gte": size - 100, "shop": "main"}]):
        search = Selection(spec, {**filters, "price__lt": 1000, "customer__contains": "nobody"}, "-created")
        found[f"hundred {number}: a search in vain"] = page, search, 5, 0
    key = f"{spec.prefix}/main/3"
    last_page = Selection(spec, {}, "-created").cursor(key, spec.forms(key, order(3, size)))
    found["the last page"] = page, Selection(spec, {"tags__contains": "usual"}, "-created", last_page), 10, 3
    return found


class Sqlite:
    slack = 30

    def __init__(self, tables, monkeypatch):
        self._copy, self._steps = tables.engine._tables, itertools.count()
        monkeypatch.setattr(self._copy, "select_quickly", self._copy.select)
        self._copy._db.set_progress_handler(lambda: next(self._steps) < 0, 10)

    def fill(self, spec, records):
        self._copy.put(spec, [(key, json.dumps(record).encode()) for key, record in records.items()])

    async def rows_read(self):
        return next(self._steps)


class Postgres:
    slack = 10

    def __init__(self, tables, url):
        self._url, self._rows = url, tables.store.store.rows

    def fill(self, _spec, records):
        sql(
            self._url,
            "INSERT INTO synod_state SELECT %s, sha256(convert_to(key, 'UTF8')), key, value, 'w' FROM json_each(%s::json)",
            self._rows.name,
            json.dumps(records),
        )

    async def rows_read(self):
        await self._rows.database.read("SELECT pg_stat_force_next_flush()")
        [[rows]] = await self._rows.database.read(ROWS_READ, "synod_state")
        return int(rows)


async def growing(meter, small, large):
    """Return the queries that read more than twice as much of the large table."""
    grown = {}
    for name in small:
        costs = Counter()
        for size, (query, *arguments) in (("small", small[name]), ("large", large[name])):
            before = await meter.rows_read()
            await query(*arguments)
            costs[size] = await meter.rows_read() - before
        assert costs["small"] > 0
        if costs["large"] > 2 * costs["small"] + meter.slack:
            grown[name] = costs["small"], costs["large"]
    return [f"{name}: {before} -> {after}" for name, (before, after) in grown.items()]


async def filled(tables, meter, specs):
    """Fill the small and the large table, and return the queries of each."""
    for spec, size in zip(specs, (SMALL, 10 * SMALL), strict=True):
        await tables.keys(spec)
        meter.fill(spec, {f"{spec.prefix}/main/{number}": order(number, size) for number in range(size)})
        yield queries(tables.engine, spec, size)


@pytest.fixture
def specs():
    return [TableSpec(f"/{name}/{{}}/{{}}", ("shop", "number"), Order, INDEXES) for name in ("small", "large")]


async def test_no_query_grows_with_its_table_in_the_cell(start, specs, monkeypatch):
    tables = await start(True, *specs)
    meter = Sqlite(tables, monkeypatch)
    assert await growing(meter, *[found async for found in filled(tables, meter, specs)]) == []


async def start_in_postgresql(start, url, specs, monkeypatch, plans="auto"):
    """Start an engine with a single connection, and keep background work out of the server's counts."""
    if not sql(url, "SELECT to_regproc('pg_stat_force_next_flush')")[0][0]:
        pytest.skip("needs PostgreSQL 15")
    monkeypatch.setattr("synod.framework.state.postgres._postgres_store.CLEANUP_S", 3600)
    monkeypatch.setattr(
        "synod.framework.state.postgres_views._view_postgres._SLOW_S", 3600
    )  # a slow query reads a sample
    tables = await start(f"{url}&connection_limit=1&plan_cache_mode={plans}", *specs)
    sql(url, "ALTER TABLE synod_state SET (autovacuum_enabled = off)")
    return tables


@pytest.mark.requires("postgres")
@pytest.mark.parametrize("plans", ["force_custom_plan", "force_generic_plan"])
@pytest.mark.parametrize("history", ["never-analyzed", "analyzed-empty"])
async def test_no_query_grows_with_its_table_in_postgresql(start, url, specs, monkeypatch, plans, history):
    tables = await start_in_postgresql(start, url, specs, monkeypatch, plans)
    if history == "analyzed-empty":
        sql(url, "ANALYZE")
    meter = Postgres(tables, url)
    small, large = [found async for found in filled(tables, meter, specs)]
    assert await growing(meter, small, large) == []
    sql(url, "ANALYZE")
    assert await growing(meter, small, large) == []


@pytest.fixture
async def large_page(start, state, specs, monkeypatch):
    """A function that returns the latest matches of some filters in the large table, and the cost of that query."""
    if state is True:
        tables = await start(state, *specs)
        meter = Sqlite(tables, monkeypatch)
    else:
        tables = await start_in_postgresql(start, state, specs, monkeypatch)
        meter = Postgres(tables, state)
    async for _ in filled(tables, meter, specs):
        pass

    async def page(filters):
        before = await meter.rows_read()
        rows = await select(tables.engine, Selection(specs[1], filters, "-created"), 5)
        return rows, await meter.rows_read() - before

    return page


async def test_a_broad_filter_does_not_multiply_the_cost_of_a_search(large_page):
    searches = [{"customer__contains": "ann"}, {"customer__icontains": "ANN"}, {"customer__contains": "nobody"}]
    broad = [{"kind": "sale"}, {"score__ne": 0}, {"labels__contains": 1}, {"shop": "main", "price__lt": 1000}]
    broad += [{"status__in": ["paid", "draft"]}]
    for search, filters in itertools.product(searches, broad):
        (expected, alone), (rows, beside) = await large_page(search), await large_page(search | filters)
        assert rows == expected
        assert beside < 1.5 * alone, (search, filters)


async def test_another_filter_without_an_index_repeats_only_short_walks(large_page, monkeypatch):
    walks, short_walk = [], _selection_sql.short_walk

    def counted(*given, steps):
        walks.append(steps)
        return short_walk(*given, steps=steps)

    monkeypatch.setattr(_selection_sql, "short_walk", counted)
    rows, _ = await large_page({"tags__isnull": True, "kind": "sale"})
    assert rows == []
    assert 0 < sum(walks) < SMALL
