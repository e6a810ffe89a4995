"""Checks the constraints that loading ignores: `Annotated` in plain dataclasses and in the signatures of functions.

Loading must ignore them, because a stored record may be older than its constraint. For the same reason, a save is refused only
for a violation that the stored record does not have already. So an overdrawn account can still receive a payment.
"""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
import dataclasses
import functools
import typing
from collections import Counter
from collections.abc import Iterator
from typing import Annotated, Any

from synod.runtime.annotations import aliased_types, field_types

from ._dump import DumpedModel, Mismatch, Place, are_plain, dump, is_model
from ._fields import has_parameters
from ._load import load, misfits
from ._warnings import warn_once


class Constraint:
    """The constraints in the annotation of one field or argument, if it has any."""

    def __init__(self, owner: object, name: str, annotation: Any) -> None:
        self._adapter: Any = None
        try:
            if _has_constraints(annotation, ()):
                import pydantic

                self._adapter = pydantic.TypeAdapter(annotation)
                self._has_constrained_arguments = _has_constrained_arguments(annotation, ())
        except ImportError, NameError, TypeError, RuntimeError:
            warn_once(owner, name, "has an annotation whose constraints cannot be checked. Use a pydantic model")

    def __bool__(self) -> bool:
        """Return whether there is anything to check."""
        return self._adapter is not None

    def violations(self, value: object) -> list[tuple[str, str]]:
        """Return the type and the message of each of pydantic's errors. Pass a copy, because a validator may change it."""
        if self._adapter is None or value is None or not (errors := self._errors(value)):
            return []
        with contextlib.suppress(ValueError):  # a type such as `Base64Bytes` reads only what its serializer writes
            if not self._errors(self._adapter.dump_python(value, round_trip=True, warnings=False)):
                return []
        return errors

    def _errors(self, value: object) -> list[tuple[str, str]]:
        import pydantic

        try:
            # pydantic does not look into an object, and its class does not know the arguments.
            if self._has_constrained_arguments:
                value = self._adapter.dump_python(value, round_trip=True, warnings=False)
            self._adapter.validate_python(value)
        except pydantic.ValidationError as error:
            return [(item["type"], item["msg"]) for item in error.errors()]
        except Exception:  # noqa: BLE001 -- a parser of raw input may fail in any way for its own result
            return []
        return []


def check_constraints(form: Any, kind: type, *, stored: dict[str, Any]) -> None:
    """Raise `Mismatch` if the result of a `dump` violates a constraint more often than the state that it replaces."""
    is_constrained = any(_constraints_of(record.source.__class__) for _, record in _records(form, ()))
    if (is_constrained or has_parameters(kind)) and (found := [*_violations(form, kind)]):
        allowed = Counter(rule for rule, _ in (_violations(stored, kind) if stored else ()))
        for rule, error in found:
            if not allowed[rule]:
                raise error
            allowed[rule] -= 1


def has_violations(form: Any, kind: type) -> bool:
    """Return whether the result of a `dump` violates a constraint that loading ignores."""
    try:
        check_constraints(form, kind, stored={})
    except Mismatch:
        return True
    return False


def _violations(form: Any, kind: type) -> Iterator[tuple[object, Mismatch]]:
    """Yield each violated rule with its error. Like pydantic, this does not check a default."""
    try:
        loaded = dump(load(form, kind))
    except Mismatch:  # such as a stored state that `put` replaces because it does not fit
        return
    yield from misfits(form, kind)
    for place, record in _records(loaded, ()):
        owner = record.source.__class__
        for field, constraint in _constraints_of(owner):
            item = getattr(record.source, field.name, None)
            for name, message in constraint.violations(item):
                if (item == field.default) is not True:
                    yield (owner, field.name, name), Mismatch((*place, field.name), message)


def _records(form: Any, place: Place) -> Iterator[tuple[Place, DumpedModel]]:
    if isinstance(form, DumpedModel):
        yield place, form
    if isinstance(form, dict) and not are_plain(form.values()):
        for key, item in form.items():
            yield from _records(item, (*place, key))
    elif isinstance(form, list) and not are_plain(form):
        for index, item in enumerate(form):
            yield from _records(item, (*place, index))


@functools.lru_cache(maxsize=1024)
def _constraints_of(kind: Any) -> list[tuple[dataclasses.Field[Any], Constraint]]:
    """Return the fields of a dataclass that have constraints, or nothing for a class that validates itself."""
    constraints = []
    if not hasattr(kind, "__pydantic_validator__"):
        with contextlib.suppress(NameError):  # only pydantic can load such a class, and it checks the constraints
            hints = field_types(kind, include_extras=True)
            for field in dataclasses.fields(kind):
                hint: Any = hints[field.name]
                if type(field.default).__name__ == "FieldInfo":
                    hint = Annotated[hint, field.default]
                if constraint := Constraint(kind, field.name, hint):
                    constraints.append((field, constraint))
    return constraints


def is_constraint(item: object) -> bool:
    """Whether an item of `Annotated` comes from pydantic or annotated-types."""
    return any(base.__module__.startswith(("pydantic", "annotated_types")) for base in type(item).__mro__)


def _has_constrained_arguments(kind: object, outer: tuple[object, ...]) -> bool:
    """Whether a type contains a generic dataclass such as `Page[PositiveInt]`."""
    if is_model(typing.get_origin(kind)):
        return _has_constraints(kind, ())
    parts = () if kind in outer else (*typing.get_args(kind), *aliased_types(kind))
    return any(_has_constrained_arguments(part, (*outer, kind)) for part in parts)


def _has_constraints(kind: Any, outer: tuple[object, ...]) -> bool:
    if kind in outer or is_model(kind):
        return False
    if any(map(is_constraint, getattr(kind, "__metadata__", ()))):
        return True
    parts = [*typing.get_args(kind), *aliased_types(kind)]
    if isinstance(origin := typing.get_origin(kind) or kind, type) and hasattr(origin, "__total__"):
        with contextlib.suppress(NameError):
            parts += field_types(origin, include_extras=True).values()
    return any(part is not None and _has_constraints(part, (*outer, kind)) for part in parts)
