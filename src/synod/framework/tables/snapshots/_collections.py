"""Merges a transaction function's changes to its private copies of dicts, lists and sets into the caller's objects.

An *attempt* is one run of the function, which runs again after a conflict. An attempt that is not committed must leave no trace in the
caller's objects. So each attempt gets private copies of the *loose* collections among the arguments, which are those that are not
inside a model. `_arguments` then makes a `Merge` for each copy that the attempt has changed. The caller's object is its *target*.

Other code may have changed the target meanwhile. If it has changed the same part, the function has worked with an outdated value. That
is a conflict like one over a record:

    the function has                       it conflicts with other code that has
    -------------------------------------  --------------------------------------------
    set or deleted a key of a dict         set or deleted that key
    added or removed a member of a set     added or removed that member
    only appended to a list                (nothing)
    changed a list in another way          done anything but append to that list

`_arguments` uses a merge in three steps:

1. It reserves the merge's `parts`, so that no other call changes them. See `_reservation`.
2. Before the commit, it asks `is_outdated`. If so, the function runs again.
3. After the commit, it calls `apply`. It is too late for a conflict now, so what other code has changed during the commit stays.
"""

# ruff: noqa: ANN401 -- a value can have any type

import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from synod.framework.conversion import READ_ONLY_MAPPINGS

from ._reservation import Part
from ._snapshot import Change, Contents, is_same, write_contents

type Original = Callable[[object], Any]
"""Returns the caller's object for a private copy. It returns any other value as it is."""

_ABSENT: Final = sentinel("_ABSENT")
"""Stands for the value of a key that a dict does not have."""


class Merge(Protocol):
    """The change of one private copy, which is to be repeated in the caller's object.

    Attributes:
        target: the caller's object.
        parts: what no other call may change between `is_outdated` and `apply`.
    """

    target: Any
    parts: set[Part]

    def is_outdated(self) -> bool:
        """Return whether other code has made a conflicting change to the target."""

    def apply(self) -> None:
        """Repeat the function's change in the target."""


class _DictMerge:
    """Sets and deletes the keys that the function has set and deleted."""

    def __init__(self, change: Change, original: Original) -> None:
        self.target = original(change.value)
        self._before = entries_of(list(map(original, change.before)))
        self._now = entries_of(list(map(original, change.now)))
        self._changed_keys = changed_keys(self._before, self._now)
        self.parts: set[Part] = {(id(self.target), key) for key in self._changed_keys}

    def _is_untouched(self, key: Any) -> bool:
        """Return whether the target still has what the function has found under a key."""
        return is_same(self.target.get(key, _ABSENT), self._before.get(key, _ABSENT))

    def is_outdated(self) -> bool:
        return not all(map(self._is_untouched, self._changed_keys))

    def apply(self) -> None:
        for key in self._changed_keys:
            if not self._is_untouched(key):
                continue
            if key in self._now:
                self.target[key] = self._now[key]
            else:
                del self.target[key]
        self._apply_order()

    def _apply_order(self) -> None:
        """Give the target's keys the order that they have in the copy, if the function has reordered them."""
        kept_keys = [key for key in self._before if key in self._now]
        if list(self._now)[: len(kept_keys)] == kept_keys:
            return
        for key in self._now:
            if key in self.target:
                self.target[key] = self.target.pop(key)  # moves the key to the end


class _SetMerge:
    """Adds and removes the members that the function has added and removed."""

    def __init__(self, change: Change, original: Original) -> None:
        self.target = original(change.value)
        before = set(map(original, change.before))
        now = set(map(original, change.now))
        self._added = now - before
        self._removed = before - now
        self.parts: set[Part] = {(id(self.target), member) for member in self._added | self._removed}

    def is_outdated(self) -> bool:
        return not (self._added.isdisjoint(self.target) and self._removed.issubset(self.target))

    def apply(self) -> None:
        self.target.difference_update(self._removed)
        self.target.update(self._added)


class _ListMerge:
    """Repeats the function's change to a list or a deque, and keeps what other code has appended."""

    def __init__(self, change: Change, original: Original) -> None:
        self.target = original(change.value)
        self._before = list(map(original, change.before))
        self._now = list(map(original, change.now))
        self._has_only_appended = _starts_with(self._now, self._before)
        self.parts: set[Part] = set() if self._has_only_appended else {(id(self.target), None)}

    def is_outdated(self) -> bool:
        return not self._has_only_appended and not _starts_with(list(self.target), self._before)

    def apply(self) -> None:
        old_length = len(self._before)
        if self._has_only_appended:
            self.target.extend(self._now[old_length:])
        elif not self.is_outdated():
            appended_by_others = list(self.target)[old_length:]
            write_contents(self.target, [*self._now, *appended_by_others])
        else:
            # Other code has rearranged the list during the commit, so the function's positions mean nothing any more.
            removed = _without(self._before, self._now)
            added = _without(self._now, self._before)
            kept = _without(list(self.target), removed)
            write_contents(self.target, [*kept, *added])


MERGE_BY_TYPE: Final[dict[type, Callable[[Change, Original], Merge]]] = {
    dict: _DictMerge,
    defaultdict: _DictMerge,
    OrderedDict: _DictMerge,
    Counter: _DictMerge,
    set: _SetMerge,
    list: _ListMerge,
    deque: _ListMerge,
}
"""The classes whose objects are copied. Their other subclasses are not, because those may do anything when they are changed."""


# -- which collections are copied ---------------------------------------------------------------------

_WRAPPERS: Final = frozenset({tuple, frozenset, types.SimpleNamespace, type({}.values()), type({}.items())})
"""The classes that only group other values, so that a copy serves as well as the original."""


def loose_collections(objects: Mapping[int, object], contents: Callable[[], dict[int, Contents]]) -> set[int]:
    """Return the IDs of the collections that can be copied without copying a model, whose identity matters.

    Args:
        objects: all objects in a snapshot of the arguments, by their IDs.
        contents: returns what each of these objects contains. It is called only if that is needed.
    """
    collections = {object_id for object_id, value in objects.items() if type(value) in MERGE_BY_TYPE}
    if not collections:
        return collections
    # An object is *pinned* if the function must get the object itself. So is everything inside it, at any depth.
    pinned = {
        object_id for object_id, value in objects.items() if object_id not in collections and not _is_wrapper(value)
    }
    if not pinned:
        return collections
    contents_by_id = contents()
    unvisited = list(pinned)
    while unvisited:
        item_ids = map(id, contents_by_id[unvisited.pop()])
        newly_pinned = (contents_by_id.keys() & item_ids) - pinned  # a snapshot has no entry for a number or a text
        pinned |= newly_pinned
        unvisited.extend(newly_pinned)
    return collections - pinned


def _is_wrapper(value: object) -> bool:
    """Return whether a value is one of the `_WRAPPERS`, a named tuple, or a read-only mapping."""
    is_named_tuple = isinstance(value, tuple) and hasattr(value, "_fields")
    return type(value) in _WRAPPERS or is_named_tuple or isinstance(value, READ_ONLY_MAPPINGS)


# -- comparing contents -------------------------------------------------------------------------------


def entries_of(contents: Contents) -> dict[Any, Any]:
    """Return the dict that has these contents. A snapshot lists all keys of a dict, and then all values."""
    key_count = len(contents) // 2
    return dict(zip(contents[:key_count], contents[key_count:], strict=True))


def changed_keys(before: dict[Any, Any], now: dict[Any, Any]) -> list[Any]:
    """Return the keys that were added or deleted, or have another value."""
    return [key for key in before | now if not is_same(now.get(key, _ABSENT), before.get(key, _ABSENT))]


def _starts_with(items: Contents, start: Contents) -> bool:
    return len(items) >= len(start) and all(map(is_same, items, start, strict=False))


def _without(items: Contents, unwanted: Contents) -> list[Any]:
    """Return the items that remain if each unwanted object is removed once. Objects are compared by identity."""
    left_to_remove = Counter(map(id, unwanted))
    kept = []
    for item in items:
        if left_to_remove.get(id(item), 0) > 0:
            left_to_remove[id(item)] -= 1
        else:
            kept.append(item)
    return kept
