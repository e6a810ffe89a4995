"""Merges what the last attempt has done to its private copies of dicts, lists and sets into the caller's objects.

Other code may have changed the caller's object meanwhile. If it has changed the same part, the function has worked with an
outdated value. That is a conflict like one over a record, and is found before the commit.

    the function has                       it conflicts with other code that has
    -------------------------------------  --------------------------------------------
    set or deleted a key of a dict         set or deleted that key
    added or removed a member of a set     added or removed that member
    only appended to a list                (nothing)
    changed a list in another way          done anything but append to that list
"""

# ruff: noqa: ANN401 -- a value can have any type

from __future__ import annotations

import asyncio
import threading
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Mapping
from concurrent.futures import Future
from typing import Any, Final

from ._snapshot import Change, Contents, is_same, write_contents

_COPIED: Final = frozenset({dict, defaultdict, OrderedDict, Counter, list, deque, set})
"""Not their other subclasses, which may do anything when they are changed."""

_WRAPPERS: Final = frozenset({tuple, frozenset, types.SimpleNamespace, type({}.values()), type({}.items())})

Part = tuple[int, Hashable]
"""The ID of a collection, and one of its keys or members."""


def loose_collections(objects: Mapping[int, object], contents: Callable[[], dict[int, Contents]]) -> set[int]:
    """Return the IDs of the collections that can be copied without copying a model, whose identity matters."""
    if not (loose := {number for number, value in objects.items() if type(value) in _COPIED}):
        return loose
    fixed = {number for number, value in objects.items() if number not in loose and not _is_wrapper(value)}
    parts, pending = contents() if fixed else {}, [*fixed]
    while pending:
        inner = (parts.keys() & map(id, parts[pending.pop()])) - fixed
        fixed |= inner
        pending += inner
    return loose - fixed


def _is_wrapper(value: object) -> bool:
    return type(value) in _WRAPPERS or (isinstance(value, tuple) and hasattr(value, "_fields"))


def entries_of(contents: Contents) -> dict[Any, Any]:
    """Return the dict that has these contents."""
    return dict(zip(contents[: len(contents) // 2], contents[len(contents) // 2 :], strict=True))


def changed_keys(before: dict[Any, Any], now: dict[Any, Any]) -> list[Any]:
    """Return the keys that were added or deleted, or have another value."""
    return [key for key in before | now if not is_same(now.get(key, ...), before.get(key, ...))]


class Merge:
    """The change of one copy. `original` returns the caller's object for a copy."""

    def __init__(self, change: Change, original: Callable[[object], Any]) -> None:
        target = self.target = original(change.value)
        before, now = self._before, self._now = [*map(original, change.before)], [*map(original, change.now)]
        self._keys: list[Any]
        if isinstance(target, dict):
            self._old, self._new = entries_of(before), entries_of(now)
            self._keys = changed_keys(self._old, self._new)
        elif isinstance(target, set):
            self._old, self._new = dict.fromkeys(before), dict.fromkeys(now)
            self._keys = [*self._old.keys() ^ self._new.keys()]
        else:
            self._keys = [] if _starts_with(now, before) else [None]

    @property
    def parts(self) -> set[Part]:
        """What no other call may change between `is_outdated` and `apply`."""
        return {(id(self.target), key) for key in self._keys}

    def _is_unchanged(self, key: Any) -> bool:
        if isinstance(self.target, dict):
            return is_same(self.target.get(key, ...), self._old.get(key, ...))
        if isinstance(self.target, set):
            return (key in self.target) == (key in self._old)
        return _starts_with([*self.target], self._before)

    def is_outdated(self) -> bool:
        """Return whether other code has made a conflicting change."""
        return not all(map(self._is_unchanged, self._keys))

    def apply(self) -> None:
        """Change the caller's object. What other code has changed during the commit stays."""
        target = self.target
        if isinstance(target, dict):
            self._apply_to_dict(target)
        elif isinstance(target, set):
            target.difference_update(self._old.keys() - self._new.keys())
            target.update(self._new.keys() - self._old.keys())
        elif not self._keys:
            target.extend(self._now[len(self._before) :])
        elif not self.is_outdated():
            write_contents(target, [*self._now, *[*target][len(self._before) :]])
        else:
            kept = _without([*target], _without(self._before, self._now))
            write_contents(target, [*kept, *_without(self._now, self._before)])

    def _apply_to_dict(self, target: dict[Any, Any]) -> None:
        for key in filter(self._is_unchanged, self._keys):
            if key in self._new:
                target[key] = self._new[key]
            else:
                del target[key]
        stayed = [key for key in self._old if key in self._new]
        if stayed != [*self._new][: len(stayed)]:  # the function has changed the order
            for key in self._new:
                if key in target:
                    target[key] = target.pop(key)


def _starts_with(items: Contents, start: Contents) -> bool:
    return len(items) >= len(start) and all(map(is_same, items, start, strict=False))


def _without(items: Contents, unwanted: Contents) -> list[Any]:
    counts, kept = Counter(map(id, unwanted)), []
    for item in items:
        counts[id(item)] -= 1
        if counts[id(item)] < 0:
            kept.append(item)
    return kept


_lock: Final = threading.RLock()  # the garbage collector may end a call at any moment
_reserved: Final[set[Part]] = set()
_waiting: Final[dict[Reservation, tuple[set[Part], Future[None]]]] = {}


class Reservation:
    """Keeps the other calls of this process from merging into some parts. Always `release` it."""

    def __init__(self) -> None:
        self._parts: set[Part] = set()

    async def take(self, parts: set[Part]) -> None:
        """Reserve all parts at once. It holds none while it waits, so two calls cannot wait for each other."""
        with _lock:
            if _reserved.isdisjoint(parts - self._parts):
                self._hold(parts)
                return
            self.release()
            _waiting[self] = parts, (turn := Future[None]())
        await asyncio.shield(asyncio.wrap_future(turn))

    def _hold(self, parts: set[Part]) -> None:
        self._parts |= parts
        _reserved.update(parts)

    def release(self) -> None:
        """Hand the parts to the calls that have waited longest. To wake all of them would take quadratic time."""
        with _lock:
            _waiting.pop(self, None)
            if not self._parts:
                return
            _reserved.difference_update(self._parts)
            self._parts = set()
            for other, (parts, turn) in _waiting.copy().items():
                if _reserved.isdisjoint(parts) and _waiting.pop(other, None) is not None:
                    other._hold(parts)  # noqa: SLF001 -- the same class
                    turn.set_result(None)
