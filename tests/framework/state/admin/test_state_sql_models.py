"""`synod state --sql` reads what the model reads, and gives the exact result or fails."""

# ruff: noqa: F401, F811 -- imported fixtures

import datetime as dt
import enum
import re
import shlex
from dataclasses import dataclass
from decimal import Decimal
from typing import Literal
from uuid import UUID, uuid4

import duckdb
import pytest
from fastapi import FastAPI
from pydantic import AliasChoices, BaseModel, Field, model_validator
from starlette.testclient import TestClient

import synod
from _docs import example, page
from framework.state.admin.queried_state import STORES, cell, load, replica, rows, shaped
from framework.state.state_commands import run
from framework.state.state_databases import server, url

pytestmark = pytest.mark.slow


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


class Line(BaseModel):
    sku: str
    count: int = 1


class Address(BaseModel):
    city: str = "Bern"
    floor: int | None = None


class Card(BaseModel):
    kind: Literal["card"]
    fee: int = 2


class Cash(BaseModel):
    kind: Literal["cash"]
    fee: int = 0


class Order(BaseModel):
    id: int = 0
    status: Status = Status.OPEN
    price: Decimal = Decimal("9.90")
    refund: int | None = None
    bonus: int | None = 5
    serial: int = 0
    cents: int = Field(0, validation_alias=AliasChoices("amount", "cents"))
    placed_at: dt.datetime | None = None
    day: dt.date | None = None
    opens: dt.time | None = None
    takes: dt.timedelta = dt.timedelta(minutes=1)
    code: int | str | None = None
    address: Address = Address()
    lines: list[Line] = []
    items: dict[str, int] = {}
    payment: Card | Cash | None = None


ORDERS = {
    "/orders/1": {"items": {"apple": 2}, "cents": 3, "note": "gift", "placed_at": 1777889730, "address": {"floor": 1}},
    "/orders/2": {
        "price": "10.005",
        "bonus": None,
        "serial": 2**70,
        "amount": "4",
        "status": "paid",
        "placed_at": "2026-05-04T12:00:00.123456789+02:00",
        "day": "2026-05-04",
        "opens": "10:00",
        "takes": "PT1H",
        "code": "a7",
        "address": {"city": "Oslo", "zip": "0150"},
        "lines": [{"sku": "a"}, {"sku": "b", "count": 4}],
        "items": {"apple": 1, "fig": 5},
        "payment": {"kind": "cash"},
    },
}


def publish(*models, state=True, table=None):
    app = synod.Service("shop", FastAPI(), key="/orders/{id}", state=state, atomic=True)
    for model in models:
        app.view("/orders/{id}", model, index=[])
    if table:
        app.table("/orders/{id}", table)
    with TestClient(app):
        pass


def values(query, *words):
    return [tuple(row.values()) for row in rows(query, *words)]


def warnings(query):
    return run("state", "shop", "--sql", query).stderr


def refusal(query, *words):
    refused = run("state", "shop", "--sql", query, *words, code=2)
    assert refused.stdout == ""
    return refused.stderr


@pytest.mark.parametrize("source", [*STORES, "backup"])
def test_types_and_defaults_are_those_of_the_model(source, cell, replica, request):
    url = request.getfixturevalue("url") if source == "postgres" else None
    where = ("--database", url) if url else ()
    publish(table=Order, state=url or True)
    load(ORDERS, *where)
    if source == "backup":
        run("backup", "monday.synod", "--cell", replica.hosts)
        where = ("--from", "monday.synod")
    expected = {
        "list(id ORDER BY id)": [1, 2],
        "count(*) FILTER (status = 'open')": 1,
        "sum(price)": Decimal("19.905"),
        "coalesce(sum(refund), 0)": 0,
        "sum(bonus)": 5,
        "sum(serial)": 2**70,
        "[sum(cents), sum(amount)]": [7, 7],
        "arg_min(id, placed_at)": 2,
        "microsecond(min(placed_at))": 123456,
        "[max(year(day)), max(hour(opens))]": [2026, 10],
        "sum(takes)": 3660,
        "max(code)": "a7",
        "list(address.city ORDER BY id)": ["Bern", "Oslo"],
        "[max(address.zip), max(note)]": ["0150", "gift"],
        "sum(list_sum([line.count FOR line IN lines]))": 5,
        "list(json_keys(items) ORDER BY id)": [["apple"], ["apple", "fig"]],
        "sum(orders.items.apple)": 3,
        "sum(payment.fee)": 0,
        "(SELECT count(state->'price') FROM state)": 1,
        "(SELECT count(*) FROM state)": 2,
    }
    query = f"SELECT {', '.join(expected)} FROM orders"
    assert dict(zip(expected, *values(query, *where), strict=True)) == expected
    assert run("state", "shop", "--sql", query, *where).stderr == ""


def test_a_renamed_column_or_table_is_a_warning(cell):
    load({"/orders/1": {"key": "a", "name": "b", "Name": "c"}, "/calls/1": {"to": "d"}})
    shaped(cell, "/orders/{}", "/calls/{}")
    for query in "FROM orders", "COPY orders TO 'orders.csv'":
        assert re.findall(r"field '(\w+)' is in the column (\w+)", warnings(query)) == [
            ("key", "key_2"),
            ("Name", "Name_2"),
        ]
    assert "the records /calls/{} are in the table calls_2" in warnings("FROM calls")
    assert warnings("FROM calls_2") == ""


def test_an_empty_table_has_the_declared_columns(cell):
    publish(table=Order)
    types = dict(values("SELECT column_name, column_type FROM (DESCRIBE orders)"))
    assert [types[name] for name in ("refund", "placed_at", "lines", "items")] == [
        "BIGINT",
        "TIMESTAMP WITH TIME ZONE",
        "STRUCT(sku VARCHAR, count BIGINT)[]",
        "MAP(VARCHAR, BIGINT)",
    ]
    assert values("SELECT sum(price), sum(address.floor) FROM orders") == [(None, None)]


def test_where_sql_may_differ_from_a_model_it_warns_and_drops_nothing(cell):
    class Priced(BaseModel):
        cents: int
        count: int = 1
        token: UUID = Field(default_factory=uuid4)

    @dataclass
    class Other:
        count: int = 2
        archived: bool = False

    load({"/orders/1": {"cents": 5}, "/orders/2": {"cents": "many"}, "/orders/3": {"count": 7}})
    publish(Priced, Other)
    assert values("SELECT cents, count, archived FROM orders ORDER BY key") == [
        (5, 1, False),
        ("many", 1, False),
        (None, 7, False),
    ]
    text = warnings("FROM orders")
    for part in (
        "'/orders/2', cents does not fit",
        "'/orders/3', cents is required",
        "token is",
        "count has different",
    ):
        assert part in text
    assert "does not fit" in run("state", "shop", "--sql", "SELECT sum(cents) FROM orders", code=2).stderr
    assert warnings("FROM calls") == ""


def test_a_default_that_differs_between_starts_is_refused(cell):
    load({"/orders/1": {"cents": 5}})
    for start in range(3):

        @dataclass
        class Hosted:
            host: str = f"host-{start}"

        publish(Hosted)
    assert "only the application knows its value" in refusal("SELECT host FROM orders")
    assert values("SELECT cents FROM orders") == [(5,)]


def test_a_value_that_a_validator_supplies_is_refused_until_it_is_stored(cell):
    class Renamed(BaseModel):
        id: int
        credits: int = 0

        @model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            return {"credits": data.get("points", 0)} | data

    load({"/orders/1": {"id": 1, "points": 500}, "/orders/2": {"id": 2, "credits": 7}})
    app = synod.Service("shop", FastAPI())
    orders = app.table("/orders/{id}", Renamed)
    with TestClient(app):
        for query in "SELECT sum(credits) FROM orders", "SELECT id FROM orders WHERE credits > 9", "FROM orders":
            assert "Table.migrate" in refusal(query)
        assert values("SELECT count(*), max(id) FROM orders WHERE id > 0") == [(2, 2)]
        assert values("SELECT sum((state->'points')::INT) FROM state") == [(500,)]
        orders.blocking.migrate()
    assert values("SELECT sum(credits) FROM orders") == [(507,)]


def test_decimals_and_times_become_text_only_by_a_cast(cell):
    prices = enumerate(["99.49", "477.48"])
    load({f"/orders/{n}": {"placed_at": "2026-11-04T10:00:00Z", "price": price} for n, price in prices})
    publish(Order)
    assert "cast" in refusal("SELECT max(price) FROM orders WHERE price LIKE '%.4%'")
    query = "SELECT max(price) FROM orders WHERE price::VARCHAR LIKE '%.4%' AND placed_at::VARCHAR LIKE '2026-11%'"
    assert values(query) == [(Decimal("477.48"),)]


def test_numbers_without_an_exact_type_keep_their_digits_and_need_a_cast(cell):
    class Measured(BaseModel):
        fine: Decimal
        huge: int
        mixed: int | float
        ratio: float
        limit: Decimal = Field(allow_inf_nan=True)
        nested: dict[str, list[Decimal]]

    small = {"fine": "9.5", "huge": 9, "mixed": 9.5, "ratio": 9, "limit": "9", "nested": {"a": ["9", "1E-40"]}}
    large = {"fine": "12000000", "huge": 10**40 + 1, "mixed": 2**60 + 1, "ratio": "inf", "limit": "Infinity"}
    third = {"fine": str(Decimal(1) / 3000), "ratio": "NaN"}
    load({"/orders/1": small, "/orders/2": large | {"nested": {"a": ["10"]}}, "/orders/3": small | third})
    publish(Measured)
    assert values("SELECT huge, mixed FROM orders WHERE key = '/orders/2'") == [(10**40 + 1, 2**60 + 1)]
    assert values("SELECT fine FROM orders WHERE key = '/orders/3'") == [(third["fine"],)]
    for value in "fine", "huge", "mixed", '"limit"', "nested['a'][1]":
        assert "which is JSON" in refusal(f"SELECT max({value}) FROM orders")
    refusal("SELECT sum(huge) FROM orders")
    query = """SELECT max(TRY_CAST(fine AS DOUBLE)), max(huge::DOUBLE) > 1e39,
        count(*) FILTER (isinf(ratio) OR isnan(ratio)), isinf(max(TRY_CAST("limit" AS DOUBLE))) FROM orders"""
    assert values(query) == [(12000000, True, 2, True)]


@pytest.mark.parametrize("store", STORES)
def test_a_mixed_column_is_not_compared_without_a_cast(store, cell, request):
    url = request.getfixturevalue("url") if store == "postgres" else None
    where = ("--database", url) if url else ()
    first = {"price": "9.5", "code": 9, "day": "2026-05-04", "placed_at": "2026-05-04T10:00:00", "refund": "9 EUR"}
    second = {"price": "12", "code": 100, "placed_at": "2026-05-04T11:00:00+02:00", "refund": "10 EUR"}
    third = {"price": "free", "code": "a", "day": "10000-01-01"}
    load({"/orders/1": first, "/orders/2": second, "/orders/3": third}, *where)
    publish(Order, state=url or True)
    for name in "price", "code", "day", "placed_at", "refund":
        assert f"sorts {name}, which is JSON" in refusal(f"SELECT max({name}) FROM orders", *where)
    query = """SELECT max(TRY_CAST(price AS DECIMAL)), max(TRY_CAST(code AS DOUBLE)), max(code->>'$'),
        hour(max(TRY_CAST(placed_at AS TIMESTAMPTZ))) FROM orders"""
    assert values(query, *where) == [(12, 100, "a", 10)]


@pytest.mark.parametrize(
    "query",
    [
        "SELECT size AS s FROM pages ORDER BY 1",
        "WITH a AS (SELECT size AS s FROM pages) SELECT min(s) FROM a",
        "FROM pages WHERE size > 9",
        "FROM pages WHERE size IN (9, 10)",
        "FROM pages WHERE size BETWEEN '1' AND '5'",
        "FROM pages a JOIN pages b ON a.size < b.size",
        "SELECT arg_max(key, size) FROM pages",
        "SELECT median(size) FROM pages",
        "SELECT greatest(size, 9) FROM pages",
        "SELECT rank() OVER (ORDER BY size) FROM pages",
        "SELECT list(key ORDER BY size) FROM pages",
        "SELECT list_max(list(size)) FROM pages",
        "SELECT list_sort(list(size)) FROM pages",
        "SELECT max({a: size}) FROM pages",
        "SELECT max(state->'size') FROM state",
        "CREATE TABLE a AS FROM pages; SELECT max(size) FROM a",
        "PIVOT pages ON key USING max(size)",
        "COPY (SELECT 1) TO 'own.csv'; SELECT max(size) FROM pages, 'own.csv'",
        "CREATE VIEW a AS FROM pages; SELECT max(size) FROM a",
        "COPY (FROM pages ORDER BY size LIMIT 1) TO 'pages.csv'",
    ],
)
def test_no_form_of_a_query_compares_json(query, cell, tmp_path):
    load({"/pages/1": {"size": 9.4}, "/pages/2": {"size": 100}, "/pages/3": {"size": 2**60}})
    shaped(cell, "/pages/{}")
    assert "which is JSON" in refusal(query)
    assert not (tmp_path / "pages.csv").exists()


def test_a_mixed_column_can_be_shown_counted_and_copied(cell):
    load({"/pages/1": {"size": 9, "n": 1}, "/pages/2": {"size": 9, "n": 2}, "/pages/3": {"size": "a", "n": 3}})
    shaped(cell, "/pages/{}")
    for query, expected in {
        "SELECT size FROM pages WHERE size IS NOT NULL ORDER BY n": [(9,), (9,), ("a",)],
        "SELECT size, count(*) FROM pages GROUP BY size ORDER BY 2": [("a", 1), (9, 2)],
        "SELECT arg_max(size, n), count(DISTINCT size) FROM pages": [("a", 2)],
        "SELECT n FROM pages WHERE (size->>'$') = 'a'": [(3,)],
        "SELECT count(*) FROM pages WHERE TRY_CAST(size AS INT) > 5": [(2,)],
        "SELECT count(*) FROM state WHERE (state->'n')::INT > 1": [(2,)],
        "COPY pages TO 'copy.csv'; SELECT count(size) FROM 'copy.csv'": [(3,)],
        "CREATE TABLE sizes AS SELECT key, TRY_CAST(size AS DOUBLE) AS size FROM pages; "
        "SELECT max(sizes.size) FROM sizes JOIN 'copy.csv' USING (key)": [(9,)],
        "SELECT max(pages.n) FROM pages JOIN 'copy.csv' USING (key)": [(3,)],
        "SET threads = 1; CREATE VIEW a AS FROM pages WHERE TRY_CAST(size AS INT) > 5; SELECT max(n) FROM a": [(2,)],
        "SHOW TABLES": [("calls",), ("pages",), ("state",)],
    }.items():
        assert values(query) == expected


def test_parquet_has_the_exact_sum_of_integers(cell, tmp_path):
    load({"/orders/1": {"cents": 2**53}, "/orders/2": {"cents": 1}})
    shaped(cell, "/orders/{}")
    (tmp_path / "keys.csv").write_text("key,copy\n/orders/1,1\n/orders/2,2\n")
    joined = "SELECT sum(cents) AS total, max(copy) AS copy FROM orders JOIN 'keys.csv' USING (key)"
    for query in (
        "COPY (SELECT 'all', sum(cents) FROM orders) TO 'sums.parquet'",
        "CREATE TABLE a AS SELECT sum(cents) FROM orders; COPY a TO 'sums.parquet'",
        "COPY (SELECT [sum(cents)] FROM orders) TO 'sums.parquet'",
        "COPY (SELECT {'a': [MAP {'b': sum(cents)::UHUGEINT}]} FROM orders) TO 'sums.parquet'",
        "COPY (SELECT MAP {sum(cents): 1} FROM orders) TO 'sums.parquet'",
        "COPY (SELECT union_value(n := sum(cents)) FROM orders) TO 'sums.parquet'",
        "COPY (SELECT (1, sum(cents)) FROM orders) TO 'sums.parquet'",
        "COPY (PIVOT (SELECT 'é' AS kind, cents FROM orders) ON kind USING sum(cents)) TO 'sums.parquet'",
        f"/* é */ copy ({joined} -- ) TO\n) -- to\n to 'sums.parquet' (FORMAT parquet);",
        f"EXPLAIN ANALYZE COPY ({joined}) TO 'sums.parquet'",
        f"WITH done AS (COPY ({joined}) TO 'sums.parquet') FROM done",
        f"CREATE VIEW copy AS {joined}; COPY main.copy TO 'sums.parquet'",
        f"CREATE VIEW a AS {joined}; COPY \"a\" (total) TO 'sums.parquet'",
    ):
        assert "would round" in refusal(query)
        assert not (tmp_path / "sums.parquet").exists()
    assert "would round" in refusal(f"CREATE TABLE a AS {joined}; EXPORT DATABASE 'all' (FORMAT parquet)")
    for select, total in {
        "sum(cents)::DECIMAL(38,0) FROM orders": 2**53 + 1,
        "sum(cents) FROM orders WHERE cents < 5": 1,
        "[sum(cents), NULL] FROM orders JOIN 'keys.csv' USING (key) WHERE copy = 2": [1, None],
    }.items():
        assert values(f"COPY (SELECT {select}) TO 'sums.parquet'; FROM 'sums.parquet'") == [(total,)]
    assert values(f"COPY ({joined}) TO 'sums.csv'; FROM 'sums.csv'") == [(2**53 + 1, 2)]
    assert values(f"CREATE VIEW a AS {joined}; COPY a (copy) TO 'a.parquet'; FROM 'a.parquet'") == [(2,)]


def test_factories_with_decimals_and_dicts_with_integer_keys(cell):
    class Fee(BaseModel):
        amount: Decimal = Decimal("1.25")

    class Stock(BaseModel):
        fees: dict[str, Decimal] = Field(default_factory=lambda: {"pack": Decimal("0.50")})
        fee: Fee = Field(default_factory=Fee)
        days: list[dt.date] = Field(default_factory=lambda: [dt.datetime.now(dt.UTC).date()])
        by_size: dict[int, int] = {}
        odd: dict[int, int] = {}

    load({"/orders/1": {"by_size": {"38": 2, "9": 1}, "odd": {"1": 1, "x": 2}}})
    publish(Stock)
    query = """SELECT fees['pack'] + fee.amount, days, by_size[38], by_size['38'], by_size->>'38',
        list_max(map_keys(by_size)), odd['x'] FROM orders"""
    assert values(query) == [(Decimal("1.75"), None, 2, 2, "2", 38, 2)]
    [warning] = warnings(query).splitlines()
    assert "days is missing" in warning
    assert "Table.migrate" in warning


def test_the_commands_of_the_guide_with_a_schema(cell, replica):
    @dataclass
    class Item:
        stock: int
        price: Decimal

    load({"/items/5": {"stock": 3, "price": "9.90"}, "/items/6": {"stock": 40, "price": "1.50"}})
    app = synod.Service("shop", FastAPI(), key="/items/{sku}", state=True)
    app.view("/items/{sku}", Item, index=["stock"])
    with TestClient(app):
        run("backup", "monday.synod", "--cell", replica.hosts)
    for name in ("query", "parquet", "backup"):
        command, _, output = example(page("guide/sql"), name).partition("\n")
        result = run(*shlex.split(command)[2:])
        assert (result.stdout, result.stderr) == (output, "")


def test_without_a_schema_an_object_has_only_its_own_members(cell):
    load(
        {
            "/carts/a": {"items": {"apple": 2}, "address": {"city": "Bern"}, "refund": None, "tags": []},
            "/carts/b": {"items": {"apple": 10, "fig": 1}, "address": {"city": "Oslo", "floor": 3}},
        }
    )
    shaped(cell, "/carts/{}")
    assert values("SELECT json_keys(items), address, items->>'$.fig' FROM carts ORDER BY key") == [
        (["apple"], {"city": "Bern"}, None),
        (["apple", "fig"], {"city": "Oslo", "floor": 3}, "1"),
    ]
    query = "SELECT sum(cart.items.apple), max(items['apple']), min(address.city) FROM carts cart"
    assert (values(f"{query} WHERE address.\"CITY\" LIKE '%'"), warnings(query)) == ([(12, 10, "Bern")], "")
    assert values("SELECT unnest(address) FROM carts ORDER BY key") == [("Bern", None), ("Oslo", 3)]
    assert "members of all rows" in refusal("SELECT json_keys(items) FROM carts WHERE items.fig > 0")
    assert values("SELECT sum(refund), max(lower(refund)), sum(list_sum(tags)) FROM carts") == [(None, None, None)]


def test_comments_and_semicolons_are_read_as_duckdb_reads_them(cell):
    load({"/items/a": {"stock": 1}})
    for query in (
        "SELECT ';'; -- a; b",
        "SELECT ';';; /* ; */",
        "SET threads = 1; -- a\nSELECT ';' -- b",
        "SELECT ';' AS 苹果; -- é",
    ):
        assert values(query) == [(";",)]
    assert "no statement" in run("state", "shop", "--sql", "-- a;", code=2).stderr


def test_an_old_duckdb_is_named(cell, monkeypatch):
    monkeypatch.setattr(duckdb, "__version__", "1.5.2")
    assert "DuckDB 2.0 or later, and this is 1.5.2" in run("state", "shop", "--sql", "FROM state", code=2).stderr
