"""`synod state --sql` reads what the model reads, and the queries of 0.5.0 keep their results."""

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
from pydantic import AliasChoices, BaseModel, Field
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


@pytest.mark.parametrize("source", [*STORES, "backup"])
def test_types_and_defaults_are_those_of_the_model(source, cell, replica, request):
    url = request.getfixturevalue("url") if source == "postgres" else None
    where = ("--database", url) if url else ()
    load(ORDERS, *where)
    publish(table=Order, state=url or True)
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


def test_a_default_that_differs_between_starts_gets_a_warning(cell):
    load({"/orders/1": {"cents": 5}})
    for start in range(3):

        @dataclass
        class Hosted:
            host: str = f"host-{start}"

        publish(Hosted)
    assert values("SELECT host FROM orders") == [("host-1",)]
    assert "may differ between starts" in warnings("FROM orders")


def test_the_queries_of_0_5_0_keep_their_results_with_a_schema(cell):
    load({"/orders/1": {"placed_at": "2026-05-04T10:00:00+00:00", "price": "9.90", "items": {"apple": 2}, "code": 7}})
    publish(Order)
    assert values("SELECT placed_at::DATE, price::DECIMAL(10,2), items['apple'], code + 1 FROM orders") == [
        ("2026-05-04", Decimal("9.90"), 2, 8)
    ]
    for query, result in {
        "SELECT substr(placed_at, 1, 7), price FROM orders WHERE placed_at LIKE '2026-05-04T%'": (
            "2026-05",
            Decimal("9.90"),
        ),
        "SELECT count(*) FROM orders WHERE placed_at >= '2026-05'": (1,),
        "SELECT items.* FROM orders": (2,),
        "SELECT items.*, placed_at[:4], price[:1] FROM orders": (2, "2026", "9"),
        "CREATE TABLE a AS SELECT placed_at[:4] FROM orders; SELECT a.*, year(placed_at) FROM a, orders": (
            "2026",
            2026,
        ),
    }.items():
        assert (values(query), "a statement ran with" in warnings(query)) == ([result], True)


def test_a_statement_gets_only_the_text_that_it_needs(cell):
    prices = enumerate(["99.49", "477.48"])
    load({f"/orders/{n}": {"placed_at": "2026-11-04T10:00:00Z", "price": price} for n, price in prices})
    publish(Order)
    query = "SELECT max(price) FROM orders WHERE placed_at LIKE '2026-11%'"
    assert values(query) == [(Decimal("477.48"),)]
    assert "with dates and times as text, so they compare as text. Cast" in warnings(query)
    assert values("SELECT year(placed_at) FROM orders WHERE price LIKE '99%'") == [(2026,)]


def test_numbers_without_an_exact_type_stay_numbers(cell):
    class Measured(BaseModel):
        fine: Decimal
        huge: int
        mixed: int | float
        ratio: float
        limit: Decimal = Field(allow_inf_nan=True)
        nested: dict[str, list[Decimal]]

    small = {"fine": "9.5", "huge": 9, "mixed": 9.5, "ratio": 9, "limit": "9", "nested": {"a": ["9", "1E-40"]}}
    large = {"fine": "12000000", "huge": 10**40, "mixed": 2**60, "ratio": "inf", "limit": "Infinity"}
    third = {"fine": str(Decimal(1) / 3000), "ratio": "NaN"}
    load({"/orders/1": small, "/orders/2": large | {"nested": {"a": ["10"]}}, "/orders/3": small | third})
    publish(Measured)
    query = """SELECT max(fine), max(huge) > 1e39, max(mixed) > 1e18, count(*) FILTER (isinf(ratio) OR isnan(ratio)),
        isinf(max("limit")), max(nested['a'][1]) FROM orders"""
    assert values(query) == [(12000000, True, True, 2, True, 10)]
    lines = warnings(query).splitlines()
    assert [line.partition("orders: ")[2].split()[0] for line in lines] == [
        "fine",
        "huge",
        "mixed",
        "limit",
        "nested[][]",
    ]
    assert all("rounded to DOUBLE" in line for line in lines)


def test_a_number_or_a_time_beside_text_gets_a_warning_with_a_cure(cell):
    load({"/orders/1": {"price": "9.5", "code": 9, "day": "2026-05-04"}, "/orders/2": {"price": "12"}})
    load({"/orders/3": {"price": "free", "code": "a", "day": "10000-01-01"}})
    publish(Order)
    for name in ("price", "code", "day"):
        text = warnings(f"SELECT max({name}) FROM orders")
        assert f"{name} has values of several types, so it compares as text. Use TRY_CAST" in text
        assert text.count("compares as text") == 1
    assert values("SELECT max(TRY_CAST(price AS DECIMAL)) FROM orders") == [(12,)]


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
    assert values("SELECT by_size.* FROM orders") == [(2, 1)]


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
    assert "members of all rows" in warnings("SELECT json_keys(items) FROM carts WHERE items.fig > 0")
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
