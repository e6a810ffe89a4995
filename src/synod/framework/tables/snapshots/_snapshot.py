"""Remembers what some objects contain, so that they can be changed back in place.

Code holds references into a record, such as the list that a loop runs over, or one of its items. A rollback that loaded a fresh copy
would leave that code changing objects which nothing saves. So a snapshot keeps each list, dict, set and model itself, with a shallow
copy of its contents. `==` does not decide what has changed, because `1 == True`, and two equal lines of an order are still two lines.

Each joined function takes a snapshot. It reads all objects of one class and depth together, and so makes few Python calls for each.
"""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
import datetime as dt
import enum
import functools
import operator
import types
from collections import deque
from collections.abc import Callable, Collection, ItemsView, Iterable, Mapping, Sequence, ValuesView
from decimal import Decimal
from itertools import chain, islice
from typing import Any, Final, NamedTuple
from uuid import UUID

from synod.framework.conversion import READ_ONLY_MAPPINGS, attribute_names, is_model

_NO_ATTRIBUTE: Final = sentinel("_NO_ATTRIBUTE")

_SCALARS: Final = (str, bytes, int, float, type(None), Decimal, UUID, dt.date, dt.time, dt.timedelta, enum.Enum)

type Contents = Sequence[Any]
"""The items of a collection, the keys and then the values of a mapping, or the attributes of another object."""


class _Access(NamedTuple):
    """How to list the contents of the objects of some class, and how to put those of one object back."""

    read: Callable[[list[Any]], list[Contents]]
    write: Callable[[Any, Contents], None] = lambda _value, _contents: None
    is_other: bool = False


class Change(NamedTuple):
    """An object that has other contents than it had."""

    value: Any
    before: Contents
    now: Contents

    def fields(self) -> list[str]:
        """Return the fields of a model that hold other objects."""
        parts = zip(attribute_names(self.value.__class__), self.now, self.before, strict=False)
        return [name for name, now, before in parts if not is_same(now, before)]

    def without(self, names: Collection[str]) -> Change | None:
        """Return the change of a model apart from some fields, or None if nothing else has changed."""
        if not names:
            return self
        before = [*self.before]
        for place, name in enumerate(attribute_names(self.value.__class__)):
            if name in names:
                before[place] = self.now[place]
        return None if _are_same(self.now, before) else self._replace(before=before)

    def undo(self) -> None:
        """Give the object its contents back."""
        write_contents(self.value, self.before)


class Snapshot:
    """The contents of some values at one moment.

    Args:
        with_others: whether to remember the attributes of objects that are neither models nor built-in collections. In a record,
            such an object is data. Among the arguments of a function, it may be a client that changes by itself.
        objects_max: the number of objects after which the rest, which are nested at least as deeply, are left out.

    Attributes:
        objects: those whose contents are remembered, by their IDs.
        others: the objects of other classes that were found. They may keep their data where Python cannot see it.
    """

    def __init__(self, values: Iterable[object], *, with_others: bool, objects_max: int | None = None) -> None:
        self.objects: dict[int, object] = {}
        self.others: list[object] = []
        self._groups: list[tuple[_Access, list[Any], list[Contents]]] = []
        self.add(values, with_others=with_others, objects_max=objects_max)

    def add(self, values: Iterable[object], *, with_others: bool, objects_max: int | None) -> None:
        """Remember more values. The objects that the snapshot has already do not count toward `objects_max`."""
        if objects_max is not None:
            objects_max += len(self.objects)
        pending = deque([([*values], with_others)])
        while pending and len(self.objects) != objects_max:
            parts, may_enter_others = pending.popleft()
            kinds: Any = dict.fromkeys(map(type, parts))
            for found_kind in kinds:
                # A read-only collection cannot change. Its class equals its base, so `kinds` has only one of the two.
                kind = getattr(found_kind, "writable_type", found_kind)
                if (access := _access_of(kind)) is None:
                    continue
                room = None if objects_max is None else objects_max - len(self.objects)
                found = [*islice((part for part in parts if type(part) is kind and id(part) not in self.objects), room)]
                if access.is_other:
                    self.others += found
                if found and (may_enter_others or not access.is_other):
                    self.objects.update(zip(map(id, found), found, strict=True))
                    self._groups.append((access, found, contents := access.read(found)))
                    # The attributes of another class may lead anywhere, so that happens only once on a path.
                    pending.append(([*chain.from_iterable(contents)], may_enter_others and not access.is_other))

    def contents(self) -> dict[int, Contents]:
        """Return what each object contained, by its ID."""
        return {
            id(value): parts
            for _, values, contents in self._groups
            for value, parts in zip(values, contents, strict=True)
        }

    def changes(self) -> list[Change]:
        """Return the objects that have other contents now. A change behind a proxy belongs to another object."""
        return [
            Change(value, before, now)
            for access, values, contents in self._groups
            for value, before, now in zip(values, contents, access.read(values), strict=True)
            if not _are_same(now, before) and type(value) is not types.MappingProxyType
        ]

    def is_outdated(self) -> bool:
        """Return whether there are any `changes`."""
        return not all(
            all(map(_are_same, access.read(values), before, strict=False)) for access, values, before in self._groups
        )

    def restore(self) -> None:
        """Give each object its contents back. An unchanged object is not touched, because a loop may be running over it."""
        for change in self.changes():
            change.undo()


def write_contents(value: object, contents: Contents) -> None:
    """Give an object the contents that a snapshot has listed for its class."""
    kind: Any = type(value)
    access = _access_of(kind)
    assert access is not None
    access.write(value, contents)


def _are_same(now: Contents, before: Contents) -> bool:
    return len(now) == len(before) and (
        all(map(operator.is_, now, before, strict=False)) or all(map(is_same, now, before, strict=False))
    )


def is_same(now: object, before: object) -> bool:
    """Return whether two values are one object, or scalars that cannot be told apart."""
    return now is before or (type(now) is type(before) and isinstance(now, _SCALARS) and repr(now) == repr(before))


@functools.lru_cache(maxsize=1024)
def _access_of(kind: Any) -> _Access | None:
    """Return None for a class whose objects hold no data that can change."""
    if is_model(kind):
        return _attribute_access([*attribute_names(kind), *["__pydantic_extra__"] * hasattr(kind, "model_extra")])
    if issubclass(kind, (*_SCALARS, type, types.FunctionType, types.MethodType, types.ModuleType)):
        return None
    if issubclass(kind, tuple | frozenset | ValuesView):
        return _Access(_read_items)
    if issubclass(kind, ItemsView):
        return _Access(lambda views: [[*chain.from_iterable(view)] for view in views])
    if issubclass(kind, READ_ONLY_MAPPINGS):
        return _Access(lambda values: [*map(_read_mapping, values)])
    if issubclass(kind, list | deque | bytearray):
        return _Access(_read_items, _write_sequence)
    if issubclass(kind, set):
        return _Access(_read_items, _write_set)
    if kind is dict:  # the copy is atomic, and another thread may change the dict
        return _Access(lambda values: [(*one, *one.values()) for one in map(dict.copy, values)], _write_dict)
    if issubclass(kind, dict):
        return _Access(lambda values: [*map(_read_dict, values)], _write_dict)
    members = [member for base in kind.__mro__ for member in vars(base).values()]
    slots = [member.__name__ for member in members if isinstance(member, types.MemberDescriptorType)]
    return _attribute_access([*{"__dict__", *slots}])._replace(is_other=kind is not types.SimpleNamespace)


def _attribute_access(names: list[str]) -> _Access:
    def read(values: list[Any]) -> list[Contents]:
        if len(names) > 1:
            with contextlib.suppress(Exception):  # as in `_attribute`
                return [*map(operator.attrgetter(*names), values)]
        return [[_attribute(value, name) for name in names] for value in values]

    def write(value: object, before: Contents) -> None:
        for name, item in zip(names, before, strict=True):
            if item is _NO_ATTRIBUTE:
                with contextlib.suppress(AttributeError):
                    object.__delattr__(value, name)
            elif item is not _attribute(value, name):
                object.__setattr__(value, name, item)  # also for a frozen class, and without validators

    return _Access(read, write)


def _attribute(value: object, name: str) -> object:
    try:
        return getattr(value, name)
    except Exception:  # noqa: BLE001 -- the field of an ORM's object may fail to load itself
        return _NO_ATTRIBUTE


def _read_items(values: list[Any]) -> list[Contents]:
    return [*map(tuple, values)]


def _write_sequence(value: Any, items: Contents) -> None:
    value.clear()
    value.extend(items)


def _write_set(value: set[Any], items: Contents) -> None:
    kept = set(map(id, items))
    value.difference_update([item for item in value if id(item) not in kept])
    value.update(items)


def _read_mapping(value: Mapping[Any, Any]) -> Contents:
    entries = [*value.items()]  # at once, because another thread may change the dict behind a proxy
    return [*(key for key, _ in entries), *(item for _, item in entries)]


def _read_dict(value: dict[Any, Any]) -> Contents:
    """A subclass may have its own order, and may compute what `[]` returns."""
    keys = [*value]
    return [*keys, *map(dict.get, [value] * len(keys), keys, strict=False)]


def _write_dict(value: dict[Any, Any], contents: Contents) -> None:
    """Remove no key that can stay, since a loop over the dict would notice that."""
    keys, items = contents[: len(contents) // 2], contents[len(contents) // 2 :]
    present = [*value]
    for key in present[len(keys) :] if _are_same(present[: len(keys)], keys) else present:
        del value[key]
    for key, item in zip(keys, items, strict=True):
        value[key] = item  # noqa: PERF403 -- the `update` of a `Counter` would add
