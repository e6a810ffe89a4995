"""Describes the stored form of a model as a JSON Schema. The table has its differences from pydantic's schema for validation.

    part                                                 schema
    ---------------------------------------------------  ------------------------------------------------------
    `Decimal`                                            a string with the format `decimal`
    `timedelta`                                          a number of seconds with the format `duration`
    `bytes`                                              a string, or the object of `_bytes`
    a default                                            its stored form, also from a factory that is constant
    a field that is read under further names             `x-names`, and its own name as `x-attribute`
    a value that the application's code sees first       `x-converted`
    a dict with `int` keys                               `x-keys`
    options that JSON Schema has no keyword for          `x-options`
    a plain dataclass, which `_load` builds itself       strict numbers and booleans, and no constraints
    a type that has no schema                            any value
    a value that has its own serializer and parser       any value
    an `enum.Flag`                                       any integer, because flags can be combined
    `WithJsonSchema`, `json_schema_extra` and the like   ignored: they describe an API, and need not be true
    the whole schema                                     `x-version`, which a stored schema may lack

`_schema_validator` reads the result.
"""

# ruff: noqa: ANN401 -- pydantic's schemas

import contextlib
import datetime as dt
import enum
import functools
import json
import re
import warnings
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from ._bytes import BYTES_KEY
from ._dump import Text, dump
from ._fields import ClassField, alternatives, class_fields

OPTIONS: Final = ("strict", "coerce_numbers_to_str", "tz_constraint", "max_digits", "decimal_places", "allow_inf_nan")

VERSION_KEYWORD: Final = "x-version"
"""A schema without it may reject valid records, because it has followed a model's hooks for documentation."""

_DOCUMENTATION_HOOKS: Final = (
    "pydantic_js_functions",
    "pydantic_js_annotation_functions",
    "pydantic_js_updates",
    "pydantic_js_extra",
)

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
    frozendict: {"type": "object"},
    Decimal: {"type": "string", "format": "decimal"},
    UUID: {"type": "string", "format": "uuid"},
    dt.datetime: {"type": "string", "format": "date-time"},
    dt.date: {"type": "string", "format": "date"},
    dt.timedelta: {"type": "number", "format": "duration"},
}
_CONSTANT_FACTORIES: Final = (
    list,
    dict,
    frozendict,
    set,
    frozenset,
    tuple,
    deque,
    Counter,
    OrderedDict,
    str,
    int,
    float,
    Decimal,
)
_CONTAINERS: Final = (
    "list",
    "dict",
    "frozendict",
    "set",
    "frozenset",
    "tuple",
    "model",
    "dataclass",
    "typed-dict",
    "definition-ref",
)


def json_schema(model: type) -> dict[str, Any]:
    """Return the schema of a model. If pydantic is missing or can make none, return `simple_schema`."""
    with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):  # the model's own hooks run too
        import pydantic

        generator = _generator()()
        generator.is_plain = not hasattr(model, "__pydantic_validator__")
        schema = generator.generate(pydantic.TypeAdapter(model).core_schema)
        if "$ref" in schema:  # a model that contains itself
            schema = schema["$defs"][schema.pop("$ref").rpartition("/")[2]] | schema
        return dict(json.loads(json.dumps(schema, allow_nan=False))) | {VERSION_KEYWORD: 2}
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
    return {"type": "object", "properties": properties, "required": required, **is_converted, VERSION_KEYWORD: 2}


def constant_default(field: ClassField) -> dict[str, Any]:
    """Return the JSON of a field's default under "default", or nothing unless it is the same at each load."""
    if not field.has_factory or field.factory in _CONSTANT_FACTORIES:
        return _default(field.default) if field.has_default else {}
    found = _default(field.default, may_vary=True)
    return found if isinstance(found.get("default"), dict | list) else {}  # a number may be the time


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
            was_plain, kind, schema = self.is_plain, schema.get("type"), _as_validated(schema)
            if kind in ("model", "dataclass") and hasattr(schema["cls"], "__pydantic_validator__"):
                self.is_plain = False
            if self.is_plain:
                ignored = (*CONSTRAINTS, *OPTIONS, "min_length", "max_length", "pattern")
                schema = {key: item for key, item in schema.items() if key not in ignored}
                schema |= {"strict": True} if kind in ("int", "float", "bool") else {}
                schema |= {"allow_inf_nan": True} if kind == "decimal" else {}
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
            return _of_class(dict(self.generate_inner(schema["schema"])), schema)

        dataclass_schema = model_schema

        def typed_dict_schema(self, schema: Any) -> Any:
            return super().typed_dict_schema(_without(schema, "cls"))  # the class can have `json_schema_extra`

        def bytes_schema(self, schema: Any) -> Any:
            text = super().bytes_schema(_without(schema, "min_length", "max_length"))  # they do not count characters
            binary = {"type": "object", "properties": {BYTES_KEY: {"type": "string"}}, "required": [BYTES_KEY]}
            return {"anyOf": [text, binary]}

        def dict_schema(self, schema: Any) -> Any:
            has_integers = schema.get("keys_schema", {}).get("type") == "int"
            return super().dict_schema(schema) | ({"x-keys": "integer"} if has_integers else {})

        frozendict_schema = dict_schema

        def decimal_schema(self, schema: Any) -> Any:
            limits = {word: Decimal(str(schema[key])) for key, word in CONSTRAINTS.items() if key in schema}
            exact = {word: float(limit) for word, limit in limits.items() if Decimal(str(float(limit))) == limit}
            return _SIMPLE[Decimal] | exact

        def timedelta_schema(self, schema: Any) -> Any:  # noqa: ARG002 -- pydantic's signature
            return dict(_SIMPLE[dt.timedelta])

        def enum_schema(self, schema: Any) -> Any:
            if issubclass(schema["cls"], enum.Flag):
                return {"type": "integer"}
            is_converted = {"x-converted": True} if schema.get("missing") else {}
            described = self.literal_schema({"expected": schema["members"]})
            single = {"enum": [described.pop("const")]} if "const" in described else {}
            return described | single | is_converted

        def literal_schema(self, schema: Any) -> Any:
            forms = json.loads(json.dumps(dump(list(schema["expected"]))))
            return super().literal_schema({"type": "literal", "expected": forms})

        def function_before_schema(self, schema: Any) -> Any:
            if _has_own_serializer(schema):  # what it writes is stored if the validator reads nothing else
                return {"x-converted": True}
            return self.generate_inner(schema.get("schema", {"type": "any"})) | {"x-converted": True}

        function_wrap_schema = function_plain_schema = function_before_schema

        def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Any:  # noqa: ARG002 -- as above
            return {}

        def field_title_should_be_set(self, schema: Any) -> bool:  # noqa: ARG002 -- as above
            return False

    return StoredForm


def _without(schema: Any, *keys: str) -> Any:
    return {key: item for key, item in schema.items() if key not in keys}


def _as_validated(schema: Any) -> dict[str, Any]:
    """Return a core schema without the parts from which pydantic would publish another rule than it applies."""
    has_flags = getattr(schema.get("pattern"), "flags", re.UNICODE) != re.UNICODE  # JSON Schema has no place for them
    metadata = _without(schema.get("metadata") or {}, *_DOCUMENTATION_HOOKS)
    return (_without(schema, "pattern") if has_flags else dict(schema)) | {"metadata": metadata}


def _has_own_serializer(schema: Any) -> bool:
    function = schema.get("serialization", {}).get("function")
    return function is not None and not str(getattr(function, "__module__", "")).startswith("pydantic.")


def _options(given: dict[str, Any]) -> dict[str, Any]:
    options = {key: given[key] for key in OPTIONS if isinstance(given.get(key), int | str)}
    return {"x-options": options} if options else {}


def _of_class(described: dict[str, Any], schema: Any) -> dict[str, Any]:
    properties = described.get("properties", {})
    if (extra := schema.get("config", {}).get("extra_fields_behavior")) in ("allow", "forbid") and properties:
        described.setdefault("additionalProperties", extra == "allow")
    for field in class_fields(schema["cls"]):
        names = list(dict.fromkeys((*field.keys, field.name)))
        if len(names) > 1 and names[0] in properties:
            properties[names[0]] = properties[names[0]] | {"x-names": names[1:], "x-attribute": field.name}
    return described | _options(schema.get("config", {})) | ({"x-converted": True} if schema.get("custom_init") else {})
