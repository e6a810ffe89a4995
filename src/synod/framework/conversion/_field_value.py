"""Applies the type and the validators of one field to a value, without the rest of the model.

    a validator that                                   effect
    -------------------------------------------------  ---------------------------------------------
    converts the value                                 applies
    reads other fields, or belongs to the whole model  is skipped
    decodes bytes, as that of `Base64Bytes` does       the value stays as it is
    rejects the value                                  the value stays as it is
    changes its own result again, as a hash does       the value stays as it is
    returns None, or what it returns for nonsense      the value stays as it is

The last row keeps a search for a blank token from finding every record that has no token. It also covers a fallback, such as the
role "member" for any unknown role.
"""

# ruff: noqa: ANN401 -- a value can have any type

from __future__ import annotations

import contextlib
import copy
import functools
import json
from collections.abc import Callable, Iterator
from typing import Any, Final

from ._dump import DumpedModel, dump, serialize_field
from ._fields import alternatives, stored_fields
from ._load import load
from ._round_trip import fields_with_serializers
from ._warnings import warn_once

_TEXT_OPTIONS: Final = ("to_lower", "to_upper", "strip_whitespace")
_NONSENSE: Final = ("", "\ue000")  # a character for private use, which is neither a letter nor a digit
_NOT_SCHEMAS: Final = ("default", "metadata", "serialization", "expected", "members")


def field_value(model: type, name: str, given: object, *, is_item: bool = False) -> object:
    """Return what a field of a model would hold in place of a value, or that value itself.

    With `is_item`, the field is a list, and the value is one of its items.
    """
    if given is None or (convert := _converter(model, name)) is None:
        return given
    with contextlib.suppress(Exception):  # a validator may raise anything
        form = dump(value := _converted(convert, copy.copy(given), is_item=is_item))
        is_respelled = str(form).lower() == str(given).strip().lower() != ""
        is_fallback = form in _fallbacks(model, name, is_item=is_item) and not is_respelled
        is_stable = dump(_converted(convert, json.loads(json.dumps(form)), is_item=is_item)) == form
        if form != dump(given) and is_stable and not is_fallback:
            return value
    return given


def encoded_text(model: Any, name: str, value: object) -> str | None:
    """Return the text that a field stores for a text, if its serializer encodes that and its validator decodes it again."""
    if type(value) is not str or name not in [field for _, field in fields_with_serializers(model)]:
        return None
    with contextlib.suppress(Exception):  # the same for a serializer
        record, convert = DumpedModel(model.model_construct(**{name: value})), _converter(model, name)
        serialize_field(record, "first", name)
        serialize_field(record, "second", name)
        if convert is not None and type(text := record["first"]) is str and text != value and convert(text) == value:
            if text != record["second"]:
                advice = "Store a hash of the value in a field of its own, and use that"
                warn_once(model, name, f"is encoded differently at each save, so filters and unique= miss it. {advice}")
            return text
    return None


def _converted(convert: Callable[[Any], Any], value: object, *, is_item: bool) -> object:
    [result] = convert([value]) if is_item else [convert(value)]
    return result


@functools.lru_cache(maxsize=4096)
def _fallbacks(model: type, name: str, *, is_item: bool) -> list[object]:
    """Return the JSON forms that a field gives to values which mean nothing."""
    convert, forms = _converter(model, name), list[object]([None])
    assert convert is not None
    for nonsense in _NONSENSE:
        with contextlib.suppress(Exception):
            forms.append(dump(_converted(convert, nonsense, is_item=is_item)))
    return forms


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
    if type(schema) in (list, tuple):
        for item in schema:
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
