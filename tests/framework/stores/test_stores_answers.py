"""`write.answer` takes what web handlers return, and a retry gets the same response."""

import contextlib
import dataclasses
import datetime as dt
import enum
import sqlite3
import uuid
from collections.abc import Iterator
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, assert_type

import httpx2
import pytest
from fastapi import FastAPI
from pydantic import BaseModel, ConfigDict, Field, computed_field, field_serializer

import synod


class State(enum.Enum):
    PAID = "paid"


@dataclasses.dataclass
class Line:
    sku: uuid.UUID
    due: dt.date


class Receipt(BaseModel):
    order_id: uuid.UUID = Field(alias="orderId")
    total: Decimal
    at: dt.datetime
    state: State
    lines: list[Line]


class Renamed(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)
    paid_at: dt.date = Field(serialization_alias="paidAt")

    @computed_field  # type: ignore[prop-decorator]
    @property
    def year(self) -> int:
        return self.paid_at.year


ID, DAY = uuid.UUID(int=5), dt.date(2027, 1, 2)
AT = dt.datetime(2027, 1, 2, 3, 4, 5, tzinfo=dt.UTC)
RECEIPT = Receipt(orderId=ID, total=Decimal("9.90"), at=AT, state=State.PAID, lines=[Line(ID, DAY)])


@pytest.fixture
def connection() -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        yield connection


def store(connection: sqlite3.Connection, answer: object, returns: object = None) -> Any:
    with synod.fenced(connection, key="a", token=1, idempotency_key="1", returns=returns) as write:
        if not write.is_repeat:
            write.answer = answer
    return write.answer


@pytest.mark.parametrize(
    ("answer", "response_model", "returns"),
    [
        (RECEIPT, None, None),
        (RECEIPT, Receipt, None),
        (RECEIPT, Receipt, Receipt),
        ([RECEIPT], list[Receipt], list[Receipt]),
        (None, Receipt | None, Receipt | None),
        (Renamed(paid_at=DAY), Renamed, Renamed),
        (Line(ID, DAY), Line, Line),
        ({ID: [AT, AT.time(), dt.timedelta(days=1), Line(ID, DAY)], State.PAID: RECEIPT}, None, None),
    ],
    ids=["bare", "model", "typed", "list", "optional", "renamed", "dataclass", "nested"],
)
async def test_the_response_is_what_it_would_be_without_the_block(
    connection: sqlite3.Connection, answer: object, response_model: Any, returns: object
) -> None:
    """For the first attempt and for a retry, byte for byte."""
    api = FastAPI()

    @api.post("/{how}", response_model=response_model)
    async def respond(how: str) -> Any:
        return answer if how == "plain" else store(connection, answer, returns)

    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(api), base_url="http://shop") as client:
        plain, first, retry = [(await client.post(path)).text for path in ("/plain", "/fenced", "/fenced")]
    assert plain == first == retry


def test_a_declared_type_comes_back(connection: sqlite3.Connection) -> None:
    """Type checkers know it too."""
    for _ in range(2):
        with synod.fenced(connection, key="a", token=1, idempotency_key="1", returns=Receipt) as write:
            write.answer = RECEIPT
        assert assert_type(write.answer, Receipt) == RECEIPT


def test_an_orm_object_is_converted_to_the_declared_type(connection: sqlite3.Connection) -> None:
    """As FastAPI's `response_model` does."""
    assert store(connection, SimpleNamespace(paid_at=DAY, secret="s"), Renamed) == Renamed(paid_at=DAY)


class Booking(BaseModel):
    """Like a table class of SQLModel, which validates only in `model_validate`."""

    __table__ = "bookings"
    price: Decimal

    def __init__(self, **values: Any) -> None:
        super().__init__(price=Decimal(0))
        self.__dict__.update(values)

    @classmethod
    def model_validate(cls, obj: Any, **_: Any) -> Booking:
        return cls(price=Decimal(obj["price"]))


def test_a_table_model_comes_back_with_its_types(connection: sqlite3.Connection) -> None:
    """The handler may compute with the answer, and pydantic warns when it serializes a field of the wrong type."""
    for _ in range(2):
        assert store(connection, Booking(price=Decimal("9.50")), Booking).price == Decimal("9.50")


def test_a_decimal_keeps_its_digits(connection: sqlite3.Connection) -> None:
    """A float would round it."""
    assert store(connection, Decimal("0.10000000000000000001")) == "0.10000000000000000001"


class Cents(BaseModel):
    amount: float

    @field_serializer("amount")
    def in_dollars(self, amount: float) -> float:
        return amount / 100


@pytest.mark.parametrize(
    ("answer", "returns", "message"),
    [
        (None, Receipt, "Set write.answer to a value of the type"),
        ({"amount": "hunter2"}, Cents, "amount: Input should be"),
        (Cents(amount=500), Cents, "does not read back"),
        (None, sqlite3.Cursor, "pydantic does not support"),
    ],
)
def test_an_answer_that_does_not_fit_its_type_is_refused_before_the_commit(
    connection: sqlite3.Connection, answer: object, returns: object, message: str
) -> None:
    """The error does not quote the value."""
    with pytest.raises(synod.UserError, match=message) as caught:
        store(connection, answer, returns)
    assert "hunter2" not in str(caught.value)
    assert store(connection, "fits") == "fits"


def test_a_stored_answer_that_no_longer_fits_is_not_applied_again(connection: sqlite3.Connection) -> None:
    """A new release has changed the model."""
    store(connection, {"total": 5})
    with pytest.raises(synod.UserError, match=r"applied earlier.*Give new fields a default"):
        store(connection, RECEIPT, Receipt)
    assert not connection.in_transaction
