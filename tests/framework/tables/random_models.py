"""Generates models from the field types and options that people use, with values for them."""

import dataclasses
import enum
import ipaddress
from collections import deque
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, StringConstraints, WithJsonSchema
from pydantic.alias_generators import to_camel
from pydantic.json_schema import SkipJsonSchema
from typing_extensions import TypedDict


class Color(enum.Enum):
    RED, GREEN = "red", "green"


class Level(enum.IntEnum):
    LOW, HIGH = 1, 10


class Rights(enum.Flag):
    READ, WRITE, SHARE = 1, 2, 4


class Rate(enum.Enum):
    STANDARD, REDUCED = Decimal("0.19"), Decimal("0.07")


class Cat(BaseModel):
    kind: Literal[Color.RED] = Color.RED
    lives: int


class Dog(BaseModel):
    kind: Literal[Color.GREEN] = Color.GREEN
    born: date


class Address(TypedDict):
    city: str
    since: date


class Kind(NamedTuple):
    """A field's type.

    Attributes:
        draw: takes a `Random`, and returns a value.
        filter: the suffix that finds a record by this field, if there is one.
        may_be_refused: whether some values cannot be stored.
    """

    annotation: Any
    draw: Callable
    filter: str | None = "eq"
    may_be_refused: bool = False


def one_of(*values):
    return lambda rng: rng.choice(values)


def text(rng):
    special = ["", "null", "1", " Ann ", "%2F", "12:00:00Z", "x" * 150 + "a", "x" * 150 + "b"]
    return rng.choice([*special, *("".join(rng.choices("aAß İ%_*\\'\"/😀\n\0", k=4)) for _ in special)])


def binary(rng):
    return rng.choice([b"", b"text", b"dGV4dA==", "ä".encode(), b"\x89PNG\xff\x00", rng.randbytes(9)])


def moment(rng):
    zone = rng.choice([None, UTC, timezone(timedelta(hours=5, minutes=30)), ZoneInfo("Europe/Berlin")])
    return datetime(rng.randint(1970, 2100), 3, rng.randint(1, 28), 12, 0, 5, rng.choice([0, 123456]), tzinfo=zone)


def day(rng):
    return date(rng.choice([1, 1969, 2030, 9999]), 2, rng.randint(1, 28))


def money(rng):
    return Decimal(rng.choice(["0", "-1.50", "1E+3", "0.1", "12345678901234567.89", "12345678901234567.88"]))


STANDARD = {
    "str": Kind(str, text),
    "int": Kind(int, one_of(0, -1, 7, 2**53 + 1, 2**63 - 1)),
    "float": Kind(float, one_of(0.0, -0.5, 0.1, 1e300, 5e-324, 3.0)),
    "bool": Kind(bool, one_of(True, False)),
    "decimal": Kind(Decimal, money),
    "uuid": Kind(UUID, lambda rng: UUID(int=rng.getrandbits(128))),
    "date": Kind(date, day),
    "datetime": Kind(datetime, moment),
    "time": Kind(time, one_of(time(0), time(9, 30), time(23, 59, 59, 500))),
    "duration": Kind(timedelta, one_of(timedelta(0), timedelta(days=-1), timedelta(days=400, microseconds=1))),
    "bytes": Kind(bytes, binary),
    "enum": Kind(Color, one_of(*Color)),
    "int_enum": Kind(Level, one_of(*Level)),
    "flags": Kind(Rights, one_of(Rights(0), Rights.READ, Rights.READ | Rights.SHARE)),
    "decimal_enum": Kind(Rate, one_of(*Rate)),
    "literal": Kind(Literal["draft", "sent"], one_of("draft", "sent")),
    "union": Kind(int | str, one_of(1, "1", "one")),
    "path": Kind(Path, one_of(Path("/a/b"), Path("c.txt"))),
    "address": Kind(ipaddress.IPv6Address, one_of(ipaddress.IPv6Address("::1"), ipaddress.IPv6Address("fe80::a"))),
    "typed_dict": Kind(Address, lambda rng: {"city": text(rng), "since": day(rng)}, None),
    "json": Kind(dict[str, Any], one_of({}, {"a": [1, None, {"b": 0.5}]}, {"": True}), None),
    "free_form": Kind(dict, one_of({"price": Decimal(1)}, {"due": date(2030, 1, 1)}, {"a": 1}), None, True),
    "not_finite": Kind(float, one_of(1.0, float("inf")), "eq", True),
}
OF_PYDANTIC = {
    "lowercase": Kind(Annotated[str, AfterValidator(str.lower)], one_of("Ann@Example.com", "bob")),
    "constrained": Kind(Annotated[str, StringConstraints(to_upper=True, max_length=5)], one_of("de", "FR")),
    "cents": Kind(Annotated[Decimal, Field(ge=0, decimal_places=2)], one_of(Decimal("1.50"), Decimal(3))),
    "secret": Kind(pydantic.SecretStr, text),
    "url": Kind(pydantic.HttpUrl, one_of("http://EXAMPLE.org", "https://example.org/a?b=ä")),
    "undocumented": Kind(SkipJsonSchema[int] | str, one_of(1, "one")),
    "documented": Kind(Annotated[int, WithJsonSchema({"type": "string"})], one_of(1, 2)),
    "tagged": Kind(
        Annotated[Cat | Dog, Field(discriminator="kind")],
        lambda rng: rng.choice([Cat(lives=9), Dog(born=day(rng))]),
        None,
    ),
}
_KEYS = ["str", "int", "uuid", "date", "enum"]
_CONFIGS = [
    {},
    {},
    {"extra": "forbid"},
    {"extra": "allow"},
    {"frozen": True},
    {"validate_assignment": True},
    {"str_strip_whitespace": True},
    {"use_enum_values": True},
    {"ser_json_bytes": "base64"},
    {"ser_json_bytes": "hex", "val_json_bytes": "hex"},
    {"ser_json_timedelta": "float"},
    {"alias_generator": to_camel, "populate_by_name": True},
]


def _wrapped(rng, name, kind, style):
    """Return a type, or a collection or a model of it."""
    inner, draw = kind.annotation, kind.draw

    def some(rng):
        return [draw(rng) for _ in range(rng.randint(0, 2))]

    match rng.choice(["plain"] * 5 + ["optional", "list", "dict", "tuple", "deque", "keys", "set", "model"]):
        case "optional":
            return kind._replace(annotation=inner | None, draw=lambda rng: rng.choice([None, draw(rng)]))
        case "list":
            has_items = name in ("str", "int", "uuid", "enum", "lowercase")
            return kind._replace(annotation=list[inner], draw=some, filter="contains" if has_items else None)
        case "dict":
            return kind._replace(annotation=dict[str, inner], draw=lambda rng: {"a": draw(rng)}, filter=None)
        case "tuple":
            return kind._replace(annotation=tuple[inner, int], draw=lambda rng: (draw(rng), 1), filter=None)
        case "deque":
            return kind._replace(annotation=deque[inner], draw=lambda rng: deque(some(rng)), filter=None)
        case "keys" if name in _KEYS:
            return kind._replace(annotation=dict[inner, int], draw=lambda rng: dict.fromkeys(some(rng), 1), filter=None)
        case "set" if name in _KEYS:
            return kind._replace(annotation=set[inner], draw=lambda rng: set(some(rng)), filter=None)
        case "model":
            part = _class("Part", {"value": inner}, style, {}, {})
            return kind._replace(annotation=part, draw=lambda rng: part(value=draw(rng)), filter=None)
    return kind


def _class(name, annotations, style, config, options):
    if style == "dataclass":
        return dataclasses.make_dataclass(name, list(annotations.items()))
    fields = {field: (annotation, Field(**options.get(field, {}))) for field, annotation in annotations.items()}
    return pydantic.create_model(name, __config__=ConfigDict(**config), **fields)


class RandomModel:
    """A model with an ID and a few other fields.

    Attributes:
        kinds: of the other fields.
        index: those that have one.
    """

    def __init__(self, rng, first):
        """`first` makes sure that each type comes up: it is the position of the first field's type."""
        known = STANDARD | OF_PYDANTIC
        names = [[*known][first % len(known)]]
        style = "pydantic" if names[0] in OF_PYDANTIC or rng.random() < 0.7 else "dataclass"
        usable = [name for name in (STANDARD if style == "dataclass" else known) if not known[name].may_be_refused]
        names = dict.fromkeys(names + rng.sample(usable, 3))
        self.kinds = {f"{name}_field": _wrapped(rng, name, known[name], style) for name in names}
        self.index = [name for name, kind in self.kinds.items() if kind.filter and rng.random() < 0.3]
        config, options = rng.choice(_CONFIGS), {}
        for name in self.kinds:
            aliases = pydantic.AliasChoices(f"old_{name}", name)
            options[name] = rng.choice(
                [{}, {}, {"exclude": True}, {"validation_alias": aliases}, {"serialization_alias": name.upper()}]
            )
        annotations = {"id": int} | {name: kind.annotation for name, kind in self.kinds.items()}
        self.cls = _class("Generated", annotations, style, config, options)
        self._text = f"{style} {config} {annotations} {options} index={self.index}"

    def __str__(self):
        return self._text

    def draw(self, rng):
        """Return the arguments for a record, without its ID."""
        return {name: kind.draw(rng) for name, kind in self.kinds.items()}
