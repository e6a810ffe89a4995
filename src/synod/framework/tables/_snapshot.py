"""Remembers what some objects contain, so that they can be changed back in place.

Code holds references into a record, such as the list that a loop runs over, or one of its items. A rollback that loaded a fresh copy
would leave that code changing objects which nothing saves. So a snapshot keeps each list, dict, set and model itself, with a shallow
copy of its contents. `==` does not decide what has changed, because `1 == True`, and two equal lines of an order are still two lines.
"""

# ruff: noqa: ANN401 -- a value can have any type

from __future__ import annotations

import contextlib
import datetime as dt
import enum
import functools
import operator
import types
from collections import deque
from collections.abc import Callable, Iterable
from decimal import Decimal
from typing import Any, Final, NamedTuple
from uuid import UUID

from synod.framework.conversion import attribute_names, is_model

_SCALARS: Final = (str, bytes, int, float, type(None), Decimal, UUID, dt.date, dt.time, dt.timedelta, enum.Enum)
_PYDANTIC_SLOTS: Final = ("__pydantic_extra__", "__pydantic_fields_set__")
_MISSING: Final = object()


class _Access(NamedTuple):
    """How to list the contents of an object of some class, and how to put them back."""

    read: Callable[[Any], list[Any]]
    write: Callable[[Any, list[Any]], None]
    is_other: bool = False


class Snapshot:
    """The contents of some values at one moment.

    Args:
        with_others: whether to remember the attributes of objects that are neither models nor built-in collections. In a record,
            such an object is data. Among the arguments of a function, it may be a client that changes by itself.
        objects_max: the number of objects after which the rest, which are nested at least as deeply, are left out.

    Attributes:
        objects: those whose contents are remembered.
        others: the objects of other classes that were found. They may keep their data where Python cannot see it.
    """

    def __init__(self, values: Iterable[object], *, with_others: bool, objects_max: int | None = None) -> None:
        self.objects: list[object] = []
        self.others: list[object] = []
        self._contents: dict[int, tuple[object, _Access, list[Any]]] = {}
        pending = deque([(values, with_others)])
        while pending:
            parts, may_enter = pending.popleft()
            for value in parts:
                kind: Any = type(value)
                if (access := _access_of(kind)) is None or id(value) in self._contents or value is _MISSING:
                    continue
                if access.is_other:
                    self.others.append(value)
                    if not may_enter or callable(value):
                        continue
                if len(self.objects) == objects_max:
                    return
                contents = access.read(value)
                self._contents[id(value)] = value, access, contents
                self.objects.append(value)
                pending.append((contents, may_enter and not access.is_other))  # they may lead anywhere

    def changed(self) -> list[object]:
        """Return the objects that have other contents now."""
        return [value for value, access, before in self._contents.values() if not _are_same(access.read(value), before)]

    def restore(self) -> None:
        """Give each object its contents back. An unchanged object is not touched, because a loop may be running over it."""
        for changed in self.changed():
            value, access, before = self._contents[id(changed)]
            access.write(value, before)


def _are_same(now: list[Any], before: list[Any]) -> bool:
    return len(now) == len(before) and (all(map(operator.is_, now, before)) or all(map(_is_same, now, before)))


def _is_same(now: object, before: object) -> bool:
    return now is before or (type(now) is type(before) and isinstance(now, _SCALARS) and repr(now) == repr(before))


@functools.lru_cache(maxsize=1024)
def _access_of(kind: Any) -> _Access | None:
    """Return None for a class whose objects contain nothing that can change."""
    if is_model(kind):
        return _attribute_access([*attribute_names(kind), *(name for name in _PYDANTIC_SLOTS if hasattr(kind, name))])
    if issubclass(kind, _SCALARS):
        return None
    if issubclass(kind, tuple | frozenset):
        return _Access(list, lambda _value, _items: None)
    if issubclass(kind, list | deque | bytearray):
        return _Access(list, _write_sequence)
    if issubclass(kind, set):
        return _Access(list, _write_set)
    if issubclass(kind, dict):
        return _Access(_read_dict, _write_dict)
    members = [member for base in kind.__mro__ for member in vars(base).values()]
    slots = [member.__name__ for member in members if isinstance(member, types.MemberDescriptorType)]
    return _attribute_access(["__dict__", *slots])._replace(is_other=True)


def _attribute_access(names: list[str]) -> _Access:
    def read(value: object) -> list[Any]:
        return [_attribute(value, name) for name in names]

    def write(value: object, before: list[Any]) -> None:
        for name, item in zip(names, before, strict=True):
            if item is _MISSING:
                with contextlib.suppress(AttributeError):
                    object.__delattr__(value, name)
            elif item is not _attribute(value, name):
                object.__setattr__(value, name, item)  # also for a frozen class, and without validators

    return _Access(read, write)


def _attribute(value: object, name: str) -> object:
    try:
        return getattr(value, name)
    except Exception:  # noqa: BLE001 -- the field of an ORM's object may fail to load itself
        return _MISSING


def _write_sequence(value: Any, items: list[Any]) -> None:
    value.clear()
    value.extend(items)


def _write_set(value: set[Any], items: list[Any]) -> None:
    kept = set(map(id, items))
    value.difference_update([item for item in value if id(item) not in kept])
    value.update(items)


def _read_dict(value: dict[Any, Any]) -> list[Any]:
    """Return the keys, and then the values. A subclass may have its own order, and may compute what `[]` returns."""
    keys = [*value]
    return [*keys, *map(dict.get, [value] * len(keys), keys)]


def _write_dict(value: dict[Any, Any], contents: list[Any]) -> None:
    """Remove no key that can stay, since a loop over the dict would notice that."""
    keys, items = contents[: len(contents) // 2], contents[len(contents) // 2 :]
    present = [*value]
    for key in present[len(keys) :] if _are_same(present[: len(keys)], keys) else present:
        del value[key]
    for key, item in zip(keys, items, strict=True):
        value[key] = item  # noqa: PERF403 -- the `update` of a `Counter` would add
