"""Keeps subclasses working that had their own `read`, `lock` or `leader` before 0.8.0 gave the systems those names.

For the same reason, no method of a system looks up one of these names on `self`.
"""

from __future__ import annotations

from typing import Final, Protocol, TypeVar

from synod.base import NotApplied, UserError

T = TypeVar("T")

_NEW_NAMES: Final = ("read", "write", "delete", "update", "keys", "watch", "lock", "leader", "copies", "isolate")


class _NoSuchProperty(UserError, AttributeError):
    """A property has no value in this system. `hasattr` and a subclass's `__getattr__` then work as without it."""


class _AssignableProperty:
    """A property that an attribute of the instance can hide."""

    def __init__(self, original: property) -> None:
        self._original, self.__doc__ = original, original.__doc__

    def __get__(self, system: object, kind: type | None = None) -> object:
        try:
            return self._original.__get__(system, kind)
        except NotApplied as error:
            raise _NoSuchProperty(*error.args) from None


def with_assignable_leader(system: type[T]) -> type[T]:
    """Decorate the class of a system, so that a subclass can assign `self.leader`."""
    setattr(system, "leader", _AssignableProperty(vars(system)["leader"]))  # noqa: B010 -- `T` has no such attribute
    return system


def keep_names_of_mixins(subclass: type, system: type) -> None:
    """Let `class Store(DistributedSystem, Mixin)` keep the mixin's attributes, which the new names would hide."""
    for name in _NEW_NAMES:
        first, *others = (base for base in subclass.__mro__ if name in vars(base))
        if first is system and others:
            inherited = vars(others[0])[name]
            if not getattr(inherited, "__isabstractmethod__", False) and Protocol not in others[0].__bases__:
                setattr(subclass, name, inherited)


def is_overridden(method: object, original: object) -> bool:
    """Whether a subclass or the instance has replaced a method."""
    return getattr(method, "__func__", None) is not original
