"""Notices that a program erases a value which its model does not show.

A validator may show None for a stored phone number that is no longer valid. After `user.phone = None`, the model equals the one
that was loaded, so `_untouched` would keep the number. An assigned None, "", [] or {} is therefore stored. Any other value may
stand for one that only a newer release knows, such as "other" for a new plan, and assigning it again changes nothing.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Iterator
from typing import Any, Final

from synod.framework.conversion import DumpedModel

from ._assignments import listen_to_assignments
from ._unknown_fields import origins, stored_names

_EMPTY: Final[tuple[object, ...]] = (None, "", [], {})


class Erasures:
    """Watches the objects of a loaded model that hide a stored value, for as long as this object exists.

    Attributes:
        assigned: the ID of an object and the name of its attribute, for each assignment to such an object.
    """

    def __init__(self, form: object, stored: dict[str, Any]) -> None:
        self.assigned: frozenset[tuple[int, str]] = frozenset()
        self._watched = [] if form == stored else [record.source for record, _, _ in _hidden(form, stored)]
        if self._watched:
            listen_to_assignments(map(type, self._watched), _ROUTER)
            _ROUTER.owners.update(dict.fromkeys(map(id, self._watched), self))

    def applied(self, form: object, stored: dict[str, Any]) -> dict[str, Any]:
        """Return a copy of the stored state without the values that were erased, or the state itself if there are none."""
        if not self.assigned:
            return stored
        result = copy.deepcopy(stored)
        for record, raw, key in [*_hidden(form, result)]:
            if (id(record.source), record.spellings[key][-1]) in self.assigned:
                raw.update(dict.fromkeys(stored_names(record, key, raw), record[key]))
        return stored if result == stored else result


class _Router:
    """One listener for all objects. A watcher would not do, because each trial save replaces the model's watcher."""

    def __init__(self) -> None:
        self.owners: weakref.WeakValueDictionary[int, Erasures] = weakref.WeakValueDictionary()

    def note(self, target: object, name: str) -> None:
        if (owner := self.owners.get(id(target))) is not None:
            owner.assigned |= {(id(target), name)}


_ROUTER: Final = _Router()


def _hidden(form: object, stored: dict[str, Any]) -> Iterator[tuple[DumpedModel, dict[str, Any], str]]:
    """Yield each field that shows nothing although it has a stored value, with its object and that object's dict."""
    for record, raw in origins(form, stored):
        for key, item in record.items():
            is_empty = not item and item in _EMPTY and key in record.spellings
            if is_empty and raw.get(stored_names(record, key, raw)[0]) not in _EMPTY:
                yield record, raw, key
