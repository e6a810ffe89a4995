"""The fast path of typed state stores and rejects what the general path does."""

import copy
import enum
from collections import Counter
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Literal
from unittest import mock
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, SecretStr, create_model

import synod
from framework.state.stored_models import Color, Key, recording_calls
from synod.framework.state.models._native_view import NativeView

NOON = datetime(2030, 1, 2, 12, tzinfo=UTC)


class Size(enum.StrEnum):
    SMALL = "s"


class Part(BaseModel):
    count: int = 0


class Spare(Part):
    note: str = ""


ZONES = [None, UTC, timezone(timedelta(hours=-2)), timezone(timedelta(seconds=61)), ZoneInfo("Europe/Berlin")]
KEYS = [
    (str, st.text(max_size=4)),
    (int, st.integers()),
    (UUID, st.uuids()),
    (date, st.dates()),
    (Size, st.sampled_from(Size)),
    (Color, st.sampled_from(Color)),
]
LEAVES = [
    *KEYS,
    (bool, st.booleans()),
    (float, st.floats(allow_nan=False, allow_infinity=False)),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (datetime, st.datetimes(timezones=st.sampled_from(ZONES))),
    (Literal["a", "b"], st.sampled_from("ab")),
    (Part, st.builds(Part, count=st.integers())),
]
WRONG = [None, True, 1, 1.5, "7", float("nan"), Decimal("NaN"), NOON, Size.SMALL, Spare(), (1,), [None], {1: 2}]


@st.composite
def types(draw, depth=2):
    """Draw an annotation, with a strategy for its values."""
    shape = draw(st.sampled_from(["leaf", "optional", "list", "dict", "model"])) if depth else "leaf"
    if shape == "leaf":
        return draw(st.sampled_from(LEAVES))
    kind, values = draw(types(depth - 1))
    if shape == "optional":
        return kind | None, st.none() | values
    if shape == "list":
        return list[kind], st.lists(values, max_size=2)
    if shape == "dict":
        key, keys = draw(st.sampled_from(KEYS))
        return dict[key, kind], st.dictionaries(keys, values, max_size=2)
    model = create_model("Inner", item=(kind, ...))
    return model, values.map(lambda item: model(item=item))


STEPS = {
    "look": lambda _: synod.state(),
    "again": lambda value: synod.state(type(value)),
    "dict": lambda _: synod.state().update(count=5),
    "other": lambda _: setattr(synod.state(Part), "count", 6),
    "clear": lambda _: synod.state().clear(),
    "replace": lambda value: synod.set_state(value.model_copy()),
    "renew": lambda _: synod.renew_state(),
}


def assert_paths_agree(kind, old, new, steps=("assign",), unknown=()):
    model = create_model("Outer", item=(kind, ...), count=(int, 0), at=(datetime, NOON))

    def outcome():
        key = Key()
        try:
            with key.request() as data:
                synod.set_state(model(item=old))
                data.update(unknown)
            with key.request(model) as value:
                loaded = repr(value)
                for step in steps:
                    STEPS.get(step, lambda value: setattr(value, "item", copy.deepcopy(new)))(value)
        except synod.UserError as error:
            return str(error)
        return loaded, repr(key.stored)

    fast = outcome()
    with mock.patch.object(NativeView, "load", return_value=None):
        assert fast == outcome()


@pytest.mark.slow
@seed(1)
@settings(max_examples=300, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(st.data())
def test_both_paths_agree_on_generated_models(data):
    kind, values = data.draw(types())
    steps = ["assign", *data.draw(st.lists(st.sampled_from(list(STEPS)), max_size=2))]
    old, new = data.draw(values), data.draw(values | st.sampled_from(WRONG))
    unknown = data.draw(st.sampled_from([{}, {}, {}, {"new": 1}]))
    assert_paths_agree(kind, old, new, data.draw(st.permutations(steps)), unknown)


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        (int, 1, "7"),
        (Part, Part(), Spare()),
        (float | None, None, float("nan")),
        (Decimal, Decimal(1), Decimal("NaN")),
        (datetime, NOON, NOON.replace(tzinfo=ZoneInfo("UTC"))),
        (datetime, NOON, NOON.replace(tzinfo=timezone(timedelta(hours=1), "CET"))),
        *((datetime, NOON, NOON.replace(tzinfo=zone)) for zone in ZONES),
        (str, "", "2030-01-02T12:00:00Z"),
        pytest.param(str, "", "\ud800", id="surrogate"),
        pytest.param(str, "", "x" * 270_000, id="large"),
        (Annotated[int, Field(ge=0)], 0, -1),
        (Annotated[int, AfterValidator(lambda net: net * 2)], 0, 1),
        (Annotated[str, PlainSerializer(lambda text: text[:1])], "a", "ab"),
        (SecretStr | None, None, SecretStr("s")),
    ],
)
def test_both_paths_agree_on_what_pydantic_would_lose(kind, old, new):
    assert_paths_agree(kind, old, new)


def test_a_counter_stays_a_counter():
    model = create_model("Poll", votes=(dict[str, int], Field(default_factory=Counter)))
    with Key(votes={"a": 1}).request(model) as poll:
        assert poll.votes["b"] == 0


def test_a_nested_unknown_field_is_kept():
    key = Key(parts=[{"count": 1, "new": 2}])
    with key.request(create_model("Parts", parts=(list[Part], []))) as value:
        value.parts[0].count = 3
    assert key.stored == {"parts": [{"count": 3, "new": 2}]}


def test_an_ordinary_model_is_not_converted_in_python():
    class Entry(BaseModel):
        price: Decimal = Field(Decimal("1.50"), ge=0)
        at: datetime = NOON
        color: Color = Color.RED
        part: Part | None = Part()

    model = create_model("Listing", entries=(dict[UUID, Entry], {}))

    def calls(count):
        key = Key()
        with key.request(model) as listing:
            listing.entries = {UUID(int=number): Entry() for number in range(count)}
        with recording_calls() as files, key.request():
            synod.state(model).entries[UUID(int=count)] = Entry()
        assert len(key.stored["entries"]) == count + 1
        package = synod.__path__[0]
        return sum(package in file for file in files if file)

    assert 0 < calls(100) < calls(1) + 500
