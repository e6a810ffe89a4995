"""Keeps the module names that pickles contain, because task queues carry pickles between releases during an upgrade."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TypeVar

_Class = TypeVar("_Class", bound=type)


def released_in(module: str) -> Callable[[_Class], _Class]:
    """Give a class that has moved its released module name.

    That name becomes an alias of the class's module, because `typing.get_type_hints` and `inspect` look there too. A
    process that loads a pickle may not have imported the class, so a small module under the old name must import it.
    """

    def rename(kind: _Class) -> _Class:
        sys.modules[module] = sys.modules[kind.__module__]
        kind.__module__ = module
        return kind

    return rename
