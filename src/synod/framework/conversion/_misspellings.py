"""Tells a misspelled field of a dataclass, such as `balence`, from an attribute for display, such as `liked` beside `likes`."""

import difflib
import functools
import types
import typing
from decimal import Decimal
from typing import Any, Final

from ._fields import ClassField, stored_fields

_SIMILARITY_MIN: Final = 0.8

_NUMBERS: Final = (int, float, Decimal)


def misspelled_field(record: object, name: str) -> str | None:
    """Return the field that an attribute stands for: one with a similar name, which could hold the attribute's value."""
    kind: Any = type(record)
    value = getattr(record, name, None)
    for field in _similar_fields(kind, name):
        if _could_hold(field.annotation, value):
            return field.name
    return None


@functools.lru_cache(maxsize=1024)
def _similar_fields(kind: type, name: str) -> list[ClassField]:
    sets_attributes = hasattr(kind, "__post_init__") or not getattr(kind, "__dataclass_params__").init  # noqa: B009 -- for mypy
    if sets_attributes and any(name in getattr(base, "__static_attributes__", ()) for base in kind.__mro__):
        return []
    fields = {field.name: field for field in stored_fields(kind) if not _are_related(name, field.name)}
    return [fields[similar] for similar in difflib.get_close_matches(name, fields, cutoff=_SIMILARITY_MIN)]


def _are_related(name: str, field: str) -> bool:
    """Whether the names differ by a word, a prefix or a number, as `author_name`, `coauthor` and `author1` do from `author`."""
    shorter, longer = sorted((name, field), key=len)
    has_prefix = longer[2:].endswith(shorter)  # one letter may be a slip
    has_other_number = name.rstrip("0123456789") == field.rstrip("0123456789")
    return has_prefix or has_other_number or longer.startswith(f"{shorter}_")


def _could_hold(annotation: object, value: object) -> bool:
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return _could_hold(arguments[0], value)
    if origin is types.UnionType:
        return any(_could_hold(member, value) for member in arguments)
    if origin is typing.Literal:
        return type(value) in map(type, arguments)
    kind = origin or annotation
    if kind is Any or not isinstance(kind, type):
        return True
    if kind in _NUMBERS:
        return isinstance(value, _NUMBERS) and not isinstance(value, bool)
    if typing.is_typeddict(kind):
        return isinstance(value, dict)
    # A field also takes the plain form of its type, such as a string for an enum.
    return type(value) in kind.__mro__ or kind in type(value).__mro__ or (origin is not None and _is_a(value, kind))


def _is_a(value: object, kind: type) -> bool:
    try:
        return isinstance(value, kind)
    except TypeError:  # a protocol
        return True
