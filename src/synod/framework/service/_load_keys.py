"""The only way from a service to the older modes.

An instance with only tables still lends keys, because during a deploy, a release with keyed functions borrows them from their
owners. The first loan imports the older modes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from synod.framework.keys import KeyedFunction, KeyedInstance, KeyReads

    from .kinds import Write


class Keys(Protocol):
    """What a service uses of the package `framework.keys`."""

    KeyedFunction: type[KeyedFunction[Any, Any]]
    KeyedInstance: type[KeyedInstance]
    KeyReads: type[KeyReads]

    @property
    def new_call(self) -> Callable[..., Write]: ...


def load_keys() -> Keys:
    """Import the older modes. A service with only tables never needs them for its own work."""
    from synod.framework import keys

    return keys


class LazyKeys:
    """Stands for that package in annotations, so that `typing.get_type_hints` can resolve them."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):  # `inspect` and `doctest` probe every global of a module
            raise AttributeError(name)
        return getattr(load_keys(), name)
