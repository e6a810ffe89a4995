"""Observes who assigns the fields of the dataclasses and models among a call's arguments.

    a field was assigned by                                    after a conflict
    ---------------------------------------------------------  ----------------------------------------------------
    the function alone, including its tasks and threads        the field gets its value back
    other code, or both                                        the field stays, and `Arguments` makes a copy
    the function, and another running call has the object too  likewise, because that call may rely on the new value
    the function, and a private or cached value has changed    likewise, because a half of that cannot be undone

Records are left to `GivenRecords`.
"""

import contextlib
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from synod.framework.conversion import attribute_names, is_model
from synod.framework.state.models import listen_to_assignments

from ._snapshot import Change


class AssignedFields:
    """The assignments to some objects during one call. Always `close` it.

    Args:
        objects: those among them that are models are observed.
        is_own: returns whether the calling code belongs to the call's current attempt.
    """

    def __init__(self, objects: list[object], is_own: Callable[[], bool]) -> None:
        kinds = {kind for kind in set(map(type, objects)) if is_model(kind)}
        self._models = {id(model): model for model in objects if type(model) in kinds}
        self._set_at_call = {number: _fields_set(model).copy() for number, model in self._models.items()}
        self._hidden = self._hidden_values()  # kept, so that their IDs are not reused
        self._hidden_marks = _marks(self._hidden)
        self._is_own = is_own
        self._own: defaultdict[int, set[str]] = defaultdict(set)  # by the ID of a model, like the next one
        self._foreign: defaultdict[int, set[str]] = defaultdict(set)
        for kind in kinds:
            with contextlib.suppress(TypeError, AttributeError):  # a compiled class cannot report, and gets copied
                listen_to_assignments([kind], _calls)
        _calls.add(self, self._models)

    def note(self, model: object, name: str) -> None:
        """Note an assignment of the calling code, in any thread."""
        if not isinstance(getattr(type(model), name, None), property):  # a setter makes assignments of its own
            (self._own if self._is_own() else self._foreign)[id(model)].add(name)

    def has_assigned(self, model: object) -> bool:
        """Return whether the function may have assigned a field of a model. Only a class that reports shows that it has not."""
        return id(model) in self._own or id(model) not in self._foreign

    def _hidden_values(self) -> list[object]:
        """Return the attributes that are no fields. A cached one may be computed from the fields of another model."""
        values: list[object] = []
        for model in self._models.values():
            fields = _fields(model)
            values += [value for name, value in [*getattr(model, "__dict__", {}).items()] if name not in fields]
            if hasattr(type(model), "__pydantic_private__"):
                values += (getattr(model, "__pydantic_private__", None) or {}).values()
        return values

    def _has_hidden_change(self) -> bool:
        return _marks(self._hidden_values()) != self._hidden_marks

    def _undoable(self, model: object) -> set[str]:
        if _calls.of(model) != {self}:
            return set()
        own = self._own.get(id(model), set()) - self._foreign.get(id(model), set())
        return own if own and own <= _fields(model) else set()

    def remaining(self, changes: Iterable[Change]) -> Iterator[Change]:
        """Yield what `undo` would leave of some changes."""
        if self._has_hidden_change():
            yield from changes
            return
        for change in changes:
            if (rest := change.without(self._undoable(change.value))) is not None:
                yield rest

    def undo(self, changes: Iterable[Change]) -> None:
        """Undo the function's own assignments, given all changes since the call."""
        if self._has_hidden_change():
            return
        by_id = {id(change.value): change for change in changes}
        for number in [*self._own]:
            model = self._models[number]
            names = self._undoable(model)
            _fields_set(model).difference_update(names - self._set_at_call[number])
            kept = _fields(model) - names
            if number in by_id and (change := by_id[number].without(kept)) is not None:
                change.undo()

    def close(self) -> None:
        """Stop observing."""
        _calls.remove(self, self._models)


class _RunningCalls:
    """Passes each assignment to the calls that have its object among their arguments."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector may end a call at any moment
        self._by_object: dict[int, set[AssignedFields]] = {}

    def add(self, call: AssignedFields, ids: Iterable[int]) -> None:
        for number in ids:
            with self._lock:
                self._by_object.setdefault(number, set()).add(call)

    def remove(self, call: AssignedFields, ids: Iterable[int]) -> None:
        for number in ids:
            with self._lock:
                self._by_object[number].remove(call)
                if not self._by_object[number]:
                    del self._by_object[number]

    def of(self, target: object) -> set[AssignedFields]:
        return set(self._by_object.get(id(target), ()))

    def note(self, target: object, name: str) -> None:
        if id(target) in self._by_object:
            for call in self.of(target):
                call.note(target, name)


_calls: Final = _RunningCalls()


def _marks(values: list[object]) -> list[tuple[int, int]]:
    """Return the ID and the length of each value. Its items are not read, because it may be a large cache."""
    return [(id(value), len(value) if isinstance(value, list | dict | set) else 0) for value in values]


def _fields(model: object) -> set[str]:
    kind: type = type(model)
    return set(attribute_names(kind))


def _fields_set(model: object) -> set[str]:
    """Return the set of the fields that pydantic's `exclude_unset` keeps."""
    return getattr(model, "model_fields_set", set()) if hasattr(type(model), "model_fields_set") else set()
