"""Finds out that a message is too large, before anything is copied. A small value can refer to one row or text many times.

The count is never much above the size of the JSON, whose exact size is checked afterward. It takes one level of the value at
a time, and all parts of one type together, so it makes no Python call for each part.
"""

import contextlib
import datetime as dt
import functools
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from itertools import chain
from operator import attrgetter, methodcaller
from typing import Any, Final
from uuid import UUID

from ._bytes import BYTES_TYPES
from ._dump import MESSAGE_DEPTH_MAX, fields_missing_by_default, is_model, spellings
from ._round_trip import fields_with_serializers

_ITEM_BYTES: Final = 2
"""An item has at least one character, and a comma or a bracket after it. Its container counts these."""

_PRINTED: Final = (float, Decimal, UUID, dt.date, dt.datetime, dt.time)

_PRINTED_COUNT_MIN: Final = 500_000
"""Measuring such values takes as long as encoding them, and fewer of them take little memory."""


def exceeding_size(value: object, bytes_max: int) -> int | None:
    """Return a size that a value's JSON has at least, if that is more than `bytes_max`.

    Raises:
        RecursionError: that is because the value contains itself, or is nested too deeply.
    """
    size, level = 0, [value]
    for _ in range(MESSAGE_DEPTH_MAX + 1):
        below: list[object] = []
        for own_bytes, parts in _measure(level):
            size += own_bytes
            if size > bytes_max:
                _check_depth(value)
                return size
            below += parts
        if not (level := below):
            break
    return None


def _check_depth(value: object) -> None:
    level = [value]
    for _ in range(MESSAGE_DEPTH_MAX + 1):
        if not (level := [*{id(part): part for _, parts in _measure(level) for part in parts}.values()]):
            return
    raise RecursionError(f"it contains itself, or is nested more than {MESSAGE_DEPTH_MAX} levels deep")


def _measure(level: list[Any]) -> Iterator[tuple[int, Iterable[object]]]:
    """Yield the bytes that the values of each type take without their parts, and those parts."""
    kinds: set[Any] = set(map(type, level))
    for kind in kinds:
        # The class of a read-only collection equals its base, so `kinds` has only one of the two.
        values: list[Any] = level if len(kinds) == 1 else [value for value in level if type(value) == kind]  # noqa: E721
        if issubclass(kind, (str, *BYTES_TYPES)):
            yield sum(map(len, values)), ()
        elif kind is bool or values[0] is None:
            yield (len("null") - 1) * len(values), ()
        elif issubclass(kind, int):
            yield max(0, sum(map(int.bit_length, values)) * 3 // 10 - len(values)), ()
        elif kind in _PRINTED:
            if len(values) >= _PRINTED_COUNT_MIN:
                yield sum(map(len, map(str, values))) - 2 * len(values), ()
        elif issubclass(kind, list | tuple | set | frozenset | deque):
            yield _ITEM_BYTES * sum(map(len, values)), chain.from_iterable(values)
        elif issubclass(kind, Mapping):
            items = map(methodcaller("values"), values)
            yield 2 * _ITEM_BYTES * sum(map(len, values)), chain.from_iterable(chain(values, items))
        elif is_model(kind):
            for key_bytes, get in _fields(kind):
                with contextlib.suppress(AttributeError):  # a field need not be set
                    yield (key_bytes + _ITEM_BYTES) * len(values), [*map(get, values)]


@functools.lru_cache(maxsize=1024)
def _fields(kind: type) -> list[tuple[int, attrgetter[Any]]]:
    """Return the bytes of each field's key, and its getter. `MISSING` is omitted, and a serializer may compress a field."""
    if getattr(kind, "__pydantic_root_model__", False):
        return [(-_ITEM_BYTES, attrgetter("root"))]
    omitted = fields_missing_by_default(kind)
    serialized = dict(fields_with_serializers(kind))
    return [
        (0 if name in omitted else len(f'"{key}":'), attrgetter(name))
        for key, (*_, name) in spellings(kind).items()
        if key not in serialized
    ]
