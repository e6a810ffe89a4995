"""Gives a transaction function that runs again its arguments as they were, or refuses the restart.

    what the arguments contain                                  before a restart
    ----------------------------------------------------------  -------------------------------------------------------
    an object of a table's model, or of a model nested in it    it is changed back in place, with all that it contains
    a dict with other values, or a list in another order        likewise
    an iterator, or a file that can be read                     the restart is refused, because its items are gone
    any other change, such as an item added to a list           it is refused too. Other code may share that object as
                                                                a queue or for results, and would lose its changes

A copy for each attempt would not do: the caller expects `add(order)` to save its own `order`.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any, Final

from synod.base import UserError
from synod.framework.state import unsaved

from ._schema import Schema
from ._snapshot import Change, Snapshot

_OBJECTS_MAX: Final = 10_000
"""More than one commit holds. It bounds the cost of a call that gets a large lookup table, or a whole file and a position in it."""


class Arguments:
    """The arguments of one call, as they were before its first attempt."""

    def __init__(self, function: str, values: Iterable[object], schemas: Iterable[Schema]) -> None:
        self._function = function
        self._all = Snapshot(values, with_others=False, objects_max=_OBJECTS_MAX)
        classes = {kind for schema in schemas for kind in schema.classes} if self._all.objects else ()
        records = [value for value in self._all.objects.values() if type(value) in classes]
        self._records = Snapshot(records, with_others=True)

    def obstacle(self) -> UserError | None:
        """Return the error for a function that cannot run again, or None."""
        for value in self._all.others:
            if _is_read_once(value):
                return self._error(
                    f"an iterator or a file ({type(value).__name__}) among its arguments cannot be read twice",
                    "Read it before the call, as with list(rows), or open the file inside the function.",
                )
        for change in self._all.changes():
            if id(change.value) not in self._records.objects and not _has_same_members(change):
                return self._error(
                    f"a {type(change.value).__name__} among its arguments was changed during the first attempt",
                    "Change a copy inside the function, and return your results.",
                )
        return None

    def restore(self) -> None:
        """Undo the changes of an attempt that has left no `obstacle`."""
        self._all.restore()
        self._records.restore()

    def _error(self, reason: str, advice: str) -> UserError:
        return unsaved(UserError, f"{self._function} cannot run again after a conflict, because {reason}", advice)


def _is_read_once(value: Any) -> bool:  # noqa: ANN401 -- any argument
    """An upload or a temporary file is no iterator, but wraps one."""
    with contextlib.suppress(Exception):  # most objects have no such method, and a closed file raises an error
        if not value.readable():
            return False
    with contextlib.suppress(Exception):  # a lazy object may fail to load itself
        return isinstance(value, Iterator | AsyncIterator) or (hasattr(value, "read") and hasattr(value, "seek"))
    return False


def _has_same_members(change: Change) -> bool:
    if isinstance(change.value, dict):
        return set(change.value) == set(change.before[: len(change.before) // 2])
    return isinstance(change.value, list) and sorted(map(id, change.now)) == sorted(map(id, change.before))
