"""A query compares a value exactly, or a warning names its field."""

# ruff: noqa: F401, F811 -- imported fixtures

import datetime as dt
import enum
import json
from decimal import Decimal
from uuid import UUID

import pytest
from pydantic import UUID4, BaseModel

from framework.state.queries.table_world import start, state
from framework.state.state_databases import server, url
from synod.formats.state import ModelSchema
from synod.framework.conversion import json_schema
from synod.framework.state import BadQuery
from synod.framework.state.queries import Selection, TableSpec, duplicates, published_columns, unique_claims

LONG = "1.00000000000000000001"


class Wallet(BaseModel):
    id: int
    units: int | None = None
    amount: Decimal | None = None
    note: str = ""
    opens: dt.time | None = None


def wallets(*index):
    return TableSpec("/wallets/{}", ("id",), Wallet, index)


def warned(caplog):
    return [text.split()[2] for text in caplog.messages if text.startswith("queries of Wallet.")]


async def test_equality_compares_all_digits_of_a_decimal(start, state, caplog):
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
    assert not warned(caplog)


@pytest.mark.parametrize(
    ("name", "stored", "query"),
    [
        ("units", 2**63, {"units__gt": 0}),
        ("units", -(2**63), {"units__isnull": True}),
        ("amount", LONG, {"amount__gt": 1}),
        ("amount", "1E+400", {"amount__isnull": True}),
        ("amount", "9007199254740993", {"order_by": "-amount"}),
        ("note", "x" * 101, {"order_by": "note"}),
        ("opens", "10:00:00+01:00", {"opens": "09:00:00Z"}),
        ("opens", "09:00:00Z", {"opens": "10:00:00+01:00"}),
        ("amount", "1", {"amount__lt": LONG}),
        ("note", "x", {"note__gt": "x" * 101}),
    ],
)
async def test_a_query_that_meets_an_approximate_value_warns_once(start, state, caplog, name, stored, query):
    tables = await start(state, spec := wallets("units"))
    await tables.put("/wallets/1", {name: stored})
    for _ in range(2):
        await tables.keys(spec, **query)
    assert warned(caplog) == [f"Wallet.{name}"]


async def test_values_within_the_limits_and_fields_that_are_not_ordered_get_no_warning(start, state, caplog):
    tables = await start(state, spec := wallets())
    await tables.put("/wallets/1", {"units": 2**63 - 1, "amount": "0.1" + "0" * 30, "note": "x" * 200})
    assert await tables.keys(spec, ["units", "amount"], note="x" * 200, amount__gt=0) == ["/wallets/1"]
    assert not warned(caplog)


def test_a_large_integer_is_reported_when_it_is_saved_and_refused_in_a_filter(caplog):
    (spec := wallets()).note_saved("/wallets/1", json.dumps({"units": 2**63}).encode())
    assert warned(caplog) == ["Wallet.units"]
    with pytest.raises(BadQuery, match="as a Decimal"):
        Selection(spec, {"units__lt": 2**63})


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


async def test_the_remedies_for_a_large_integer_work(start, state):
    tables = await start(state, spec := wallets())
    for number, units in enumerate([2**70 + 1, 2**70, 5]):
        await tables.put(f"/wallets/{number}", {"amount": units, "note": f"{units:040d}"})  # as an int field stored it
    assert await tables.keys(spec, amount=2**70) == ["/wallets/1"]
    assert await tables.keys(spec, "note", note__gt=f"{5:040d}") == ["/wallets/1", "/wallets/0"]
