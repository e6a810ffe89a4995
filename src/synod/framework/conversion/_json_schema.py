"""Describes the stored form of a model as a JSON Schema. The table has its differences from pydantic's schema for validation.

    part                                                 schema
    ---------------------------------------------------  ------------------------------------------------------
    `Decimal`                                            a string with the format `decimal`
    `timedelta`                                          a number of seconds with the format `duration`
    a default                                            its stored form, also from a factory that is constant
    a field that is read under further names             `x-names`, and its own name as `x-attribute`
    a value that the application's code sees first       `x-converted`
    a dict with `int` keys                               `x-keys`
    options that JSON Schema has no keyword for          `x-options`
    a plain dataclass, which `_load` builds itself       strict numbers and booleans, and no constraints
    a type that has no schema                            any value

`_schema_validator` reads the result.
"""

# ruff: noqa: ANN401 -- pydantic's schemas

from __future__ import annotations

import contextlib
import datetime as dt
import functools
import json
import re
import warnings
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from ._dump import Text, dump
from ._fields import alternatives, class_fields

OPTIONS: Final = ("strict", "coerce_numbers_to_str", "tz_constraint", "max_digits", "decimal_places")

CONSTRAINTS: Final = {
    "gt": "exclusiveMinimum",
    "ge": "minimum",
    "lt": "exclusiveMaximum",
    "le": "maximum",
    "multiple_of": "multipleOf",
}
"""The keyword of JSON Schema for each of pydantic's constraints on a number."""

_SIMPLE: Final[dict[object, dict[str, Any]]] = {
    type(None): {"type": "null"},
    bool: {"type": "boolean", "x-options": {"strict": True}},
    int: {"type": "integer", "x-options": {"strict": True}},
    float: {"type": "number", "x-options": {"strict": True}},
    str: {"type": "string"},
    list: {"type": "array"},
    dict: {"type": "object"},
    Decimal: {"type": "string", "format": "decimal"},
    UUID: {"type": "string", "format": "uuid"},
    dt.datetime: {"type": "string", "format": "date-time"},
    dt.date: {"type": "string", "format": "date"},
    dt.timedelta: {"type": "number", "format": "duration"},
}
_CONSTANT_FACTORIES: Final = (list, dict, set, frozenset, tuple, deque, Counter, OrderedDict, str, int, float, Decimal)
_CONTAINERS: Final = ("list", "dict", "set", "frozenset", "tuple", "model", "dataclass", "typed-dict", "definition-ref")


def json_schema(model: type) -> dict[str, Any]:
    """Return the schema of a model. If pydantic is missing or can make none, return `simple_schema`."""
    with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):  # the model's own hooks run too
        import pydantic

        generator = _generator()()
        generator.is_plain = not hasattr(model, "__pydantic_validator__")
        schema = generator.generate(pydantic.TypeAdapter(model).core_schema)
        if "$ref" in schema:  # a model that contains itself
            schema = schema["$defs"][schema.pop("$ref").rpartition("/")[2]] | schema
        return dict(json.loads(json.dumps(schema, allow_nan=False)))
    return simple_schema(model)


def simple_schema(model: type) -> dict[str, Any]:
    """Return a schema with only the top-level fields, their defaults and their simple types."""
    if getattr(model, "__pydantic_root_model__", False):
        return {"type": "object"}
    properties: dict[str, Any] = {}
    for field in class_fields(model):
        kinds = [getattr(option, "__origin__", option) for option in alternatives(field.annotation)]
        options = [_SIMPLE.get(kind, {}) if isinstance(kind, type) else {} for kind in kinds]
        described = {} if not all(options) else options[0] if len(options) == 1 else {"anyOf": options}
        is_constant = field.factory in _CONSTANT_FACTORIES if field.has_factory else field.has_default
        properties[field.keys[0]] = described | (_default(field.default) if is_constant else {})
    required = [field.keys[0] for field in class_fields(model) if not field.has_default]
    is_converted = {"x-converted": True} if hasattr(model, "__pydantic_validator__") else {}
    return {"type": "object", "properties": properties, "required": required, **is_converted}


def _default(make: Callable[[], object], *, may_vary: bool = False) -> dict[str, Any]:
    with contextlib.suppress(Exception):  # a factory may need a request, and a default may have no JSON form
        form = dump(make())
        if not may_vary or (form == dump(make()) and not _has_generated_text(form)):
            return {"default": json.loads(json.dumps(form, allow_nan=False))}
    return {}


def _has_generated_text(form: object) -> bool:
    """A date is the same in two calls, but not tomorrow. A decimal is as constant as any other number."""
    parts = form.values() if isinstance(form, dict) else form if isinstance(form, list) else ()
    is_generated = isinstance(form, Text) and not re.fullmatch(r"-?[0-9.]+(E[+-][0-9]+)?", form)
    return is_generated or any(map(_has_generated_text, parts))


@functools.cache
def _generator() -> Any:
    from pydantic.json_schema import GenerateJsonSchema

    class StoredForm(GenerateJsonSchema):
        is_plain = False
        """Whether `_load` builds the class that is being described."""

        def generate_inner(self, schema: Any) -> Any:
            was_plain, kind = self.is_plain, schema.get("type")
            if kind in ("model", "dataclass") and hasattr(schema["cls"], "__pydantic_validator__"):
                self.is_plain = False
            if self.is_plain:
                ignored = (*CONSTRAINTS, *OPTIONS, "min_length", "max_length", "pattern")
                schema = {key: item for key, item in schema.items() if key not in ignored}
                schema |= {"strict": True} if kind in ("int", "float", "bool") else {}
            try:
                described = super().generate_inner(schema)
            finally:
                self.is_plain = was_plain
            return described if "$ref" in described else described | _options(schema)

        def default_schema(self, schema: Any) -> Any:
            described, factory = self.generate_inner(schema["schema"]), schema.get("default_factory")
            if factory is None:
                return described | _default(lambda: schema["default"])
            if factory in _CONSTANT_FACTORIES or schema["schema"]["type"] in _CONTAINERS:
                return described | _default(factory, may_vary=factory not in _CONSTANT_FACTORIES)
            return described

        def model_schema(self, schema: Any) -> Any:
            return _of_class(super().model_schema(schema), schema)

        def dataclass_schema(self, schema: Any) -> Any:
            return _of_class(super().dataclass_schema(schema), schema)

        def dict_schema(self, schema: Any) -> Any:
            has_integers = schema.get("keys_schema", {}).get("type") == "int"
            return super().dict_schema(schema) | ({"x-keys": "integer"} if has_integers else {})

        def decimal_schema(self, schema: Any) -> Any:
            return _SIMPLE[Decimal] | {word: float(schema[key]) for key, word in CONSTRAINTS.items() if key in schema}

        def timedelta_schema(self, schema: Any) -> Any:  # noqa: ARG002 -- pydantic's signature
            return dict(_SIMPLE[dt.timedelta])

        def enum_schema(self, schema: Any) -> Any:
            return super().enum_schema(schema) | ({"x-converted": True} if schema.get("missing") else {})

        def function_before_schema(self, schema: Any) -> Any:
            return self.generate_inner(schema.get("schema", {"type": "any"})) | {"x-converted": True}

        function_wrap_schema = function_plain_schema = function_before_schema

        def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Any:  # noqa: ARG002 -- as above
            return {}

        def field_title_should_be_set(self, schema: Any) -> bool:  # noqa: ARG002 -- as above
            return False

    return StoredForm


def _options(given: dict[str, Any]) -> dict[str, Any]:
    options = {key: given[key] for key in OPTIONS if isinstance(given.get(key), int | str)}
    return {"x-options": options} if options else {}


def _of_class(described: dict[str, Any], schema: Any) -> dict[str, Any]:
    properties = described.get("properties", {})
    for field in class_fields(schema["cls"]):
        names = list(dict.fromkeys((*field.keys, field.name)))
        if len(names) > 1 and names[0] in properties:
            properties[names[0]] = properties[names[0]] | {"x-names": names[1:], "x-attribute": field.name}
    return described | _options(schema.get("config", {})) | ({"x-converted": True} if schema.get("custom_init") else {})
