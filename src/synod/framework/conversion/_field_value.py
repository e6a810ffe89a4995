"""Applies the type and the validators of one field to a value, without the rest of the model.

    a validator that                                   effect
    -------------------------------------------------  ---------------------------------------------
    converts the value                                 applies
    reads other fields, or belongs to the whole model  is skipped
    decodes bytes, as that of `Base64Bytes` does       the value stays as it is
    rejects the value                                  the value stays as it is
    changes its own result again, as a hash does       the value stays as it is
    returns None, or another fallback                  the value stays as it is

The last row keeps a search for a blank token from finding every record that has no token. See `_fallbacks`.
A field that declares its `Lookup` needs neither of the last two rows. It must do so if `_fallbacks` cannot decide.
"""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
import copy
import functools
import json
from collections.abc import Callable
from typing import Any

from synod.base import UserError

from ._dump import DumpedModel, dump, serialize_field
from ._fallbacks import Verdict, is_respelled, judge
from ._field_schema import (
    NOT_SCHEMAS,
    TEXT_OPTIONS,
    annotation_of,
    choices_of,
    field_schema,
    is_closed_enum,
    schema_parts,
)
from ._fields import alternatives
from ._load import load
from ._lookup import Lookup, declared_lookup
from ._round_trip import fields_with_serializers
from ._warnings import warn_once


def field_value(model: type, name: str, given: object, *, is_item: bool = False) -> object:
    """Return what a field of a model would hold in place of a value, or that value itself.

    With `is_item`, the field is a list, and the value is one of its items.

    Raises:
        UserError: the field replaces the value, and only a declaration can tell whether the lookup should follow.
    """
    if given is None:
        return given
    lookup = declared_lookup(model, name)
    if (converter := _converter(model, name)) is None:
        if lookup is Lookup.VALIDATED:
            _warn_of_skipped_validator(model, name)
        return given
    convert = functools.partial(_converted, converter, is_item=is_item)
    verdict = Verdict.FALLBACK
    with contextlib.suppress(Exception):  # a validator may raise anything
        form = dump(value := convert(copy.copy(given)))
        if form == dump(given):
            return given
        if lookup is Lookup.VALIDATED:
            return given if form in (None, "") else value
        if lookup is Lookup.AS_GIVEN:
            return value if is_respelled(given, value) else given
        if dump(convert(json.loads(json.dumps(form)))) == form:
            verdict = judge(convert, given, value, choices=choices_of(model, name))
    if verdict is Verdict.UNDECIDED:
        raise UserError(
            f"{model.__name__}.{name} turns the value that you look for into another, which may be a spelling of it or "
            "a fallback. Nothing was looked up. For a spelling, write "
            f"`{name}: Annotated[..., synod.Lookup.VALIDATED]`. For a fallback, write synod.Lookup.AS_GIVEN there."
        )
    return value if verdict is Verdict.CONVERSION else given


def _warn_of_skipped_validator(model: type, name: str) -> None:
    warn_once(
        model,
        name,
        "declares Lookup.VALIDATED, but a lookup can only run a pydantic validator of the field that reads no other field. "
        "Convert the value in such a validator, or before the lookup",
    )


def encoded_text(model: Any, name: str, value: object, *, must_match: bool = False) -> str | None:
    """Return the text that a field stores for a text, if its serializer encodes that and its validator decodes it again.

    Raises:
        UserError: the text must match a stored one, but differs at each save, as with a salt.
    """
    if type(value) is not str or name not in [field for _, field in fields_with_serializers(model)]:
        return None
    try:
        record, convert = DumpedModel(model.model_construct(**{name: value})), _converter(model, name)
        serialize_field(record, "first", name)
        serialize_field(record, "second", name)
        if convert is None or type(text := record["first"]) is not str or text == value or convert(text) != value:
            return None
    except Exception:  # noqa: BLE001 -- a serializer or a validator may raise anything
        return None
    if text != record.get("second"):
        advice = "Store a hash of the value in a field of its own, and use that"
        if must_match:
            raise UserError(
                f"{model.__name__}.{name} is encoded differently at each save, so filters and unique= would miss it. {advice}."
            )
        warn_once(model, name, f"is encoded differently at each save, so unique= misses it. {advice}")
    return text


def _converted(convert: Callable[[Any], Any], value: object, *, is_item: bool) -> object:
    [result] = convert([value]) if is_item else [convert(value)]
    return result


@functools.lru_cache(maxsize=4096)  # more fields than an application has
def _converter(model: type, name: str) -> Callable[[Any], Any] | None:
    """Return None for a field that converts nothing."""
    if not hasattr(model, "__pydantic_validator__"):
        kind = annotation_of(model, name)
        is_plain = all(option in (str, int, type(None)) for option in alternatives(kind))
        return None if is_plain else lambda value: load(dump(value), kind)
    import pydantic
    import pydantic_core

    with contextlib.suppress(Exception):  # a class may build a schema of any shape, and its queries must still work
        field, config, definitions, _ = field_schema(model, name)
        owners = [getattr(part.get("function"), "__self__", None) for part in schema_parts(field)]
        if any(isinstance(owner, pydantic.EncodedBytes) for owner in owners):
            return None
        if any(config.get(f"str_{option}") for option in TEXT_OPTIONS) or any(map(_converts, schema_parts(field))):
            schema = {"type": "definitions", "schema": field, "definitions": definitions}
            validator = pydantic_core.SchemaValidator(_isolated(schema, model, name), config)
            return functools.partial(validator.validate_python, strict=False)  # the value may be text from a URL
    return None


def _converts(part: dict[str, Any]) -> bool:
    if part.get("type") == "enum":
        return not is_closed_enum(part["cls"])
    return any(part.get(key) for key in ("function", "schema_ref", *TEXT_OPTIONS))


def _isolated(schema: Any, model: type, name: str) -> Any:
    """Return a copy of a schema that needs no other field, and accepts a list of one item."""
    if type(schema) in (list, tuple):
        return type(schema)(_isolated(item, model, name) for item in schema)
    if type(schema) is not dict:
        return schema
    part = {key: item if key in NOT_SCHEMAS else _isolated(item, model, name) for key, item in schema.items()}
    if "items_schema" in part:
        part.pop("min_length", None)
    if part.get("type") == "with-info":
        part["function"] = functools.partial(_call_alone, part["function"], model, name)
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


def _call_alone(validator: Callable[..., object], model: type, name: str, value: object, *arguments: Any) -> object:
    *handlers, info = arguments  # only a wrap validator has a handler
    try:
        return validator(value, *handlers, _Info(info, name))
    except _NeedsOtherFields:
        if declared_lookup(model, name) is Lookup.VALIDATED:
            _warn_of_skipped_validator(model, name)
        return handlers[0](value) if handlers else value
