"""Queries compare numbers of any size, long texts and times with offsets as Python does."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import datetime as dt
import enum
import functools
import operator
from decimal import Decimal
from uuid import UUID

import pytest
from pydantic import UUID4, BaseModel

import synod
from framework.state.queries.table_world import start, state
from framework.state.state_databases import server, url
from synod.formats.state import ModelSchema
from synod.framework.conversion import dump, json_schema
from synod.framework.state import BadQuery
from synod.framework.state.queries import (
    Selection,
    TableSpec,
    _selection_sql,
    duplicates,
    published_columns,
    select,
    unique_claims,
)
from synod.framework.state.queries._columns import column_value
from synod.framework.state.queries._cursors import cursor_of

LONG = "1.00000000000000000001"


class Wallet(BaseModel):
    id: int
    units: int | None = None
    amount: Decimal | None = None
    note: str = ""
    opens: dt.time | None = None


def wallets(*index):
    return TableSpec("/wallets/{}", ("id",), Wallet, index)


async def test_equality_compares_all_digits_of_a_decimal(start, state):
    tables = await start(state, spec := wallets("amount"))
    amounts = ["1", LONG, LONG + "00", "100.000000000000000002E-2", None, "-0.0"]
    states = {f"/wallets/{number}": {"amount": amount} for number, amount in enumerate(amounts)}
    for key, stored in states.items():
        await tables.put(key, stored)
    for filters, numbers in [
        ({"amount": "1.0"}, [0]),
        ({"amount": 0}, [5]),
        ({"amount": Decimal(LONG)}, [1, 2]),
        ({"amount__ne": LONG}, [0, 3, 4, 5]),
        ({"amount__in": ["1.00000000000000000002", None]}, [3, 4]),
    ]:
        keys, selection = [f"/wallets/{number}" for number in numbers], Selection(spec, filters)
        assert await tables.keys(spec, **filters) == keys
        assert [key for key, stored in states.items() if selection.matches(key, spec.forms(key, stored))] == keys
    assert await duplicates(tables.engine, spec, ("amount",), 5) == [["/wallets/1", "/wallets/2"]]
    assert len({spec.value("amount", amount) for amount in amounts[:4]}) == 3


def zone(hours):
    return dt.timezone(dt.timedelta(hours=hours))


START = "https://example.com/" + "reports/" * 10
SIZES = [1, 2**63 - 1, 2**63, 2**64, 10**40, 10**150, 10**150 + 1, 10**150 + 2]
DIGITS = ["1E-400", "0." + "9" * 30, "1", LONG, "1." + "0" * 120 + "1", "1." + "0" * 120 + "2", "1E+400"]
ASCENDING = {
    "units": sorted([0, *SIZES, *(-size for size in SIZES)]),
    "amount": sorted([Decimal(), *(Decimal(sign + digits) for digits in DIGITS for sign in "+-")]),
    "note": sorted(["", "z", START, *(START + end for end in ("0", "00", "1", "2", "3", "a", "g", "h", "é", "😀"))]),
    "opens": [
        dt.time(hour, 0, 0, microsecond, zone(hours))
        for hour, microsecond, hours in [(1, 0, 5), (0, 0, 0), (10, 0, 0), (12, 1, 2), (9, 0, -5), (23, 0, -8)]
    ],
}
COMPARISONS = {
    "eq": operator.eq,
    "ne": operator.ne,
    "lt": operator.lt,
    "lte": operator.le,
    "gt": operator.gt,
    "gte": operator.ge,
}


@pytest.fixture
async def app(synod_cell, state):
    return synod.Service("shop", cell=synod_cell.hosts, state=state, atomic=True)


async def walk(read):
    """Return the items of all pages."""
    page = await read(None)
    items = [*page.items]
    while page.next is not None:
        page = await read(page.next)
        items += page.items
    return items


@pytest.mark.parametrize("name", ASCENDING)
async def test_a_table_filters_and_sorts_as_python_does(app, name):
    """That also holds in a transaction that has added half of the records."""
    values, table = ASCENDING[name], app.table("/wallets/{id}", Wallet, index=[name])
    records = [Wallet(id=-number, **{name: value}) for number, value in enumerate(values)]

    async def check():
        for order, wanted in [(name, values), (f"-{name}", values[::-1])]:
            found = await walk(lambda after, order=order: table.page(order_by=order, limit=2, after=after))
            assert [getattr(record, name) for record in found] == wanted
            found = await table.find(order_by=order, offset=3, limit=4)
            assert [getattr(record, name) for record in found] == wanted[3:7]
        for suffix, compare in COMPARISONS.items():
            for bound in values:
                found = await table.find(order_by=name, **{f"{name}__{suffix}": bound})
                assert [getattr(one, name) for one in found] == [one for one in values if compare(one, bound)]
        assert await table.count(**{f"{name}__isnull": True}) == 0

    @app.transaction
    async def add(start):
        for record in records[start::2]:
            await table.add(record)
        if start:
            await check()

    async with app:
        await add(0)
        await add(1)
        await check()


@pytest.mark.parametrize("name", ["units", "amount", "note"])
async def test_a_view_filters_and_sorts_as_python_does(app, name):
    values, view = ASCENDING[name], app.view("/wallets/{key}", Wallet, index=[name])

    @app.writes(key="/wallets/{key}")
    async def put(key: str, number: int):
        synod.state().update({"id": number, name: dump(values[-1 - number])})

    async with app:
        for number in range(len(values)):
            await put(f"{'k' * 100}{number:02}", number)
        for order, wanted in [(name, values), (f"-{name}", values[::-1]), ("", values[::-1]), ("-", values)]:
            found = await walk(lambda after, order=order: view.find(order_by=order, limit=2, after=after))
            assert [getattr(item, name) for _, item in found] == wanted
        for number, bound in enumerate(values):
            assert await view.count(**{name: bound}) == 1
            assert await view.count(**{f"{name}__lt": bound}) == number
            assert await view.count(**{f"{name}__gte": bound}) == len(values) - number


@pytest.mark.parametrize("margins", [(), (1, 3), (100,)])
async def test_pages_are_exact_however_many_ids_share_their_start(start, state, monkeypatch, margins):
    """Without a margin that reaches the end of these IDs, the engine sorts them."""

    class File(BaseModel):
        path: str
        size: int

    monkeypatch.setattr(_selection_sql, "_MARGINS", margins)
    tables = await start(state, spec := TableSpec("/files/{path}", ("path",), File, ["size"]))
    sizes = {f"/files/{folder * 110}/{number:02}": number % 2 for folder in "ab" for number in range(9)}
    for key, size in sizes.items():
        await tables.put(key, {"size": size})
    by_size = sorted(sizes, key=sizes.get)
    for order, wanted in [("", [*sizes]), ("size", by_size), ("-size", by_size[::-1])]:
        found, after = [], None
        while rows := await select(tables.engine, selection := Selection(spec, {}, order, after), 4):
            found += [key for key, _ in rows]
            after = selection.cursor(found[-1], spec.forms(found[-1], {"size": sizes[found[-1]]}))
            assert len(found) <= len(wanted)
        assert found == wanted
        assert [key for key, _ in await select(tables.engine, Selection(spec, {}, order), 3, offset=5)] == wanted[5:8]


async def test_large_integers_are_sorted_as_ids_and_are_unique_by_their_value(app):
    table = app.table("/wallets/{id}", Wallet, unique=["units", "opens"])

    @app.transaction
    async def add(**fields):
        await table.add(Wallet(**fields))

    async with app:
        for number in ASCENDING["units"]:
            await add(id=number, units=number)
        assert [one.id for one in await walk(lambda after: table.page(limit=3, after=after))] == ASCENDING["units"]
        await add(id=5, opens=dt.time(10, tzinfo=dt.UTC))
        await add(id=6, opens=dt.time(10))
        for fields in [{"units": 2**64}, {"opens": dt.time(11, tzinfo=zone(1))}]:
            with pytest.raises(synod.Taken):
                await add(id=7, **fields)


@pytest.mark.parametrize(
    ("query", "rival"),
    [
        ({"units__gt": 0}, {"units": 2**64}),
        ({"units": 2**64}, {"units": 2**64}),
        ({"opens": dt.time(10, tzinfo=dt.UTC)}, {"opens": dt.time(11, tzinfo=zone(1))}),
    ],
)
async def test_a_transaction_restarts_if_such_a_value_changes_its_query(app, query, rival):
    await check_restart(app, query, rival)


async def test_a_commit_notices_a_long_text_that_its_index_puts_behind_the_page(app):
    last_in_index = max((f"{START}0{number}" for number in range(100)), key=functools.partial(column_value, "text"))
    await check_restart(app, {"order_by": "note", "limit": 1}, {"note": last_in_index})


async def check_restart(app, query, rival):
    """The record `rival` is added between the query and the commit, and becomes the query's result."""
    table = app.table("/wallets/{id}", Wallet, index=["units", "opens", "note"])
    has_read, has_rival, seen = asyncio.Event(), asyncio.Event(), []

    @app.transaction
    async def add(**fields):
        await table.add(Wallet(**fields))

    @app.transaction
    async def decide():
        seen.append([wallet.id for wallet in await table.find(**query)])
        has_read.set()
        await has_rival.wait()
        await table.add(Wallet(id=100, note="z"))

    async with app:
        for number in range(4, 10):
            await add(id=number, note=f"{START}{number}")
        deciding = asyncio.create_task(decide())
        await has_read.wait()
        await add(id=1, **rival)
        has_rival.set()
        await deciding
    assert (seen[0] != [1], seen[-1]) == (True, [1])


def test_a_cursor_that_has_only_the_hash_of_a_long_text_is_refused():
    """An instance of 0.11.0 makes such a cursor, and nothing could tell where its page has ended."""
    with pytest.raises(BadQuery, match="Start again"):
        Selection(wallets(), {}, "note", cursor_of("note", ["." + "x" * 164, 1, "./wallets/1"]))


class Level(enum.IntEnum):
    LOW = 1


class Card(BaseModel):
    id: int
    number: UUID4 | None
    amount: Decimal
    at: dt.datetime
    opens: dt.time
    takes: dt.timedelta
    level: Level | None
    is_open: bool
    code: int | str


CARD = "6f9619ff-8b86-4011-b42d-00c04fc964ff"


@pytest.mark.parametrize(
    ("name", "one", "same", "other"),
    [
        ("number", CARD, CARD.upper(), CARD[:-1] + "0"),
        ("amount", "1.0", 1, LONG),
        ("at", "2030-01-01T10:00:00Z", "2030-01-01T11:00:00+01:00", "2030-01-01T11:00:00Z"),
        ("opens", "10:00:00", "10:00", "10:01"),
        ("takes", 60.0, "PT1M", 61),
        ("level", 1, "1", 2),
        ("is_open", True, "yes", False),
        ("code", 5, 5.0, "5"),
    ],
)
def test_the_published_schema_compares_unique_values_as_the_model_does(name, one, same, other):
    published = ModelSchema("/cards/{id}", "/cards/{}", True, "Card", json_schema(Card), ("id",), ((name,),))

    def claims(columns):
        forms = [{name: columns[name].form({name: value})} for value in (one, same, other)]
        return [unique_claims("Card", columns, published.unique, form.get, is_new=True) for form in forms]

    offline = claims(published_columns(published))
    assert offline == claims(TableSpec("/cards/{}", ("id",), Card, []).columns)
    assert offline[0] == offline[1] != offline[2]
