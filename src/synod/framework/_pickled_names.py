"""Keeps the module names that pickles contain, because task queues carry pickles between releases during an upgrade."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TypeVar

_Definition = TypeVar("_Definition", bound=Callable[..., object])


def released_in(module: str) -> Callable[[_Definition], _Definition]:
    """Decorate a class or function that has moved, so that pickles still name its old module.

    The old name becomes an alias of the new module in `sys.modules`, because `typing.get_type_hints` and `inspect` look
    for the definition under its `__module__`.

    Loading a pickle imports only the old name. So the old parent package must import the new module, which creates the
    alias. If that package is gone, keep a stub in its place, such as `service/transport.py`.

    Args:
        module: the full name of the old module, which must no longer exist. All definitions with the same old module
            must be in the same new module, because an alias has only one target.
    """

    def rename(definition: _Definition) -> _Definition:
        sys.modules[module] = sys.modules[definition.__module__]
        set_module(definition, module)
        return definition

    return rename


def set_module(definition: Callable[..., object], module: str) -> None:
    """Change the `__module__` of a class or function, and let `inspect.getsource` still find its source."""
    first_line = vars(definition).get("__firstlineno__")
    definition.__module__ = module
    if first_line is not None:  # a class has this attribute, and loses it when its module changes
        definition.__firstlineno__ = first_line  # type: ignore[attr-defined]  # only classes have it
