"""Arguments and results of keyed functions follow their annotations, and calls with plain JSON stay as they were."""

import enum
import json
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from pydantic import BaseModel

import synod
from synod.framework.service.tasks._call_codec import CallCodec


class Size(enum.StrEnum):
    SMALL = "s"


@dataclass
class Seat:
    number: int


class Receipt(BaseModel):
    order: UUID
    total: Decimal


def codec_for(kind):
    def echo(value, other): ...

    echo.__annotations__ = {"value": kind, "other": "Unresolvable", "return": kind}
    return CallCodec(echo)


def round_trips(kind, value):
    codec = codec_for(kind)
    argument = codec.decode_arguments(json.loads(codec.encode_arguments({"value": value, "other": 1})))["value"]
    return {repr(argument), repr(codec.decode_result(json.loads(codec.encode_result(value))))}


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (dict[int, float], {7: 1}),
        (tuple[int, Size], (1, Size.SMALL)),
        ("list[Seat] | None", [Seat(1)]),
        (Receipt | Seat, Seat(1)),
        (datetime | date, date(2030, 1, 1)),
        (dict[UUID, set[Decimal]], {UUID(int=1): {Decimal("1.10")}}),
    ],
)
def test_values_arrive_as_their_annotated_types(kind, value):
    assert round_trips(kind, value) == {repr(value)}


@pytest.mark.parametrize(
    ("kind", "value"),
    [(int, "7"), (int, None), (float, 1), (None, [1]), (Seat, {"number": 1}), (date, "2030-01-01"), ("no type", 1)],
)
def test_plain_json_is_sent_and_received_unchanged(kind, value):
    assert json.loads(codec_for(kind).encode_arguments({"value": value})) == {"value": value}
    assert round_trips(kind, value) == {repr(value)}


@pytest.mark.parametrize(
    ("kind", "value"), [(Any, Decimal(1)), ("Unresolvable", Seat(1)), (dict, {"a": {1}}), (Seat, Seat("x"))]
)
def test_a_value_that_would_arrive_as_another_type_is_rejected(kind, value):
    with pytest.raises(synod.UserError, match=r"value.*was not called"):
        round_trips(kind, value)


def test_a_result_of_another_release_does_not_deny_the_call():
    with pytest.raises(synod.OutcomeUnknown, match="has run"):
        codec_for(Receipt).decode_result(json.loads(codec_for(Seat).encode_result(Seat(1))))


@pytest.mark.usefixtures("synod_cell")
def test_a_call_converts_what_was_passed_and_sends_no_defaults():
    app, unsendable = synod.Service("shop", FastAPI(), state=True, atomic=False), object()

    @app.writes(key="/orders/{order:uuid}")
    async def pay(order: UUID, *prices: Decimal, note=unsendable, **fees: Decimal) -> Receipt:
        assert isinstance(order, UUID)
        assert note is unsendable
        return Receipt(order=order, total=sum(prices) + fees["tip"])

    with TestClient(app) as client:
        receipt = client.portal.call(lambda: pay(UUID(int=1), Decimal("1.5"), tip=Decimal(1)))
    assert receipt == Receipt(order=UUID(int=1), total=Decimal("2.5"))
