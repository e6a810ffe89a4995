"""Decides whether a transaction function can run again with its arguments.

    an argument that is, or contains                before a restart
    ----------------------------------------------  ---------------------------------------------------------------
    an object of a table's model                    is changed back in place, as a rollback does for any record
    an iterator, such as a generator or a file      prevents the restart, because its items are gone
    another model, list, dict or set that changed   prevents it too. Other code may share the object, so changing it
                                                    back could undo what that code has done

A copy for each attempt would not do: the caller expects `add(order)` to save its own `order`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Final

from synod.base import UserError
from synod.framework.state import unsaved

from ._schema import Schema
from ._snapshot import Snapshot

_OBJECTS_MAX: Final = 10_000
"""More than one commit holds. It bounds the cost of a call that gets a large lookup table, or a whole file and a position in it."""


class Arguments:
    """The arguments of one call, as they were before its first attempt."""

    def __init__(self, function: str, values: Iterable[object], schemas: Iterable[Schema]) -> None:
        models = {schema.model for schema in schemas}
        self._function = function
        self._all = Snapshot(values, with_others=False, objects_max=_OBJECTS_MAX)
        self._records = Snapshot([value for value in self._all.objects if type(value) in models], with_others=True)

    def obstacle(self) -> UserError | None:
        """Return the error for a function that cannot run again, or None."""
        for value in self._all.others:
            if issubclass(type(value), Iterator | AsyncIterator):  # `isinstance` would evaluate a lazy object
                return self._error(
                    f"an iterator ({type(value).__name__}) among its arguments cannot be read twice",
                    "Pass a list, such as list(rows), or open the file inside the function.",
                )
        restorable = set(map(id, self._records.objects))
        for value in self._all.changed():
            if id(value) not in restorable:
                return self._error(
                    f"a {type(value).__name__} among its arguments was changed during the first attempt",
                    "Change a copy inside the function, and return your results.",
                )
        return None

    def restore(self) -> None:
        """Undo an attempt's changes to the records among the arguments."""
        self._records.restore()

    def _error(self, reason: str, advice: str) -> UserError:
        return unsaved(UserError, f"{self._function} cannot run again after a conflict, because {reason}", advice)
