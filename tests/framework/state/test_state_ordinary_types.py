"""Bytes and enums of any value are stored, and the error for a value that is not names a remedy that works."""

import base64
import collections
import dataclasses
import datetime as dt
import enum
import json
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretBytes

import synod
from framework.state.value_round_trips import as_dataclass, as_model, holding, through_argument, through_state
from synod.framework.conversion import Mismatch, checked_dump, json_schema, load, schema_validator

PNG = b"\x89PNG\xff"
DAY = dt.date(2027, 1, 2)


class Rate(enum.Enum):
    STANDARD = Decimal("0.19")


class Mixed(enum.Enum):
    DATE = DAY
    ID = UUID(int=1)
    SIZE = (210, 297)
    MAGIC = PNG
    HOUR = dt.timedelta(hours=1)
    NOON = dt.datetime(2027, 1, 2, 12, tzinfo=dt.UTC)


Kind = enum.Enum("Kind", "CAT DOG")


class Cat(BaseModel):
    kind: Literal[Kind.CAT] = Kind.CAT


class Dog(BaseModel):
    model_config = ConfigDict(strict=True)
    kind: Literal[Kind.DOG] = Kind.DOG
    born: dt.date = DAY
    photo: bytes = Field(PNG, max_length=5, alias="image")


class Part(NamedTuple):
    name: str
    data: bytes


@dataclasses.dataclass
class File:
    data: bytes
    rate: Rate = Rate.STANDARD


class OwnInit(BaseModel):
    data: bytes

    def __init__(self, **fields):
        super().__init__(**fields)


VALUES = [
    (bytes, PNG),
    (bytes, b"text"),
    (bytes | None, PNG),
    (str | bytes, PNG),
    (str | bytes, b"text"),
    (list[bytes], [PNG, b"", b"text"]),
    (set[bytes], {PNG, b"text"}),
    (dict[str, tuple[int, bytes]], {"a": (1, PNG)}),
    (collections.OrderedDict[str, bytes], collections.OrderedDict(a=PNG)),
    (SecretBytes, SecretBytes(PNG)),
    (pydantic.RootModel[list[bytes]], pydantic.RootModel[list[bytes]]([PNG])),
    (Part, Part("a", PNG)),
    (list[File], [File(PNG)]),
    (OwnInit, OwnInit(data=PNG)),
    (dict[str, Any], {"$base64": "/w=="}),
    (Rate, Rate.STANDARD),
    (list[Mixed], list(Mixed)),
    (dict[Mixed, Rate], dict.fromkeys(Mixed, Rate.STANDARD)),
    (dict[Kind, int], {Kind.DOG: 1}),
    (dict[tuple[int, int], int], {(1, 2): 1}),
    (Literal[Rate.STANDARD], Rate.STANDARD),
    (list[Annotated[Cat | Dog, Field(discriminator="kind")]], [Dog(), Cat()]),
]


def stored(value):
    return json.loads(json.dumps(checked_dump(value, type(value))))


@pytest.mark.parametrize("make", [as_dataclass, as_model])
@pytest.mark.parametrize(("kind", "item"), VALUES)
def test_a_value_comes_back_and_fits_the_schema(make, kind, item, caplog):
    value = holding(make(kind), item)
    for loaded in through_state(value), through_argument(value):
        assert (loaded.item, type(loaded.item)) == (item, type(item))
    assert schema_validator(json_schema(type(value)), trusts_code=False)(json.dumps(stored(value)).encode()) is None
    assert caplog.text == ""


def test_bytes_are_arguments_and_a_bytearray_keeps_its_type():
    assert through_argument(PNG) == PNG
    assert through_argument(memoryview(PNG), bytes) == PNG
    loaded = through_state(holding(as_dataclass(bytearray), bytearray(PNG))).item
    assert (loaded, type(loaded)) == (PNG, bytearray)


@pytest.mark.parametrize("written", ["utf8", "base64", "hex"])
@pytest.mark.parametrize("read", ["utf8", "base64", "hex"])
@pytest.mark.parametrize("data", [PNG, b"abcd", b"a", b""])
def test_bytes_come_back_however_a_model_encodes_them(written, read, data, caplog):
    class Upload(BaseModel):
        model_config = ConfigDict(ser_json_bytes=written, val_json_bytes=read)
        plain: bytes
        parts: list[bytes]
        secret: SecretBytes
        encoded: pydantic.Base64Bytes
        shown: Annotated[bytes, pydantic.PlainSerializer(bytes.hex, when_used="json")]

    value = Upload(plain=data, parts=[data, b"1234"], secret=data, encoded=base64.b64encode(data), shown=data)
    assert (through_state(value), caplog.text) == (value, "")


def test_bytes_come_back_beside_a_field_that_needs_its_serializer(caplog):
    class Upload(BaseModel):
        model_config = ConfigDict(ser_json_bytes="base64")
        parts: list[bytes]
        sizes: pydantic.Json[list[int]]

    value = Upload(parts=[PNG], sizes="[1]")
    assert (through_state(value), caplog.text) == (value, "")


def test_the_stored_form_is_text_wherever_an_older_release_reads_text():
    class Encoded(BaseModel):
        model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
        item: bytes

    assert stored(Encoded(item=PNG)) == {"item": "iVBOR_8="}
    assert stored(holding(as_model(pydantic.Base64Bytes), PNG))["item"] == "iVBOR/8="
    assert stored(File(b"abcd"))["data"] == "abcd"
    assert stored(File(PNG))["data"] == {"$base64": "iVBOR/8="}
    assert load({"item": "abcd"}, as_model(bytes)).item == b"abcd"


def test_converted_fields_are_still_validated():
    with pytest.raises(synod.UserError, match=r"item\.image: .*at most 5 bytes"):
        through_state(holding(as_model(Dog), Dog().model_copy(update={"photo": PNG * 2})))
    for kind, form in (Rate, "0.2"), (bytes, {"$base64": "!"}), (str, {"$base64": "/w=="}):
        with pytest.raises(Mismatch, match="item"):
            load({"item": form}, as_model(kind))


@pytest.mark.parametrize("make", [as_dataclass, as_model])
@pytest.mark.parametrize(
    ("item", "advice", "kind", "convert"),
    [
        (Decimal("1.5"), r"dict\[str, Decimal\].*str\(value\)", Decimal, str),
        (DAY, r"Annotate it.*str\(value\)", dt.date, str),
        (UUID(int=1), r"Annotate it.*str\(value\)", UUID, str),
        (PNG, r"dict\[str, bytes\].*hex\(\)", bytes, bytes.hex),
        (b"text", r"dict\[str, bytes\].*hex\(\)", bytes, bytes.hex),
        ({1}, r"set\[int\].*list\(value\)", set[int], list),
        (Cat(), "its own class", Cat, lambda _: None),
    ],
)
def test_a_free_form_dict_refuses_a_typed_value_with_remedies_that_work(make, item, advice, kind, convert):
    with pytest.raises(synod.UserError, match=rf"item\.price: .*{advice}"):
        through_state(holding(make(dict), {"price": item}))
    assert through_state(holding(make(dict[str, kind]), {"price": item})).item == {"price": item}
    assert through_state(holding(make(dict), {"price": convert(item)})).item == {"price": convert(item)}


def test_a_binary_key_and_a_foreign_class_are_refused_with_remedies_that_work():
    class Point:
        def __init__(self, x):
            self.x = x

    with pytest.raises(synod.UserError, match=r"item: .*key\.hex\(\)"):
        through_state(holding(as_model(dict[bytes, int]), {PNG: 1}))
    with pytest.raises(synod.UserError, match=r"item\.0: .*Point.*PlainSerializer and a PlainValidator"):
        through_state(holding(as_model(list), [Point(1)]))
    parse = pydantic.PlainValidator(lambda given: given if isinstance(given, Point) else Point(given))
    kind = Annotated[Point, parse, pydantic.PlainSerializer(lambda point: point.x)]
    assert through_state(holding(as_model(kind), Point(1))).item.x == 1
