"""Applies the type and the validators of one field to a value, without the rest of the model.

    a validator that                                   effect
    -------------------------------------------------  ---------------------------------------------
    converts the value                                 applies
    reads other fields, or belongs to the whole model  is skipped
    decodes bytes, as that of `Base64Bytes` does       the value stays as it is
    rejects the value                                  the value stays as it is
    changes its own result again, as a hash does       the value stays as it is
    returns None                                       the value stays as it is

The last row keeps a search for an empty token from finding every record that has no token.
"""

# ruff: noqa: ANN401 -- a value can have any type

from __future__ import annotations

import contextlib
import copy
import functools
import json
from collections.abc import Callable, Iterator
from typing import Any, Final

from ._dump import dump
from ._fields import alternatives, stored_fields
from ._load import load

_TEXT_OPTIONS: Final = ("to_lower", "to_upper", "strip_whitespace")
_NOT_SCHEMAS: Final = ("default", "metadata", "serialization", "expected", "members")


def field_value(model: type, name: str, given: object, *, is_item: bool = False) -> object:
    """Return what a field of a model would hold in place of a value, or that value itself.

    With `is_item`, the field is a list, and the value is one of its items.
    """
    if given is None or (convert := _converter(model, name)) is None:
        return given

    def converted(value: object) -> object:
        [result] = convert([value]) if is_item else [convert(value)]
        return result

    with contextlib.suppress(Exception):  # a validator may raise anything
        value = converted(copy.copy(given))
        if (form := dump(value)) not in (None, dump(given)) and dump(converted(json.loads(json.dumps(form)))) == form:
            return value
    return given


@functools.lru_cache(maxsize=4096)  # more fields than an application has
def _converter(model: type, name: str) -> Callable[[Any], Any] | None:
    """Return None for a field that converts nothing."""
    if not hasattr(model, "__pydantic_validator__"):
        kind = next(field.annotation for field in stored_fields(model) if field.name == name)
        is_plain = all(option in (str, int, type(None)) for option in alternatives(kind))
        return None if is_plain else lambda value: load(dump(value), kind)
    import pydantic
    import pydantic_core

    with contextlib.suppress(Exception):  # a class may build a schema of any shape, and its queries must still work
        field, config, definitions = _field_schema(pydantic.TypeAdapter(model).core_schema, name)
        owners = [getattr(part.get("function"), "__self__", None) for part in _parts(field)]
        if any(isinstance(owner, pydantic.EncodedBytes) for owner in owners):
            return None
        if any(config.get(f"str_{option}") for option in _TEXT_OPTIONS) or any(map(_converts, _parts(field))):
            schema = {"type": "definitions", "schema": field, "definitions": definitions}
            validator = pydantic_core.SchemaValidator(_isolated(schema, name), config)
            return functools.partial(validator.validate_python, strict=False)  # the value may be text from a URL
    return None


def _field_schema(schema: Any, name: str) -> tuple[Any, Any, list[Any]]:
    """Return pydantic's schema of a field, the configuration of its class, and the definitions that it may refer to."""
    definitions = {one["ref"]: one for one in schema.get("definitions", ())}
    config: dict[str, Any] = {}
    while "fields" not in schema or "schema" in schema:
        config = schema.get("config", config)
        schema = definitions[schema["schema_ref"]] if schema["type"] == "definition-ref" else schema["schema"]
    fields = schema["fields"]
    by_name = fields if isinstance(fields, dict) else {field["name"]: field for field in fields}
    return by_name[name]["schema"], config, list(definitions.values())


def _parts(schema: Any) -> Iterator[dict[str, Any]]:
    if type(schema) is dict:
        yield schema
        schema = [item for key, item in schema.items() if key not in _NOT_SCHEMAS]
    for item in schema if type(schema) in (list, tuple) else ():
        yield from _parts(item)


def _converts(part: dict[str, Any]) -> bool:
    return any(part.get(key) for key in ("function", "missing", "schema_ref", *_TEXT_OPTIONS))


def _isolated(schema: Any, name: str) -> Any:
    """Return a copy of a schema that needs no other field, and accepts a list of one item."""
    if type(schema) in (list, tuple):
        return type(schema)(_isolated(item, name) for item in schema)
    if type(schema) is not dict:
        return schema
    part = {key: item if key in _NOT_SCHEMAS else _isolated(item, name) for key, item in schema.items()}
    if "items_schema" in part:
        part.pop("min_length", None)
    if part.get("type") == "with-info":
        part["function"] = functools.partial(_call_alone, part["function"], name)
    return part


class _NeedsOtherFields(Exception):
    """A validator has read `info.data`."""


class _Info:
    """Stands in for pydantic's `ValidationInfo`."""

    def __init__(self, info: object, name: str) -> None:
        self._info, self.field_name = info, name

    def __getattr__(self, attribute: str) -> Any:
        if attribute == "data":
            raise _NeedsOtherFields
        return getattr(self._info, attribute)


def _call_alone(validator: Callable[..., object], name: str, value: object, *arguments: Any) -> object:
    *handlers, info = arguments  # only a wrap validator has a handler
    try:
        return validator(value, *handlers, _Info(info, name))
    except _NeedsOtherFields:
        return handlers[0](value) if handlers else value
