"""Reads the annotations of users' functions and classes in the same way on every version of Python.

Since Python 3.14, an annotation is evaluated when it is first read. So it may name a class that is defined further down, or
imported only under `TYPE_CHECKING`, and `inspect.signature` then raises NameError.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a function's signature, in which each name that is not defined yet is a `typing.ForwardRef`."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def annotated_names(kind: type) -> list[str]:
    """Return the names that a class annotates, in their order."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format, get_annotations

        return list(get_annotations(kind, format=Format.FORWARDREF))
    return list(kind.__annotations__)


def aliased_types(kind: object) -> tuple[Any, ...]:
    """Return the one type behind a `NewType` or a `type` statement, and nothing for other types.

    A `type` statement is evaluated late too. If it names something undefined, it stands for `Any`, as such an annotation does.
    """
    try:
        return tuple(getattr(kind, name) for name in ("__supertype__", "__value__") if hasattr(kind, name))
    except NameError:
        return (Any,)
