"""Converts one argument or the result of a function."""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
import json
from typing import Any

from ._compare import differences, dropped_fields
from ._constraints import Constraint
from ._details import Details, details_of, with_details
from ._dump import PLAIN, CollidingKeys, Mismatch, are_plain, dump
from ._load import load
from ._round_trip import checked_form
from ._warnings import warn_once


class Argument:
    """The conversion of one argument or result.

    Args:
        function: the function, which warnings name.
        name: the parameter's name, or "result".
        kind: its type.
        annotation: its type with `Annotated`, or None if it has no annotation.
    """

    def __init__(self, function: object, name: str, *, kind: object, annotation: object) -> None:
        self.kind = kind
        self._function = function
        self._name = name
        self._is_annotated = annotation is not None
        # A result is converted when its function has run, which is too late to refuse it.
        self._constraint = Constraint(function, name, None if name == "result" else annotation)

    def dump(self, value: object) -> tuple[Any, Details]:
        """Return the JSON form and the details of a value that `json.dumps` rejects, or raise `Mismatch`."""
        place = (self._name,)
        form = dump(value, place)
        details = details_of(value, self._function, self._name, with_unset=True)

        def restore(loaded: object) -> object:
            loaded = with_details(loaded, self._function, self._name, details)
            self._check_constraint(loaded)
            return loaded

        return checked_form(value, form, self.kind, place, owner=self._function, restore=restore), details

    def load(self, form: object, details: Details) -> Any:
        """Return the value for a result of `dump`, which another release may have made, or raise `Mismatch`."""
        value = load(form, self.kind, (self._name,))
        with contextlib.suppress(Mismatch):  # a new field's default need not have a JSON form
            for kind, field in dropped_fields(form, dump(value)):
                warn_once(
                    self._function,
                    self._name,
                    f"arrived with the field {field[:100]!r}, which {kind.__name__} lacks, so it was ignored. Deploy "
                    "a field one release before its senders, and keep its old name as an alias",
                )
        return with_details(value, self._function, self._name, details)

    def check_stored(self, form: object) -> None:
        """Raise `Mismatch` unless a stored form fits the type, and the type has a place for each of its fields."""
        value, dropped = load(form, self.kind, (self._name,)), None
        with contextlib.suppress(Mismatch):
            dropped = next(dropped_fields(form, dump(value)), None)
        if dropped is not None:
            raise Mismatch(
                (self._name,), f"{dropped[0].__name__} has no field {dropped[1]!r:.100}, which would be ignored"
            )

    def check_plain(self, value: object) -> None:
        """Check a value that `json.dumps` accepts. Raise `Mismatch` if a part would be lost, and warn of other changes."""
        if not self._is_annotated:
            self._check_keys(value)
            return
        received = value if type(value) in PLAIN else json.loads(json.dumps(value))
        with contextlib.suppress(RecursionError):  # JSON may be nested more deeply than a comparison can follow
            if received is not value and repr(received) != repr(value):  # mere lists and dicts need no conversion
                self._check_keys(value)
                received = self.load_plain(received)
                for problem in differences(value, received, self._function, self._name):
                    warn_once(*problem)
        self._check_constraint(received)

    def _check_constraint(self, value: object) -> None:
        if violations := self._constraint.violations(value):
            raise Mismatch((self._name,), violations[0][1])

    def _check_keys(self, value: object) -> None:
        if type(value) not in PLAIN and not (isinstance(value, list | tuple) and are_plain(value)):
            json.loads(json.dumps(value), object_pairs_hook=self._members)

    def _members(self, pairs: list[tuple[str, object]]) -> dict[str, object]:
        members = dict(pairs)
        if len(members) < len(pairs):
            raise CollidingKeys((self._name,))
        return members

    def load_plain(self, form: object) -> Any:
        """Return JSON with the annotated dict keys, tuples and enums, or unchanged if it does not fit."""
        if self.kind is not Any and self.kind is not type(form):
            with contextlib.suppress(TypeError, ValueError):
                value = load(form, self.kind)
                if json.dumps(value) == json.dumps(form):
                    return value
        return form
