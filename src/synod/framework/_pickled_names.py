"""Keeps the module names that pickles contain, because task queues carry pickles between releases during an upgrade."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TypeVar

_Definition = TypeVar("_Definition", bound=Callable[..., object])


def released_in(module: str) -> Callable[[_Definition], _Definition]:
    """Give a class or function that has moved its released module name.

    That name becomes an alias of today's module, because `typing.get_type_hints` and `inspect` look there too. A process
    that loads a pickle may not have imported today's module. So the package of the released name must import it. If that
    package is gone, a small module under its name does so.
    """

    def rename(definition: _Definition) -> _Definition:
        sys.modules[module] = sys.modules[definition.__module__]
        definition.__module__ = module
        return definition

    return rename
