"""Describes annotations as two sets of facts, so that two releases can be compared without the code of the older one.

A release reads all values of another if it *accepts* at least the same, and *requires* at most the same. A difference
proves nothing: it is only a reason to try the stored values.
"""

# ruff: noqa: ANN401 -- an annotation can be anything

import contextlib
import dataclasses
import enum
import inspect
import re
import types
import typing
from typing import Any

from synod.runtime.annotations import aliased_types

from ._fields import class_fields


class Outline:
    """The facts about some parameters.

    Attributes:
        accepts: the names and types that a value may have.
        requires: the names that it must have, and its constraints and validators.
        secrets: the parameters and fields whose values are secret.
    """

    def __init__(self) -> None:
        self.accepts: set[str] = set()
        self.requires: set[str] = set()
        self.secrets: set[str] = set()
        self._first_paths: dict[object, str] = {}

    def add(self, kind: Any, path: str, names: tuple[str, ...]) -> None:
        """Add a type. `names` are those of the closest parameter or field."""
        origin, inner = typing.get_origin(kind) or kind, typing.get_args(kind)
        if hasattr(origin, "get_secret_value"):
            self.secrets.update(names)
        if origin is typing.Annotated:
            self.requires.update(f"{path} {_rule(rule)}" for rule in inner[1:])
            self.add(inner[0], path, names)
        elif origin in (typing.Union, types.UnionType):
            for option in inner:
                self.add(option, path, names)
        elif origin is typing.Literal or isinstance(origin, enum.EnumType):
            self.accepts.update(f"{path} = {getattr(choice, 'value', choice)!r}" for choice in inner or kind)
        else:
            if not self._add_definition(origin, path, names):
                self.accepts.add(f"{path} is {getattr(origin, '__name__', type(origin))} of {len(inner)}")
            for index, item in enumerate(inner):
                self.add(item, f"{path}[{index}]", names)

    def _add_definition(self, kind: Any, path: str, names: tuple[str, ...]) -> bool:
        """Add an alias, or a class with fields. Return False for another type."""
        alias, fields = next(iter(aliased_types(kind)), None), class_fields(kind)
        if not (alias or fields):
            return False
        is_wrapper = alias or getattr(kind, "__pydantic_root_model__", False)  # its secrets have the outer names
        if kind in self._first_paths and not is_wrapper:
            self.accepts.add(f"{path} is like {self._first_paths[kind]}")
        elif not is_wrapper or path.count("[") < 8:  # a wrapper can contain itself
            self._first_paths[kind] = path
            if alias:
                self.add(alias, path, names)
            else:
                self._add_fields(kind, path, names)
        return True

    def _add_fields(self, kind: Any, path: str, outer_names: tuple[str, ...]) -> None:
        declared = getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", None) or {}
        declared = declared or getattr(kind, "__dataclass_fields__", {})
        for field in class_fields(kind):
            is_root = getattr(kind, "__pydantic_root_model__", False)
            names, place = outer_names if is_root else (*field.keys, field.name), f"{path}.{field.keys[0]}"
            self.add(field.annotation, f"{place}[]" if is_root else place, names)
            self.accepts.update(f"{path}.{key}" for key in field.keys)
            if not field.has_default:
                self.requires.add(place)
            self.requires.update(f"{place} {_rule(rule)}" for rule in getattr(declared.get(field.name), "metadata", ()))
            if not getattr(declared.get(field.name), "repr", True):
                self.secrets.update(names)
        decorators = getattr(kind, "__pydantic_decorators__", None)
        rules = [
            *getattr(kind, "model_config", {}).items(),
            *getattr(decorators, "field_validators", {}).values(),
            *getattr(decorators, "model_validators", {}).values(),
            getattr(kind, "__post_init__", None),
        ]
        self.requires.update(f"{path} {_rule(rule)}" for rule in rules if rule is not None)
        self.accepts.add(f"{path} extra={getattr(kind, 'model_config', {}).get('extra')}")


def _rule(rule: Any) -> str:
    """Return a text that changes with a constraint, or with the source of a validator."""
    function = getattr(rule, "func", rule) if dataclasses.is_dataclass(rule) else rule
    if inspect.isroutine(function):
        with contextlib.suppress(OSError, TypeError):
            return inspect.getsource(function)
    return re.sub(r" at 0x\w+", "", repr(function))
