"""Refuses a write that changes a result of `state_of` as if that would save it. The first row that matches applies.

    the write has changed a copy, and                                 it
    ----------------------------------------------------------------  ---------------------------------------------------
    has called or sent a function, or changed a record or a database  succeeds: it may have passed the copy on
    has made the copy its own state                                   succeeds
    has changed a number in it, or added to a list                    fails: this is half of a transfer
    has changed its own state                                         succeeds: it may have built its response
    has used its own state, and only hidden values of the copy        succeeds: a repeated request finds nothing to change
    anything else                                                     fails

A number or a list that the copy lacks counts as empty if the write's own state has it: the key may be a new recipient.
A change that succeeds may still be a mistake, so it is logged once for each class.
"""

import contextlib
import copy
import json
import logging
from collections.abc import Iterator
from typing import Final

from synod.framework._work import UnsavedChange
from synod.framework.conversion import Mismatch, dump
from synod.framework.state import unsaved
from synod.framework.state.models import WorkingCopy

_log = logging.getLogger("synod.state")

_ADVICE: Final = (
    "Change the write's own key through synod.state(), and another key by awaiting a function with @app.writes(key=...). "
    "To build a result, change a copy.deepcopy() of it."
)

_warned: Final[set[tuple[str, type]]] = set()


class Copy:
    """A state that a write has read, as the handler got it. `encoded` is what a dict was parsed from."""

    def __init__(self, key: str, value: object, encoded: bytes) -> None:
        self._key, self._value, self._encoded, self._model = key, value, encoded, value
        if not isinstance(value, dict):
            with contextlib.suppress(Exception):  # a model may hold anything
                if (original := copy.deepcopy(value)) == value:
                    self._model = original

    def check(self, service: str, own: WorkingCopy | None, *, has_other_effects: bool) -> None:
        """Raise `UnsavedChange` as the table says. `own` is the state of the write's key."""
        original = json.loads(self._encoded) if isinstance(self._value, dict) else self._model
        if original is self._value or original == self._value:
            return
        if not has_other_effects and self._is_lost(_form_of(original), _form_of(self._value), own):
            cause = f"a write changed the result of state_of({self._key!r:.200}), which is a copy"
            raise unsaved(UnsavedChange, cause, _ADVICE)
        if (kind := (service, type(self._value))) not in _warned:
            _warned.add(kind)
            _log.warning(
                "%s: a write changed the result of state_of(%.200r). That is a copy, so the change was not saved. %s",
                *(service, self._key, _ADVICE),
            )

    @staticmethod
    def _is_lost(before: object, after: object, own: WorkingCopy | None) -> bool:
        if before == after:  # only an attribute that is not stored
            return False
        if own is None or not own.is_used:
            return True
        state = json.loads(own.encoded())
        if isinstance(before, dict) and isinstance(after, dict):
            if after and after.items() <= state.items():
                return False
            before = {name: type(state[name])() for name in after.keys() & state.keys()} | before
        changes = [*_changed_values(before, after)]
        if any(_is_transfer(old, new) for old, new in changes):
            return True
        return not own.has_unsaved_value and any(new not in (None, "") for _, new in changes)


def _form_of(value: object) -> object:
    try:
        return dump(value)
    except Mismatch:
        return None


def _changed_values(before: object, after: object) -> Iterator[tuple[object, object]]:
    """Yield each old value with its new one. An absent value is None."""
    if isinstance(before, dict) and isinstance(after, dict):
        for name in before.keys() | after.keys():
            yield from _changed_values(before.get(name), after.get(name))
    elif before != after:
        yield before, after


def _is_transfer(old: object, new: object) -> bool:
    if isinstance(old, list) and isinstance(new, list):
        return len(new) > len(old)
    return _is_number(old) and _is_number(new)


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
