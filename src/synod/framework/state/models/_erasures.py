"""Notices that a program erases a stored value which its model does not show.

A save usually compares the model with what was loaded, and keeps the stored value of each field that is unchanged (`_untouched`).
That is not enough for a *hidden* field, which has a stored value but shows an *empty* one: None, "", [] or {}. For example, a
validator may show None for a phone number that is no longer valid. After `user.phone = None`, the model equals the one that was
loaded, so the number would stay although the program has erased it. So the assignments to hidden fields are recorded:

1. When a model is loaded, `Erasures` finds the objects in it that have a hidden field, and listens to their assignments.
2. When the model is saved, `Erasures.applied` puts the empty value into the stored state, for each hidden field that was assigned.

Only empty values are treated in this way. Any other may stand for a value that only a newer release knows, such as "other" for a new
plan, and assigning it again must not overwrite that value.

    stored state   the dict of JSON values from which the model was loaded
    form           the JSON form of the model, as it was loaded. It may differ from the stored state.
    dumped         the part of the form for one object, which is the model itself or a model inside it. See `DumpedModel`.
    raw            the part of the stored state from which that object was loaded
"""

import copy
import weakref
from collections.abc import Iterator
from typing import Any, Final

from synod.framework.conversion import DumpedModel

from ._assignments import listen_to_assignments
from ._unknown_fields import origins, stored_names

_EMPTY: Final[tuple[object, ...]] = (None, "", [], {})


class Erasures:
    """Records the assignments that may erase a hidden field of one loaded model, for as long as this object exists.

    Args:
        form: the model's form, or None to record nothing.
        stored: the stored state.

    Attributes:
        assigned: the `id` of an object and the name of its attribute, for each assignment to an object with a hidden field. It is
            immutable, so that a nested transaction can keep the earlier set, and restore it after a rollback.
    """

    def __init__(self, form: object, stored: dict[str, Any]) -> None:
        self.assigned: frozenset[tuple[int, str]] = frozenset()
        self._watched: list[object] = []  # keeps the objects alive, so that no others get their IDs
        if form == stored:  # the usual case: the model shows all that is stored
            return
        for dumped, _raw, _field in _hidden_fields(form, stored):
            self._watched.append(dumped.source)
            _ROUTER.erasures_by_id[id(dumped.source)] = self
        if self._watched:
            classes = [type(watched) for watched in self._watched]
            listen_to_assignments(classes, _ROUTER)

    def applied(self, form: object, stored: dict[str, Any]) -> dict[str, Any]:
        """Return a copy of the stored state in which the erased fields are empty, or the state itself if there are none."""
        if not self.assigned:
            return stored
        result = copy.deepcopy(stored)
        hidden = list(_hidden_fields(form, result))  # finish the search before the loop changes what it searches
        for dumped, raw, field in hidden:
            attribute = dumped.spellings[field][-1]  # the other spellings are aliases
            if (id(dumped.source), attribute) in self.assigned:
                for name in stored_names(dumped, field, raw):
                    raw[name] = dumped[field]  # `raw` is a part of `result`
        return stored if result == stored else result


def _hidden_fields(form: object, stored: dict[str, Any]) -> Iterator[tuple[DumpedModel, dict[str, Any], str]]:
    """Yield `(dumped, raw, field)` for each hidden field, at any depth. `field` is its key in `dumped`."""
    for dumped, raw in origins(form, stored):
        for field, shown in dumped.items():
            if shown or shown not in _EMPTY:  # the first test is a shortcut. 0 and False are not empty
                continue
            if field not in dumped.spellings:  # the class does not declare it
                continue
            stored_name = stored_names(dumped, field, raw)[0]
            if raw.get(stored_name) not in _EMPTY:
                yield dumped, raw, field


class _Router:
    """Hears the assignments to all objects, and passes each on to the `Erasures` that watches its object, if any.

    `_assignments` can also report to a *watcher* of a single object. But an object has only one watcher, which each trial save
    replaces, so the later assignments would be missed.
    """

    def __init__(self) -> None:
        # By the `id` of a watched object. An entry disappears with its `Erasures`.
        self.erasures_by_id: weakref.WeakValueDictionary[int, Erasures] = weakref.WeakValueDictionary()

    def note(self, target: object, name: str) -> None:
        """Note that the attribute `name` of `target` has been assigned."""
        erasures = self.erasures_by_id.get(id(target))
        if erasures is not None:
            erasures.assigned |= {(id(target), name)}


_ROUTER: Final = _Router()
