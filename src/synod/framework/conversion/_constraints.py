"""Checks the constraints that loading ignores: `Annotated` in plain dataclasses and in the signatures of functions."""

# ruff: noqa: ANN401 -- a value can have any type

from __future__ import annotations

import contextlib
import dataclasses
import functools
import typing
from typing import Annotated, Any

from synod.runtime.annotations import aliased_types

from ._dump import is_model
from ._warnings import warn_once


class Constraint:
    """The constraints in the annotation of one field or argument, if it has any."""

    def __init__(self, owner: object, name: str, annotation: Any) -> None:
        self._warn = functools.partial(warn_once, owner, name)
        self._adapter: Any = None
        try:
            if _has_constraints(annotation, ()):
                import pydantic

                self._adapter = pydantic.TypeAdapter(annotation)
        except ImportError, NameError, TypeError, RuntimeError:
            self._warn("has an annotation whose constraints cannot be checked. Use a pydantic model")

    def check(self, value: object) -> None:
        """Warn if a value violates the constraints. Pass a copy, because a validator may change it."""
        if self._adapter is not None and value is not None:
            try:
                self._adapter.validate_python(value)
            except Exception:  # noqa: BLE001 -- a validator may raise anything
                self._warn("violates a constraint of its annotation. To refuse such values, use a pydantic model")


@functools.lru_cache(maxsize=1024)
def field_constraints(kind: Any) -> dict[str, Constraint]:
    """Return the constraints of a dataclass by field, or nothing for a class that validates itself."""
    constraints = {}
    if not hasattr(kind, "__pydantic_validator__"):
        with contextlib.suppress(NameError):  # only pydantic can load such a class, and it checks the constraints
            names = {name: item for name, item in vars(kind).items() if isinstance(item, type)}
            hints = typing.get_type_hints(kind, localns=names | {kind.__name__: kind}, include_extras=True)
            for field in dataclasses.fields(kind):
                hint: Any = hints[field.name]
                if type(field.default).__name__ == "FieldInfo":
                    hint = Annotated[hint, field.default]
                constraints[field.name] = Constraint(kind, field.name, hint)
    return constraints


def _has_constraints(kind: Any, outer: tuple[object, ...]) -> bool:
    if kind in outer or is_model(kind):
        return False
    for item in getattr(kind, "__metadata__", ()):
        if any(base.__module__.startswith(("pydantic", "annotated_types")) for base in type(item).__mro__):
            return True
    parts = [*typing.get_args(kind), *aliased_types(kind)]
    if isinstance(kind, type) and hasattr(kind, "__total__"):
        with contextlib.suppress(NameError):
            parts += typing.get_type_hints(kind, include_extras=True).values()
    return any(part is not None and _has_constraints(part, (*outer, kind)) for part in parts)
