"""Finds what a model would accept without a word: members that it lacks, fields that get defaults, and converted values.

a change                                     correction of a table   correction of a view   import or restore
-------------------------------------------  ----------------------  ---------------------  -----------------
introduces a member that no model has        is refused              warns                  warns
and lacks a field with almost the same name  is refused              is refused             is refused
leaves out a field that had a value          is refused              is refused             is as intended
has a value that the model converts          warns                   is stored as given     is as intended
and that is true or false, for a number      is refused              is stored as given     is as intended

Only a running instance converts values. Without one, a record is stored as given.
"""

# ruff: noqa: ANN401 -- any JSON

import contextlib
import difflib
import json
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from operator import getitem
from typing import Any, Final, NamedTuple

from synod.base import UserError, printable, shortened
from synod.formats.state import ModelSchema, field_names, plain_parts
from synod.framework.conversion import DETAILS_SUFFIX
from synod.framework.state.models import EMPTY, decode

_SHOWN_MAX: Final = 50

_TYPO_SIMILARITY_MIN: Final = 0.8
"""Two swapped letters in a name of five or six, as in `credti`, reach this."""

type _Path = tuple[str | int, ...]


class FieldDifference(NamedTuple):
    """A member that its class lacks, with the names that the class has. Or a field that the state lacks, with its schema.

    `absent` are those names that the state lacks, unless a validator may supply them.
    """

    path: _Path
    names: Sequence[str] = ()
    field: dict[str, Any] | None = None
    absent: Sequence[str] = ()


def review_members(models: Sequence[ModelSchema], key: str, old: bytes, new: bytes, *, is_import: bool) -> list[str]:
    """Return the warnings for a change of a key that has these models, or raise `UserError`, whose text states no outcome."""
    models = [model for model in models if model.is_table] or models
    if not models or new == EMPTY:
        return []
    before, after, warnings = {}, decode(new), []
    with contextlib.suppress(ValueError):  # a damaged state can be replaced
        before = decode(old)
    found = [[*_walk(model.schema, after, (), model.schema)] for model in models]
    unknown = [
        {_named(difference.path): difference for difference in differences if difference.field is None}
        for differences in found
    ]
    had = (
        {_named(difference.path) for difference in _walk(models[0].schema, before, (), models[0].schema)}
        if unknown[0]
        else ()
    )
    if added := [
        difference
        for name, difference in sorted(unknown[0].items())
        if name not in had and all(name in one for one in unknown)
    ]:
        text = f"{key}: {models[0].model} has no field {', '.join(map(_with_nearest, added[:_SHOWN_MAX]))}"
        if models[0].is_table and not is_import:
            raise UserError(
                f"{text}. Correct the spelling, or use `synod state --import` for a field of another release."
            )
        if any(map(_replaces_field, added)):
            raise UserError(f"{text}. Correct the spelling, or also write the field with the similar name.")
        warnings.append(text)
    reset: dict[str, None] = {}
    if not is_import:
        for path, _, field, _ in (difference for differences in found for difference in differences):
            with contextlib.suppress(LookupError, TypeError):  # the old state lacks it too
                value: Any = reduce(getitem, path, before)  # type: ignore[arg-type]  # lists take the numbers
                if field is not None and value != field.get("default", ...) and path[0] not in models[0].ids:
                    reset[f"{_named(path)} (was {json.dumps(value):.200})"] = None
    if reset:
        raise UserError(
            f"{key}: the new record leaves out {', '.join([*reset][:_SHOWN_MAX])}. Write each field, also one that should "
            "get its default. To replace the record without them, use `synod state --import` with --overwrite."
        )
    return warnings


def review_conversions(key: str, *, given: bytes, saved: bytes) -> list[str]:
    """Return a warning for each value that a model has converted, or raise `UserError`, whose text states no outcome."""
    warnings = []
    for path, old, new in _conversions(decode(given), decode(saved), ()):
        name, old_text, new_text = _named(path), _shown(old), _shown(new)
        if isinstance(old, bool) and old == new:  # taken for 1 or 0, and not replaced by a validator
            raise UserError(f"{key}: {name} is {old_text}, which would be saved as {new_text}. Write a number.")
        warnings.append(f"{key}: {name} was saved as {new_text}, not as {old_text}")
    return warnings


def _conversions(given: Any, saved: Any, path: _Path) -> Iterator[tuple[_Path, Any, Any]]:
    """Yield the path and both forms of each value that differs. 1 equals 1.0, and a set may change its order."""
    if isinstance(given, dict) and isinstance(saved, dict):
        for name in given:
            if name in saved:
                yield from _conversions(given[name], saved[name], (*path, name))
    elif isinstance(given, list) and isinstance(saved, list) and len(given) == len(saved):
        if sorted(map(json.dumps, given)) != sorted(map(json.dumps, saved)):
            for index, item in enumerate(given):
                yield from _conversions(item, saved[index], (*path, index))
    elif given != saved or isinstance(given, bool) != isinstance(saved, bool):
        yield path, given, saved


def _shown(value: Any) -> str:
    return shortened(json.dumps(value, ensure_ascii=False))


def distinct_warnings(warnings: Iterable[str]) -> list[str]:
    """Return a bounded number of warnings, each for the first key that has it."""
    first: dict[str, str] = {}
    for warning in warnings:
        first.setdefault(warning.partition(": ")[2], warning)
    shown = [printable(warning) for warning in [*first.values()][:_SHOWN_MAX]]
    return shown + ["further warnings are left out"] * (len(first) > _SHOWN_MAX)


def _named(path: _Path) -> str:
    """An index is no part of the name, because items move."""
    return "".join("[]" if isinstance(part, int) else f".{part:.60}" for part in path)[1:]


def _replaces_field(difference: FieldDifference) -> bool:
    """Return whether a model would show a default in place of this member's value."""
    name = str(difference.path[-1])[:60].lower()
    return bool(difflib.get_close_matches(name, difference.absent, cutoff=_TYPO_SIMILARITY_MIN))


def _with_nearest(difference: FieldDifference) -> str:
    nearest = difflib.get_close_matches(str(difference.path[-1])[:60].lower(), difference.names, n=1)
    return _named(difference.path) + (f" (did you mean {nearest[0]}?)" if nearest else "")


def _walk(schema: Any, value: Any, path: _Path, root: dict[str, Any]) -> Iterator[FieldDifference]:
    if not isinstance(value, dict | list):
        return
    if len(options := [*_options(schema, value, root)]) != 1:
        complete = [option for option in options if all(name in value for name in option.get("required", ()))]
        results = ([*_walk(option, value, path, root)] for option in complete or options)
        yield from min(
            results, key=lambda differences: sum(difference.field is None for difference in differences), default=[]
        )
        return
    [schema] = options
    if isinstance(value, list):
        first = schema.get("prefixItems", [])
        for index, item in enumerate(value):
            yield from _walk(first[index] if index < len(first) else schema.get("items"), item, (*path, index), root)
        return
    fields = schema.get("properties", {})
    known = {other: field for name, field in fields.items() for other in field_names(name, field)}
    others = next(iter(schema.get("patternProperties", {}).values()), schema.get("additionalProperties"))
    missing = {name: field for name, field in fields.items() if value.keys().isdisjoint(field_names(name, field))}
    for name, item in value.items():
        if name in known or others not in (None, False) or "properties" not in schema:
            yield from _walk(known.get(name, others), item, (*path, name), root)
        elif name.removesuffix(DETAILS_SUFFIX) not in known:
            yield FieldDifference((*path, name), [*fields], absent=[] if schema.get("x-converted") else [*missing])
    for name, field in missing.items():
        yield from (FieldDifference((*path, other), field=field) for other in field_names(name, field))


def _options(schema: Any, value: dict[str, Any] | list[Any], root: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the members of a union that can hold a value, by its type and its tags."""
    for part in plain_parts(schema, root):
        if part.get("type") in (None, "array" if isinstance(value, list) else "object"):
            tags = {name: field["const"] for name, field in part.get("properties", {}).items() if "const" in field}
            if isinstance(value, list) or all(value.get(name, tag) == tag for name, tag in tags.items()):
                yield part
