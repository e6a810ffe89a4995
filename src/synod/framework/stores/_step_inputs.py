"""Digests of the variables that a numbered block reads. They show whether a retry has reached the block with the same item.

A digest must be equal in another process, so it covers only data. An object of an ORM counts as its primary key, because the earlier
attempt has changed its other columns. Of other objects only the scalar fields count, because an object such as `self` may hold
caches and statistics. No property is evaluated, since that could run a query.
"""

import dataclasses
import datetime as dt
import hashlib
import inspect
import itertools
import sys
from collections import deque
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import FrameType, MemberDescriptorType, ModuleType
from typing import Any, Final
from uuid import UUID

from synod.framework.conversion import JSON_OBJECTS

from ._step_code import BlockCode

_DEPTH_MAX: Final = 4
_ITEMS_MAX: Final = 200
"""Of a longer collection, the length and the first items count. A loop that indexes a list reads it in each pass."""

_SCALARS: Final = (type(None), str, bytes, float, Decimal, UUID, Enum, PurePath, dt.date, dt.time, dt.timedelta)
_ROWS: Final = ("Row", "RowMapping", "Record")
"""The names of the row classes of sqlite3, SQLAlchemy and asyncpg."""


def digest_inputs(callers: list[tuple[FrameType, BlockCode]]) -> dict[str, str]:
    """Return a digest for each variable with data that the block's body reads."""
    found: dict[str, list[object]] = {}
    for frame, code in callers:
        variables = frame.f_locals
        for name in code.inputs & {*variables}:
            if name in code.changed and issubclass(type(variables[name]), list | dict | set | deque):
                continue  # it collects results or counts, and is no item
            if (data := _data_of(variables[name], code.attributes, _DEPTH_MAX)) is not None:
                found.setdefault(name, []).append(data)
    return {name: hashlib.sha256(ascii(data).encode()).hexdigest()[:16] for name, data in found.items()}


def _data_of(value: Any, attributes: frozenset[str], depth: int) -> object:  # noqa: ANN401 -- any variable
    """Return a value as nested lists of texts, or None if it has no data, like a connection."""
    kind = type(value)  # `isinstance` would evaluate a lazy proxy
    if issubclass(kind, int):
        return hex(value)  # `repr` has a limit on digits
    if issubclass(kind, _SCALARS):
        return repr(value)
    if not depth or issubclass(kind, type | ModuleType):
        return None
    if issubclass(kind, set | frozenset):
        return sorted(ascii(_data_of(item, attributes, depth - 1)) for item in value)
    if issubclass(kind, (*JSON_OBJECTS, list, tuple, deque)) or (kind.__name__ in _ROWS and hasattr(kind, "__len__")):
        items = value.values() if hasattr(kind, "values") else value
        keys = [*itertools.islice(value, _ITEMS_MAX)] if issubclass(kind, JSON_OBJECTS) else []
        parts = [*keys, *itertools.islice(items, _ITEMS_MAX)]
        return [len(value), *(_data_of(part, attributes, depth - 1) for part in parts)]
    if (key := _primary_key(value)) is not None:
        return [kind.__name__, _data_of(key, attributes, _DEPTH_MAX)]
    fields = [(name, _data_of(field, attributes, 0)) for name, field in _fields(value, attributes)]
    return [field for field in fields if field[1] is not None] or None


def _primary_key(value: Any) -> object:  # noqa: ANN401 -- any variable
    if hasattr(type(value), "__mapper__"):
        return sys.modules["sqlalchemy"].inspect(value).identity
    models = sys.modules.get("django.db.models")
    return value.pk if models is not None and issubclass(type(value), models.Model) else None


def _fields(value: object, attributes: frozenset[str]) -> list[tuple[str, object]]:
    """Return all fields of a dataclass or a pydantic model. Of other objects, return `id` and those that the body names."""
    kind: Any = type(value)
    if dataclasses.is_dataclass(kind):
        names = {field.name for field in dataclasses.fields(kind)}
    else:
        names = {*getattr(kind, "model_fields", ())} or {"id", *attributes}
    is_model = dataclasses.is_dataclass(kind) or hasattr(kind, "model_fields")
    fields = []
    for name in sorted(names):
        field = inspect.getattr_static(value, name, dataclasses.MISSING)
        if isinstance(field, MemberDescriptorType) or (is_model and inspect.isdatadescriptor(field)):  # as for a slot
            field = getattr(value, name, dataclasses.MISSING)
        if not callable(field):
            fields.append((name, field))
    return fields
