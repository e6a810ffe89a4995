"""What a model declares for one field: its annotation, its choices, and pydantic's schema of it."""

# ruff: noqa: ANN401 -- a schema can have any shape

import contextlib
import datetime as dt
import enum
import functools
import typing
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Final, NamedTuple
from uuid import UUID

from ._dump import dump
from ._fields import alternatives, stored_fields

_SCALARS: Final = (str, int, float, bool, type(None), Decimal, UUID, dt.date, dt.datetime)
TEXT_OPTIONS: Final = ("to_lower", "to_upper", "strip_whitespace")
_HOOKS: Final = ("function", "post_init", "custom_init", "serialization", "missing", "on_error", *TEXT_OPTIONS)
NOT_SCHEMAS: Final = ("default", "metadata", "serialization", "expected", "members")


class FieldSchema(NamedTuple):
    """pydantic's schema of a field.

    Attributes:
        config: of its class.
        definitions: those that it may refer to.
        wrappers: the schemas of its class and of the validators of the whole class.
    """

    schema: Any
    config: Any
    definitions: list[Any]
    wrappers: list[Any]


def field_schema(model: type, name: str) -> FieldSchema:
    """Return the schema of a field of a pydantic class. A class that builds its own schema may cause any error."""
    import pydantic

    schema: Any = pydantic.TypeAdapter(model).core_schema
    definitions = {one["ref"]: one for one in schema.get("definitions", ())}
    config: dict[str, Any] = {}
    wrappers = []
    while "fields" not in schema or "schema" in schema:
        wrappers.append(schema)
        config = schema.get("config", config)
        schema = definitions[schema["schema_ref"]] if schema["type"] == "definition-ref" else schema["schema"]
    fields = schema["fields"]
    by_name = fields if isinstance(fields, dict) else {field["name"]: field for field in fields}
    return FieldSchema(by_name[name]["schema"], config, list(definitions.values()), wrappers)


def schema_parts(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield a schema, and all schemas inside it."""
    if type(schema) is dict:
        yield schema
        schema = [item for key, item in schema.items() if key not in NOT_SCHEMAS]
    if type(schema) in (list, tuple):
        for item in schema:
            yield from schema_parts(item)


def annotation_of(model: type, name: str) -> Any:
    """Return the type of a field."""
    return next(field.annotation for field in stored_fields(model) if field.name == name)


@functools.lru_cache(maxsize=4096)
def choices_of(model: type, name: str) -> list[object]:
    """Return the JSON forms of the members of a field's enum or `Literal`, or of those of its items."""
    options = [*alternatives(annotation_of(model, name))]
    options += [inner for option in options for item in typing.get_args(option) for inner in alternatives(item)]
    closed = [one for one in options if typing.get_origin(one) is typing.Literal or isinstance(one, enum.EnumType)]
    return [dump(choice) for option in closed for choice in typing.get_args(option) or option]


def verbatim_types(model: Any, name: str) -> frozenset[type]:
    """Return the types whose values a field loads and stores as they are, whatever the other fields hold."""
    if hasattr(model, "__post_init__") or (hasattr(model, "__pydantic_validator__") and _runs_code(model, name)):
        return frozenset()
    kinds: set[type] = set()
    for option in alternatives(annotation_of(model, name)):
        if typing.get_origin(option) is typing.Literal:
            kinds.update(map(type, typing.get_args(option)))
        elif option in _SCALARS or is_closed_enum(option):
            kinds.add(option)
        else:
            return frozenset()
    return frozenset(kinds)


def is_independent(model: type, name: str) -> bool:
    """Return whether what a field stores depends on no other field."""
    if hasattr(model, "__post_init__") or not hasattr(model, "__pydantic_validator__"):
        return not hasattr(model, "__post_init__")
    with contextlib.suppress(Exception):
        field = field_schema(model, name)
        reads_others = (
            part.get("type") == "with-info" or part.get("is_field_serializer") for part in _own_parts(field)
        )
        return not any(reads_others) and not any(part.get(hook) for part in field.wrappers for hook in _HOOKS)
    return False


def _own_parts(field: FieldSchema) -> list[dict[str, Any]]:
    parts = [*schema_parts(field.schema)]
    used = {part.get("schema_ref") for part in parts}
    parts += schema_parts([one for one in field.definitions if one["ref"] in used])
    return parts + [part["serialization"] for part in parts if "serialization" in part]


def is_closed_enum(kind: object) -> bool:
    """Whether a type is an enum that accepts no other values than those of its members."""
    if not isinstance(kind, enum.EnumType):
        return False
    return all(base is enum.Enum or "_missing_" not in vars(base) for base in kind.__mro__)


def _runs_code(model: Any, name: str) -> bool:
    """Return whether a pydantic class may run a validator or a serializer that can change a field."""
    with contextlib.suppress(Exception):
        field = field_schema(model, name)
        if not any(field.config.get(f"str_{option}") for option in TEXT_OPTIONS):
            return any(part.get(hook) for part in (*field.wrappers, *_own_parts(field)) for hook in _HOOKS)
    return True
