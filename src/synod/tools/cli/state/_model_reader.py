"""Reads records for `--sql` as their models do, by the published schemas.

A value gets its declared type, a missing field its default, and a table's ID the value in its key. Nothing is dropped: an
undeclared member and a value that does not fit stay as they are stored. Such a value and a missing one get a
warning. If only the application knows a missing value, its column is one of `unknown_columns`, which no query may use.
"""

# ruff: noqa: ANN401 -- JSON

import contextlib
import datetime as dt
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from synod.formats.state import ModelSchema, field_names, reference_of, resolved, union_members
from synod.framework.conversion import DETAILS_SUFFIX
from synod.framework.state.queries import respell

_WARNINGS_MAX: Final = 10

_MISFIT: Final = "does not fit the model, and is shown as it is stored"
_MISSING: Final = "is required but missing, and is shown as NULL"
_GENERATED: Final = "is missing, and is shown as NULL. Give it a constant default, or set it with Table.migrate"
_UNKNOWN: Final = (
    "is missing, and only the application knows its value, which comes from a validator or a varying default"
)
_DISPUTED: Final = "has different values in the models of these records, and is shown as in the first one"

_SCALARS: Final[dict[object, tuple[str, Callable[[Any], object], object]]] = {
    "integer": ("int", lambda form: int(str(form)), 0),
    "number": ("float", float, 0.0),
    "boolean": ("bool", {"true": True, "false": False}.__getitem__, False),
    "decimal": ("float", lambda form: Decimal(str(form)), Decimal(0)),
    "duration": ("duration", float, 0.0),
    "uuid": ("uuid", lambda form: str(UUID(str(form))), ""),
    "date-time": ("datetime", dt.datetime.fromisoformat, dt.datetime.fromtimestamp(0, dt.UTC)),
    "date": ("date", dt.date.fromisoformat, dt.date.min),
    "time": ("time", dt.time.fromisoformat, dt.time.min),
}
"""For a format or a type of JSON Schema: its spelling, what reads the respelled value, and an example."""

type _Notes = list[tuple[str, str]]
"""The places in a record that need a warning, with the reasons."""


class Fields(dict[str, Any]):
    """An object whose names a model declares."""


class Unfit(str):
    """Text in the place of a number or a time. Its column must not compare as text."""

    __slots__ = ()


class Entries(dict[Any, Any]):
    """An object whose names are data: strings, or integers if the model declares them."""


class ModelReader:
    """Reads the records of one shape.

    Args:
        models: the table and the views of that shape. If they disagree about a field, the first one decides.
    """

    def __init__(self, models: Sequence[ModelSchema]) -> None:
        self.models = models
        self._schemas = [_Schema(model.schema) for model in models]
        self._counts = Counter[tuple[str, str]]()
        self._first_keys: dict[tuple[str, str], str] = {}

    def read(self, key: str, state: dict[str, Any]) -> Fields:
        """Return a record with the fields of all models."""
        notes: _Notes = []
        declared: dict[str, Any] = {}
        for model, schema in zip(self.models, self._schemas, strict=True):
            stored = state | model.id_texts(key) if model.ids else state
            if "properties" in model.schema:
                fields = schema.fields(model.schema, stored, "", notes)
            else:  # a root model
                fields = schema.read(model.schema, stored, "", notes)
            notes += [(name, _DISPUTED) for name in declared if name in fields and declared[name] != fields[name]]
            declared = {**declared, **fields, **declared}  # the first model also decides the order
        for note in dict.fromkeys(notes):
            self._counts[note] += 1
            self._first_keys.setdefault(note, key)
        return Fields(state | declared)

    def examples(self) -> list[object]:
        """Return a record of each model, with a value of the declared type in each place."""
        return [schema.example(schema.root, ()) for schema in self._schemas]

    def warnings(self) -> Iterator[str]:
        """Return what `read` has found, the most frequent first."""
        notes = [note for note, _ in self._counts.most_common() if (note[0], _UNKNOWN) not in self._counts]
        return map(self._describe, notes[:_WARNINGS_MAX])

    def unknown_columns(self) -> dict[str, str]:
        """Return the fields in which `read` may have shown another value than the model would, each with the reason."""
        found: dict[str, str] = {}
        for note in self._counts:
            for model in self.models if note[1] == _UNKNOWN else ():
                for name in model.schema.get("properties", {}):
                    if note[0] == name or note[0].startswith((f"{name}.", f"{name}[")):
                        found |= dict.fromkeys(_columns_of(name, model.schema), self._describe(note))
        return found

    def _describe(self, note: tuple[str, str]) -> str:
        (place, reason), key = note, self._first_keys[note]
        return f"in {self._counts[note]:,} of the records, such as {key!r:.100}, {place or 'the record'} {reason}"


class _Schema:
    def __init__(self, root: dict[str, Any]) -> None:
        self.root = root

    def read(self, part: Any, value: Any, place: str, notes: _Notes) -> Any:
        part = resolved(part, self.root)
        kind = part.get("type")
        if value is None and (kind == "null" or part.get("default", 0) is None):
            return None
        if options := union_members(part):
            return self._best(options, value, place, notes)
        if kind == "object" and isinstance(value, dict):
            if "properties" in part:
                kept = {name: item for name, item in value.items() if not name.endswith(DETAILS_SUFFIX)}
                return Fields(kept | self.fields(part, value, place and f"{place}.", notes))
            if not isinstance(items := _values_of(part), dict):
                return value
            return Entries(
                {_key(part, name): self.read(items, item, f"{place}[]", notes) for name, item in value.items()}
            )
        if kind == "array" and isinstance(value, list):
            parts = [*part.get("prefixItems", ()), *[part.get("items")] * len(value)]
            return [self.read(one, item, f"{place}[]", notes) for one, item in zip(parts, value, strict=False)]
        with contextlib.suppress(ValueError, TypeError, KeyError, ArithmeticError):
            return _scalar(part, value)
        notes.append((place, _MISFIT))
        is_text = kind == "string" and part.get("format") in (None, "uuid")
        return Unfit(value) if isinstance(value, str) and not is_text and _scalar_of(part) else value

    def fields(self, part: dict[str, Any], stored: dict[str, Any], prefix: str, notes: _Notes) -> dict[str, Any]:
        """Return the declared fields of an object."""
        found: dict[str, Any] = {}
        for name, field in part["properties"].items():
            place = prefix + name
            if names := [one for one in field_names(name, field) if one in stored]:
                value = self.read(field, stored[names[0]], place, notes)
            elif "default" in field:
                value = self.read(field, field["default"], place, [])
                if field.get("x-varies") or part.get("x-converted"):
                    notes.append((place, _UNKNOWN))
            else:
                value = None
                notes.append((place, _MISSING if name in part.get("required", ()) else _GENERATED))
                if part.get("x-converted"):
                    notes.append((place, _UNKNOWN))
            found |= dict.fromkeys(_columns_of(name, part), value)
        return found

    def _best(self, options: list[Any], value: Any, place: str, notes: _Notes) -> Any:
        """Choose among a union as pydantic does: a type that needs no conversion, or the model with most fields set."""
        ranked = []
        for option in options:
            own: _Notes = []
            result = self.read(option, value, place, own)
            faults = [where for where, reason in own if reason in (_MISFIT, _MISSING)]
            declared = resolved(option, self.root).get("properties", {})
            names = declared.keys() & (value if isinstance(value, dict) else ())
            is_converted = type(result) not in (type(value), Unfit)
            rank = place in faults, len(faults), is_converted, type(result) is not Unfit, -len(names)
            ranked.append((rank, result, own))
        _, result, own = min(ranked, key=lambda one: one[0])
        notes += own
        return result

    def example(self, part: Any, outer: tuple[str, ...]) -> object:
        """Return a value of a type, or None if it has no single type. `outer` has the definitions around it."""
        part = resolved(part, self.root)
        if definition := reference_of(part):
            if definition in outer:
                return None
            outer += (definition,)
        if options := [one for one in union_members(part) if one != {"type": "null"}]:
            return self.example(options[0], outer) if len(options) == 1 else None
        if "properties" in part:
            examples = {name: self.example(field, outer) for name, field in part["properties"].items()}
            return Fields({column: value for name, value in examples.items() for column in _columns_of(name, part)})
        if (kind := part.get("type")) == "object":
            items = _values_of(part)
            return Entries({_key(part, "0"): self.example(items, outer)}) if isinstance(items, dict) else None
        if kind == "array":
            return [self.example(part.get("items"), outer)]
        scalar = _scalar_of(part)
        return scalar[2] if scalar else "" if kind == "string" else None


def _values_of(part: dict[str, Any]) -> object:
    """Return the schema of a dict's values, if it has one."""
    return part.get("additionalProperties") or next(iter(part.get("patternProperties", {}).values()), None)


def _key(part: dict[str, Any], name: str) -> str | int:
    return int(name) if part.get("x-keys") == "integer" and re.fullmatch("0|-?[1-9][0-9]{0,17}", name) else name


def _columns_of(name: str, owner: dict[str, Any]) -> tuple[str, ...]:
    """Return the stored name of a field, and the name of its attribute, which lists use."""
    attribute = owner["properties"][name].get("x-attribute", name)
    return (name,) if attribute.lower() == name.lower() or attribute in owner["properties"] else (name, attribute)


def _scalar_of(part: dict[str, Any]) -> tuple[str, Callable[[Any], object], object] | None:
    return _SCALARS.get(part.get("format")) or _SCALARS.get(str(part.get("type")))


def _scalar(part: dict[str, Any], value: Any) -> object:
    """Raise an error if the value does not fit."""
    kind = part.get("type")
    if scalar := _scalar_of(part):
        value = scalar[1](respell(scalar[0], value))
    elif kind == "string" and type(value) in (int, float):
        value = str(value) if part.get("x-options", {}).get("coerce_numbers_to_str") else None
    if (kind and not scalar and not (kind == "string" and isinstance(value, str))) or (
        isinstance(value, Decimal) and value.is_snan()
    ):
        raise ValueError
    if value not in part.get("enum", [part.get("const", value)]):
        raise ValueError
    return value
