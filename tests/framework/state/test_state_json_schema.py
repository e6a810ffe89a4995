"""The published schema describes the stored form of a model, and its validator agrees with the model."""

import dataclasses
import datetime as dt
import enum
import itertools
import json
import re
import sys
from decimal import Decimal
from typing import Annotated, Literal, TypedDict
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AliasChoices,
    Base64Bytes,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    HttpUrl,
    Json,
    PlainSerializer,
    RootModel,
    SecretStr,
    SkipValidation,
    StrictInt,
    WithJsonSchema,
    create_model,
    model_validator,
)
from pydantic.json_schema import SkipJsonSchema

from synod import UserError
from synod.formats.state import ModelSchema, RecordMisfit, Schemas
from synod.framework.conversion import Mismatch, checked_dump, dump, json_schema, load, schema_validator

ABSENT = object()


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


class Line(BaseModel):
    sku: str = Field(pattern="^[a-z]+$")
    count: int = Field(1, ge=1)


class Order(BaseModel):
    model_config = ConfigDict(extra="forbid")
    id: UUID = Field(default_factory=uuid4)
    cents: int = Field(validation_alias=AliasChoices("amount", "total"))
    price: Decimal = Field(Decimal("1.50"), gt=0, decimal_places=2)
    status: Status = Status.OPEN
    kind: Literal["a", "b"] = "a"
    placed: dt.datetime | None = None
    day: dt.date = Field(default_factory=dt.date.today)
    wait: dt.timedelta = dt.timedelta(minutes=1)
    lines: list[Line] = Field(default_factory=list, max_length=2)
    first: Line = Field(default_factory=lambda: Line(sku="x"))
    days: list[dt.date] = Field(default_factory=lambda: [dt.datetime.now(dt.UTC).date()])
    tags: set[str] = set()
    pair: tuple[int, str] = (1, "a")
    stock: dict[int, float] = {}
    exact: StrictInt = 0
    either: int | Line = 0
    token: SecretStr = SecretStr("t")
    parent: Order | None = None


@dataclasses.dataclass
class Plain:
    cents: int
    small: Annotated[int, Field(le=1)] = 0
    due: dt.date = None
    line: Line | None = None
    notes: list[str] = dataclasses.field(default_factory=list)


VALUES = [
    *(
        ABSENT,
        None,
        True,
        0,
        5,
        1.5,
        1.255,
        "5",
        "a",
        "paid",
        "lost",
        "2020-01-02",
        "2020-01-02T03:04:05",
        str(uuid4()),
    ),
    *([], ["a", "a"], [1, "a"], [{"sku": "a"}] * 3, [{"sku": "A"}], [{"sku": "a", "count": "2"}]),
    *({}, {"1": 2}, {"1": "x"}, {"sku": "a"}, {"sku": "a", "count": "2"}, {"sku": "a", "count": 0}, {"total": 1}),
]


@pytest.mark.parametrize("model", [Order, Plain])
def test_the_validator_never_rejects_what_the_model_loads_and_misses_only_what_it_cannot_know(model):
    schema = json_schema(model)
    reason_of, missed = schema_validator(schema, trusts_code=False), set()
    for name, value in itertools.product([*schema["properties"], "cents", "unknown"], VALUES):
        state = {name: item for name, item in {"cents": 1, name: value}.items() if item is not ABSENT}
        try:
            load(state, model)
        except Mismatch:
            missed |= set() if reason_of(json.dumps(state).encode()) else {name}
        else:
            assert reason_of(json.dumps(state).encode()) is None, state
    assert missed <= {"stock", "due"}  # the type of a dict's keys, and a dataclass's stricter dates


def test_defaults_have_their_stored_form_unless_they_are_generated():
    published = ModelSchema("/orders/{id}", "/orders/{}", True, "Order", json_schema(Order))
    stored = dump(Order(amount=3))
    assert published.with_defaults({"total": 3}) == {"total": 3} | {
        name: value for name, value in stored.items() if name not in ("id", "day", "days")
    }
    assert published.fields()["status"]["enum"] == ["open", "paid"]
    assert [published.fields()[name]["format"] for name in ("price", "wait")] == ["decimal", "duration"]


def test_a_record_that_a_validator_converts_is_no_false_alarm():
    class Renamed(BaseModel):
        cents: int

        @model_validator(mode="before")
        @classmethod
        def convert(cls, data):
            return {"cents": data.get("cents") or data["euros"] * 100}

    assert schema_validator(json_schema(Renamed), trusts_code=True)(b'{"euros":1}') is None
    assert schema_validator(json_schema(Renamed), trusts_code=False)(b'{"euros":1}') == "cents: Field required"


def test_a_model_that_pydantic_cannot_describe_still_has_a_schema(monkeypatch):
    class Point(TypedDict):
        x: int

    class Opaque:
        pass

    @dataclasses.dataclass
    class Shape:
        corner: Point
        odd: Opaque
        sides: int | None = 3

    class Holder(BaseModel, arbitrary_types_allowed=True):
        thing: Opaque = Opaque()
        code: str = Field("ab", pattern=re.compile("(?=a)ab"))

    assert schema_validator(json_schema(Holder), trusts_code=False)(b'{"code":"b"}').startswith("code: ")
    assert schema_validator(json_schema(RootModel[dict[str, int]]), trusts_code=False)(b'{"a":"b"}').startswith("a: ")
    assert json_schema(Shape)["required"] == ["corner", "odd"]
    monkeypatch.setitem(sys.modules, "pydantic", None)
    monkeypatch.setitem(sys.modules, "pydantic_core", None)
    fields = json_schema(Plain)["properties"]
    assert (fields["notes"], fields["due"]["format"]) == ({"type": "array", "default": []}, "date")
    with pytest.raises(UserError, match="pip install pydantic"):
        schema_validator(json_schema(Plain), trusts_code=False)


def test_the_znode_is_read_back_and_damage_is_tolerated():
    misfit = RecordMisfit("/f/1/a", "x: Field required", 7)
    table = ModelSchema("/f/{o}/{p:path}", "/f/{}/{path}", True, "F", {}, ("o", "p"), (("a", "b"),), 5.0, "d", misfit)
    schemas = Schemas((table,), ("d",), (table,), 1)
    assert Schemas.decode(schemas.encode()) == schemas
    assert table.id_texts("/f/a%2Fb/c/d") == {"o": "a/b", "p": "c/d"}
    assert (schemas.of_key("/f/1/a/b"), schemas.of_key("/g/1")) == ([table], [])
    [damaged] = Schemas.decode(b'{"models":[1,{"schema":{"properties":{"a":1},"$defs":2},"unique":[3]}]}').models
    assert damaged.with_defaults({}) == {}
    for schema in ({"$ref": "#/$defs/gone"}, {"properties": 3}, {"type": "string", "pattern": "("}):
        with pytest.raises(UserError, match="cannot be used"):
            schema_validator(schema, trusts_code=False)


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


class Delay(enum.Enum):
    SHORT = dt.timedelta(seconds=1)
    PAIR = (1, 2)


class Documented(BaseModel, json_schema_extra={"required": ["absent"]}):
    size: int = 1


class Hooked(BaseModel):
    size: int = 1

    @classmethod
    def __get_pydantic_json_schema__(cls, schema, handler):
        return {"type": "string"}


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Rights, Rights.READ | Rights.WRITE),
        (list[Rights], [Rights(0)]),
        (Delay, Delay.SHORT),
        (Delay, Delay.PAIR),
        (int | SkipJsonSchema[None], None),
        (Annotated[int, WithJsonSchema({"type": "string"})], 5),
        (Annotated[int, Field(json_schema_extra={"maximum": 1})], 5),
        (Annotated[int, SkipValidation], "many"),
        (Documented, Documented()),
        (Hooked, Hooked()),
        (Annotated[str, Field(pattern=re.compile("^a$", re.IGNORECASE))], "A"),
        (Annotated[Decimal, Field(allow_inf_nan=True)], Decimal("Infinity")),
        (Annotated[Decimal, Field(lt=Decimal("1.00000000000000000002"))], Decimal("1.00000000000000000001")),
        (Annotated[Base64Bytes, Field(max_length=4)], b"/w=="),
        (Annotated[list[str], BeforeValidator(lambda text: text.split(",")), PlainSerializer(",".join)], "a,b"),
        (Json[list[int]], "[1]"),
        (HttpUrl, "https://example.com"),
    ],
)
def test_the_schema_accepts_what_can_be_saved_whatever_the_model_documents(kind, value):
    model = create_model("Holder", item=(kind, ...), count=(int, ...))
    schema, state = json_schema(model), checked_dump(model(item=value, count=1), model)
    reason_of = schema_validator(schema, trusts_code=False)
    assert reason_of(json.dumps(state).encode()) is None
    assert reason_of(json.dumps(state | {"count": "many"}).encode()).startswith("count: ")


def test_the_flags_of_a_schema_from_0_6_0_can_be_combined():
    schema = {"properties": {"rights": {"title": "Rights", "enum": [1, 2], "type": "integer"}}}
    reason_of = schema_validator(schema, trusts_code=False)
    assert (reason_of(b'{"rights":3}'), bool(reason_of(b'{"rights":4}'))) == (None, True)
