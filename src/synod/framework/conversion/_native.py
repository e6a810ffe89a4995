"""Uses pydantic's own parser and serializer for the classes and values for which they lose nothing.

A class qualifies if its schema has only the parts that `_Planner` lists. pydantic does not check assignments, so a
value qualifies if each part has exactly its declared type. That check takes a column at a time, such as the titles of
all entries, and so makes no Python call for each entry.

This module never rejects a value. It returns None, and `checked_dump` then converts the value or names the field.
"""

# ruff: noqa: ANN401 -- a value can have any type

import datetime as dt
import enum
import functools
import math
import re
from collections.abc import Callable
from decimal import Decimal
from itertools import chain
from operator import attrgetter
from types import GenericAlias
from typing import Any, Final
from uuid import UUID

from ._details import container_factory

type _Check = Callable[[list[Any]], int]
"""Takes the values of a column. Returns how many UTC times they contain, or raises `_Unsupported`."""

_SCALARS: Final = {"str": str, "int": int, "bool": bool, "none": type(None), "uuid": UUID, "date": dt.date}

_STRUCTURE: Final = frozenset(
    {"type", "ref", "metadata", "schema", "schema_ref", "definitions", "items_schema", "keys_schema", "values_schema"}
    | {"cls", "config", "fields", "model_name", "computed_fields", "members", "sub_type", "expected", "default"}
    | {"default_factory", "microseconds_precision"}
)
"""The entries of a schema that accept every value of the right type. Any other entry may be a constraint."""

_FIELD_OPTIONS: Final = frozenset({"type", "schema", "metadata", "frozen", "validation_alias", "serialization_alias"})
_OFFSET_NAME: Final = re.compile(r"UTC|(UTC)?[+-]\d\d:\d\d")
_UTC_SUFFIX: Final = re.compile(rb'Z"(?:(?<=:\d\dZ")|(?<=\.\d{6}Z"))')


class _Unsupported(Exception):
    """pydantic's JSON may differ from that of `checked_dump`."""


class NativeCodec:
    """Converts the values of one type, with the core schema, the validator and the serializer that pydantic has for it."""

    def __init__(self, *, schema: Any, validator: Any, serializer: Any) -> None:
        planner = _Planner()
        self._validator, self._serializer = validator, serializer
        self._check = planner.plan(schema)
        self.has_constraints = planner.has_constraints

    def load(self, text: bytes) -> Any:
        """Return the object for some JSON, or None."""
        try:
            return self._validator.validate_json(text)
        except Exception:  # noqa: BLE001 -- a validator may raise anything
            return None

    def dump(self, value: object) -> bytes | None:
        """Return an object's JSON, or None."""
        try:
            utc_times = self._check([value])
            text: bytes = self._serializer.to_json(value, by_alias=True, round_trip=True)
        except _Unsupported, AttributeError, ValueError:
            return None
        if not utc_times:
            return text
        # Stored times end as `isoformat` ends them. A further match would be a string that looks like a time.
        text, matches = _UTC_SUFFIX.subn(b'+00:00"', text)
        return text if matches == utc_times else None

    def is_valid(self, text: bytes) -> bool:
        """Whether constraints and validators accept a result of `dump`, and leave it unchanged."""
        return not self.has_constraints or self.dump(self.load(text)) == text


@functools.lru_cache(maxsize=1024)
def native_codec(model: Any) -> NativeCodec | None:
    """Return the codec for a class, or None if the class does not qualify."""
    try:
        if hasattr(model, "model_rebuild"):
            model.model_rebuild(raise_errors=False)  # resolves forward references
        return NativeCodec(
            schema=model.__pydantic_core_schema__,
            validator=model.__pydantic_validator__,
            serializer=model.__pydantic_serializer__,
        )
    except _Unsupported, AttributeError, KeyError, TypeError, RuntimeError:
        return None


def native_list_codec(model: type) -> NativeCodec | None:
    """Return a codec for lists of a class's objects, or None if the class does not qualify."""
    if native_codec(model) is None:
        return None
    import pydantic

    kind: Any = GenericAlias(list, model)
    adapter = pydantic.TypeAdapter(kind)
    return NativeCodec(schema=adapter.core_schema, validator=adapter.validator, serializer=adapter.serializer)


class _Planner:
    """Turns a core schema of pydantic into the check of its values."""

    def __init__(self) -> None:
        self.has_constraints = False
        self._definitions: dict[str, Any] = {}

    def plan(self, schema: Any) -> _Check:
        _require("serialization" not in schema)
        self.has_constraints |= any(schema[name] is not False for name in schema.keys() - _STRUCTURE)
        match schema["type"]:
            case "definitions":
                self._definitions |= {part["ref"]: part for part in schema["definitions"]}
                return self.plan(schema["schema"])
            case "definition-ref":
                definition = self._definitions.pop(schema["schema_ref"])  # a recursive class fails here
                check = self.plan(definition)
                self._definitions[schema["schema_ref"]] = definition
                return check
            case "default" | "function-after" | "function-before":
                return self.plan(schema["schema"])
            case "nullable":
                inner = self.plan(schema["schema"])
                return lambda column: inner([value for value in column if value is not None])
            case "list":
                items = self.plan(schema["items_schema"])
                return lambda column: _exactly(list, column) + items([*chain.from_iterable(column)])
            case "dict":
                return self._dict(schema)
            case "model":
                return self._model(schema)
        return _scalar_check(schema)

    def _dict(self, schema: Any) -> _Check:
        _require(schema["keys_schema"]["type"] in ("str", "int", "uuid", "date", "enum"))
        self.has_constraints |= schema["keys_schema"]["type"] == "enum"  # not every enum can be read from a key
        keys, values = self.plan(schema["keys_schema"]), self.plan(schema["values_schema"])
        return lambda column: (
            _exactly(dict, column)
            + keys([*chain.from_iterable(column)])
            + values([*chain.from_iterable(map(dict.values, column))])
        )

    def _model(self, schema: Any) -> _Check:
        kind, config, inner = schema["cls"], schema.get("config", {}), schema["schema"]
        _require(inner["type"] == "model-fields" and "serialization" not in inner and "post_init" not in schema)
        _require(config.get("extra_fields_behavior") != "allow" and not hasattr(kind, "__table__"))
        _require(not any(option.startswith("ser_json") for option in config))
        self.has_constraints |= bool(config.keys() - {"title", "extra_fields_behavior"})
        fields, plain = [], {}
        for name, field in inner["fields"].items():
            _require(field.keys() <= _FIELD_OPTIONS and container_factory(kind, name) is None)
            _require(field.get("validation_alias", name) == field.get("serialization_alias", name))
            if isinstance(check := self.plan(field["schema"]), functools.partial):  # of `_exactly`
                plain[f"{name}.__class__"] = check.args[0]
            else:
                fields.append((attrgetter(name), check))
        get_classes, classes = attrgetter("__class__", *plain), {(kind, *plain.values()) if plain else kind}

        def check_model(column: list[Any]) -> int:
            if not classes.issuperset(map(get_classes, column)):
                raise _Unsupported
            return sum([check([*map(get, column)]) for get, check in fields]) if fields else 0

        return check_model


def _scalar_check(schema: Any) -> _Check:
    match schema["type"]:
        case "float":
            return lambda column: _exactly(float, column) + _require(all(map(math.isfinite, column)))
        case "decimal":
            return lambda column: _exactly(Decimal, column) + _require(all(map(Decimal.is_finite, column)))
        case "datetime":
            return _check_times
        case "enum":
            _require(not issubclass(schema["cls"], enum.Flag))
            _require({type(member.value) for member in schema["members"]} in ({str}, {int}))
            return functools.partial(_exactly, schema["cls"])
        case "literal":
            choices = set(schema["expected"])
            kind = type(schema["expected"][0])
            _require(kind in (str, int))
            return lambda column: _exactly(kind, column) + _require(choices.issuperset(column))
    return functools.partial(_exactly, _SCALARS[schema["type"]])


def _check_times(column: list[Any]) -> int:
    """Accept naive times, and offsets of whole minutes without a name."""
    _exactly(dt.datetime, column)
    for zone in set(map(type, map(attrgetter("tzinfo"), column))):
        _require(zone in (type(None), dt.timezone) or zone.__module__.startswith("pydantic_core"))
    names = [*map(dt.datetime.tzname, column)]
    _require(all(name is None or _OFFSET_NAME.fullmatch(name) for name in set(names)))
    _require(not any(map(attrgetter("fold"), column)))
    return names.count("UTC")


def _exactly(kind: type, column: list[Any]) -> int:
    if not {kind}.issuperset(map(type, column)):
        raise _Unsupported
    return 0


def _require(condition: object) -> int:
    if not condition:
        raise _Unsupported
    return 0
