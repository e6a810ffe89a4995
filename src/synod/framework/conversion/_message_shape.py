"""Says what the parts of a message were, which their JSON does not show. A receiver can then tell a date from its text.

A shape is JSON. It is None for a part that is plain data throughout, and otherwise an object whose member `is` has the kind:

    kind                          further members
    ----------------------------  ---------------------------------------------------------------------------------
    "model"                       `classes`: the names of its class and bases. `fields`: the shape of each field.
                                  `defaults`: the JSON of the constant defaults. `computed`: the names and aliases of
                                  its computed fields, which are not in the form
    "enum"                        `classes`. `numbers`: the integer for each name that the value may stand for
    "plain"                       the same two, if it is an enum that is also plain data, such as an `IntEnum`
    "list", "set", "deque"        `items`: the distinct shapes of the items. With several, `order` has each item's index.
                                  `names`: the fields of a named tuple
    "dict"                        `items` and `order`, and `keys`, which has the same two members for the keys
    "secret"                      `content`
    "datetime", "time"            `zone`, if it has a named zone
    "date", "UUID" and the like
    "object"                      none. Only pydantic knows its JSON
    "json"                        `content`. It is a key such as 7, whose text is JSON

The shape of a *type* fits every value that has exactly the declared types. It also names the plain types, such as "int". So if
a sender's type and a receiver's type have equal shapes, nothing can get lost between them.
"""

# ruff: noqa: ANN401 -- a value can have any type

import datetime as dt
import enum
import functools
import json
import typing
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from itertools import repeat
from types import NoneType
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from ._bytes import BYTES_TYPES
from ._dump import PLAIN, Mismatch, Place, are_plain, dump, form_text, is_lazy_text, is_model, spellings
from ._fields import alternatives, stored_fields
from ._json_schema import constant_default

type Shape = dict[str, Any] | None

PLAIN_KINDS: Final = frozenset({"plain", "str", "int", "float", "bool", "bytes", "NoneType", "list", "dict"})
"""The kinds that JSON data with bytes shows by itself. A receiver may convert them to any type that accepts them."""

_SCALARS: Final = (dt.datetime, dt.date, dt.time, dt.timedelta, UUID, Decimal)

_ONE_SHAPE: Final = PLAIN | {bytes, dt.date, UUID, Decimal}
"""The classes whose objects all have the same shape."""

_ROW_ITEMS_MAX: Final = 64
"""A longer collection is not compared with its neighbors. That would walk a large list again for each level around it."""

_KINDS: Final[tuple[tuple[Any, str], ...]] = (
    ((str, int, float, NoneType, *BYTES_TYPES), "plain"),  # with their subclasses, such as a `StrEnum`
    (enum.Enum, "enum"),
    (Mapping, "dict"),
    ((list, tuple), "list"),
    ((set, frozenset), "set"),
    (deque, "deque"),
    *((scalar, scalar.__name__) for scalar in _SCALARS),
)


class NoShape(Exception):
    """The values of a type differ in their shapes, or this module cannot tell."""


@functools.lru_cache(maxsize=1024)
def kind_of(cls: type) -> str:
    """Return the kind of a class's objects."""
    if is_model(cls):
        return "model"
    if hasattr(cls, "get_secret_value"):
        return "secret"
    return next((kind for classes, kind in _KINDS if issubclass(cls, classes)), "object")


def without_root(value: Any) -> Any:
    """Return the content of a `RootModel`, which is what travels. Other values are returned as they are."""
    while getattr(type(value), "__pydantic_root_model__", False):
        value = value.root
    return value


def shape_of(value: Any, place: Place) -> Shape:
    """Return the shape of a value that `dump` has accepted.

    Raises:
        Mismatch: the value has a time, a duration or an iterator that no receiver can rebuild.
    """
    if type(value) in PLAIN or is_lazy_text(value):
        return None
    value = without_root(value)
    cls: type = type(value)
    if isinstance(value, enum.Enum):
        return _of_enum(cls, value if isinstance(value, enum.Flag) else [value])
    match kind := kind_of(cls):
        case "plain":
            return None
        case "model":
            fields = {key: getattr(value, names[-1], None) for key, names in spellings(cls).items()}
            fields |= getattr(value, "__pydantic_extra__", None) or {}
            shapes = {key: shape for key, item in fields.items() if (shape := shape_of(item, (*place, key)))}
            return _of_class(cls) | {"fields": shapes}
        case "secret":
            return {"is": kind, "content": shape_of(value.get_secret_value(), place)}
        case "dict":
            keys = _merged(value, _of_key, place)
            items = _of_items(value.values(), place)
            return {"is": kind, "keys": keys, **items} if any(keys["items"]) or any(items["items"]) else None
        case "list" if hasattr(cls, "_fields"):
            return {"is": kind, "names": list(value._fields), **_of_items(value, place)}
        case "list" | "set" | "deque":
            items = _of_items(in_sent_order(value) if kind == "set" else value, place)
            return {"is": kind, **items} if kind != "list" or any(items["items"]) else None
        case "datetime" | "time":
            return _of_time(value, kind, place)
        case "object" if isinstance(value, Iterator):  # pydantic makes one of a field of type `Iterable`
            raise Mismatch(place, "this iterator can be read only once. Make it a list, and annotate it as one")
        case "timedelta" if value.days == dt.timedelta.max.days or dt.timedelta(seconds=value.total_seconds()) != value:
            raise Mismatch(place, "this duration is too long to keep its microseconds")
    return {"is": kind}


def in_sent_order(members: Iterable[object]) -> list[object]:
    """Return the members of a set in the order of their form."""
    return sorted(members, key=lambda member: form_text(dump(member, keeps_bytes=True)))


def _of_enum(cls: type, members: Iterable[enum.Enum]) -> dict[str, Any]:
    """A text speaks for itself, but `enum.auto` renumbers the members when one is inserted."""
    return _of_class(cls) | {"numbers": {member.name: member.value for member in members if type(member.value) is int}}


def _of_key(key: object, place: Place) -> Shape:
    if isinstance(key, BYTES_TYPES):
        return {"is": "bytes"}
    shape = shape_of(key, place)
    return {"is": "json", "content": shape} if isinstance(key, int | float | tuple | NoneType) else shape


def _of_items(items: Any, place: Place) -> dict[str, Any]:
    return {"items": [None]} if are_plain(items) else _merged(items, shape_of, place)


def _merged(items: Iterable[object], shape_of_item: Callable[[Any, Place], Shape], place: Place) -> dict[str, Any]:
    """Return the distinct shapes of some items. Of the rows that are alike, only the first is examined."""
    distinct: list[Shape] = []
    indexes: dict[str, int] = {}
    known: dict[object, int] = {}
    order = []
    for item in list(items):  # keeps them alive, so that no `id` is reused
        likeness = _likeness(item)
        if (index := known.get(likeness)) is None:
            shape = shape_of_item(item, place)
            index = known[likeness] = indexes.setdefault(repr(shape), len(distinct))
            if len(indexes) > len(distinct):
                distinct.append(shape)
        order.append(index)
    return {"items": distinct, "order": order} if len(distinct) > 1 else {"items": distinct or [None]}


def _likeness(value: Any) -> object:
    """Return a cheap key that only values of the same shape share."""
    cls: type = type(value)
    if cls in _ONE_SHAPE:
        return cls
    if isinstance(cls, enum.EnumType):
        return id(value)  # `_missing_` can give one name to several numbers
    if (cls is dict or kind_of(cls) == "list") and len(value) <= _ROW_ITEMS_MAX:
        parts = (*value, *value.values()) if cls is dict else value
        return cls, *[type(part) if type(part) in _ONE_SHAPE else _likeness(part) for part in parts]
    return object()


def item_shapes(shape: Shape) -> Iterator[Shape]:
    """Yield the shape of each item of a collection, or of each of its `keys`, and then None without end."""
    if shape is not None and "order" in shape:
        yield from (shape["items"][index] for index in shape["order"])
    elif shape is not None and "items" in shape:
        yield from repeat(shape["items"][0])
    yield from repeat(None)


def entry_shapes(form: dict[str, Any], shape: Shape) -> dict[str, Shape]:
    """Return the shapes of the entries of a model's or a dict's form. A plain entry may be missing."""
    if shape is None:
        return {}
    fields: dict[str, Shape] | None = shape.get("fields")
    return dict(zip(form, item_shapes(shape), strict=False)) if fields is None else fields


def _of_time(time: dt.datetime | dt.time, kind: str, place: Place) -> Shape:
    zone = time.tzinfo
    if isinstance(zone, ZoneInfo) and zone.key:
        return {"is": kind, "zone": zone.key}
    if zone is None and time.fold:
        raise Mismatch(place, "this time would lose its fold. Give it a zone from zoneinfo")
    if zone is not None and zone.utcoffset(None) is None:
        raise Mismatch(place, "this time would lose the rules of its zone. Use UTC, or a zone from zoneinfo")
    return {"is": kind}


@functools.lru_cache(maxsize=1024)
def _of_class(cls: Any) -> dict[str, Any]:
    bases = [
        base for base in cls.__mro__ if base is not object and not base.__module__.startswith(("pydantic.", "enum"))
    ]
    shape: dict[str, Any] = {"is": kind_of(cls), "classes": [base.__name__ for base in bases or [cls]]}
    if is_model(cls):
        defaults = [(field, constant_default(field)) for field in stored_fields(cls)]
        shape["defaults"] = {
            field.keys[0]: found["default"]
            for field, found in defaults
            if found and not _may_be_secret(field.default())
        }
        if computed := getattr(getattr(cls, "__pydantic_decorators__", None), "computed_fields", None):
            shape["computed"] = sorted({*computed, *(one.info.alias or name for name, one in computed.items())})
    return shape


def _may_be_secret(default: object) -> bool:
    """A sender that has replaced a secret default does not mean to send it."""
    try:
        return b'"is":"secret"' in shape_text(shape_of(default, ()))
    except Mismatch:
        return True


def shape_of_type(annotation: object, outer: tuple[type, ...] = ()) -> dict[str, Any]:
    """Return the shape of a type, or raise `NoShape`. None fits every shape."""
    kind = only_type(annotation)
    origin, inner = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Literal and all(type(choice) in PLAIN for choice in inner):
        return {"is": "plain"}
    if origin is list and inner:
        return {"is": "list", "items": [shape_of_type(inner[0], outer)]}
    if origin is dict and len(inner) == 2:
        key = shape_of_type(inner[0], outer)
        if key["is"] not in ("str", "int", "UUID", "date"):
            raise NoShape
        keys = {"items": [{"is": "json", "content": None} if key["is"] == "int" else key]}
        return {"is": "dict", "keys": keys, "items": [shape_of_type(inner[1], outer)]}
    if not isinstance(kind, type) or kind in outer or getattr(kind, "__pydantic_root_model__", False):
        raise NoShape
    if kind in PLAIN or kind in _SCALARS or kind is bytes:
        return {"is": kind.__name__}
    if issubclass(kind, enum.Enum):
        return _of_enum(kind, kind)
    if is_model(kind):
        model: Any = kind
        fields = {field.keys[0]: shape_of_type(field.annotation, (*outer, kind)) for field in stored_fields(kind)}
        return {**_of_class(model), "fields": fields}
    raise NoShape


def only_type(annotation: object) -> Any:
    """Return the one type that an annotation allows besides None, or raise `NoShape`."""
    options = [option for option in alternatives(annotation) if option is not NoneType]
    if len(options) != 1:
        raise NoShape
    return options[0]


def shape_text(shape: Shape) -> bytes:
    """Return a shape as one line of ASCII."""
    return json.dumps(shape, separators=(",", ":")).encode()
