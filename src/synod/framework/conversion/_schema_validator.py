"""Validates JSON by a schema from `_json_schema`, without the model.

A library for JSON Schema would reject records that the model loads, such as "5" for an `int`, or a `datetime` without a zone.
So the schema is translated back for pydantic-core, which has the model's conversions and messages. A keyword that is not
translated accepts everything.
"""

# ruff: noqa: ANN401 -- pydantic's schemas

import functools
import operator
from collections.abc import Callable
from typing import Any, Final

from synod.base import UserError
from synod.formats.state import definitions_of, field_names, reference_of, union_members

from ._dump import Mismatch
from ._json_schema import CONSTRAINTS, OPTIONS, VERSION_KEYWORD

_TYPES: Final = {"null": "none", "boolean": "bool", "integer": "int", "number": "float", "string": "str"}
_FORMATS: Final = {"date-time": "datetime", "date": "date", "time": "time", "decimal": "decimal", "uuid": "uuid"}
_KEYWORDS: Final = {word: key for key, word in CONSTRAINTS.items()} | {
    **dict.fromkeys(("minLength", "minItems", "minProperties"), "min_length"),
    **dict.fromkeys(("maxLength", "maxItems", "maxProperties"), "max_length"),
    "pattern": "pattern",
}


def schema_validator(schema: dict[str, Any], *, trusts_code: bool) -> Callable[[bytes], str | None]:
    """Return a function that says why some JSON does not fit, or returns None.

    Args:
        schema: of a model.
        trusts_code: accept any value that the application's code could convert.

    Raises:
        UserError: pydantic is not installed, or the schema is damaged.
    """
    try:
        import pydantic_core
    except ImportError:
        raise UserError("checking records by their schema needs pydantic. Run `pip install pydantic`.") from None

    def build(engine: str) -> Any:
        def translate(part: Any) -> dict[str, Any]:
            if not isinstance(part, dict) or (trusts_code and part.get("x-converted")):
                return {"type": "any"}
            core = _translated(part if VERSION_KEYWORD in schema else _with_combined_flags(part), translate)
            return core | {"regex_engine": engine} if "pattern" in core else core

        definitions = [translate(part) | {"ref": name} for name, part in definitions_of(schema).items()]
        whole: Any = {"type": "definitions", "schema": translate(schema), "definitions": definitions}
        return pydantic_core.SchemaValidator(whole)

    try:
        try:
            validator = build("rust-regex")
        except pydantic_core.SchemaError:  # a model may have chosen Python's patterns, as for a lookahead
            validator = build("python-re")
    except (pydantic_core.SchemaError, AttributeError, TypeError, ValueError, RecursionError) as error:
        raise UserError(f"the published schema cannot be used: {error}. Restart the service to renew it.") from None

    def reason_of(text: bytes) -> str | None:
        try:
            validator.validate_json(text)
        except pydantic_core.ValidationError as error:
            return "; ".join(str(Mismatch(fault["loc"], fault["msg"])) for fault in error.errors()[:3])
        return None

    return reason_of


def _with_combined_flags(part: dict[str, Any]) -> dict[str, Any]:
    """A schema without `x-version` describes a `Flag` like any other enum class, which has a title."""
    values = part.get("enum")
    if not values or "title" not in part or not all(type(value) is int and value >= 0 for value in values):
        return part
    bits = sum({value for value in values if value.bit_count() == 1})
    may_be_flags = bits and functools.reduce(operator.or_, values) == bits
    return {"type": "integer", "minimum": 0, "maximum": bits} if may_be_flags else part


def _translated(part: dict[str, Any], translate: Callable[[Any], dict[str, Any]]) -> dict[str, Any]:
    kind = part.get("type")
    options = {key: item for key, item in part.get("x-options", {}).items() if key in OPTIONS}
    limits = {key: part[word] for word, key in _KEYWORDS.items() if word in part}
    if definition := reference_of(part):
        return {"type": "definition-ref", "schema_ref": definition}
    if choices := union_members(part):
        others = [translate(choice) for choice in choices if choice != {"type": "null"}]
        union = others[0] if len(others) == 1 else {"type": "union", "choices": others}
        return union if len(others) == len(choices) else {"type": "nullable", "schema": union}
    if "enum" in part or "const" in part:
        return {"type": "literal", "expected": part.get("enum") or [part.get("const")]}
    if "properties" in part:
        fields = {
            name: {
                "type": "typed-dict-field",
                "schema": translate({"anyOf": [field, {"type": "null"}]} if field.get("default", 0) is None else field),
                "required": name in part.get("required", ()),
                "validation_alias": [[other] for other in field_names(name, field)],
            }
            for name, field in part["properties"].items()
        }
        return {"type": "typed-dict", "fields": fields, "config": options}
    if kind == "object":
        return {"type": "dict", "values_schema": translate(part.get("additionalProperties")), **limits}
    if "prefixItems" in part:
        return {"type": "tuple", "items_schema": list(map(translate, part["prefixItems"]))}
    if kind == "array":
        return {"type": "list", "items_schema": translate(part.get("items")), **limits}
    if part.get("format") == "duration":  # pydantic also reads ISO 8601
        return {"type": "timedelta", "strict": False}
    if part.get("format") in _FORMATS:
        return {"type": _FORMATS[part["format"]], **limits, **options}
    return {"type": _TYPES[kind], **limits, **options} if isinstance(kind, str) and kind in _TYPES else {"type": "any"}
