"""Tells where the `None` comes from that the function of an `update` has returned for a key.

The values alone cannot tell. Both of these functions sort a list, and return `None` for it:

    lambda bids, count: (bids.sort(), count + 1)      an accident

    def close(bids, winner):                          on purpose
        bids.sort()
        return None, bids[-1]

So the expression at the key's position in the returned tuple decides. If a function returns the result of another function, as
`lambda a, b: close(a, b)` does, that function's tuple decides. It is not known which `return` has run, so all of them count.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final

from ._returned_values import Call, Expression, Items, Name, Plain, returned_by

_IN_PLACE_METHODS: Final = frozenset({"append", "extend", "insert", "remove", "reverse", "sort", "update"})
"""Of lists and dicts. Each returns `None`. So does `clear`, but that leaves nothing to lose."""

_NEVER_NONE: Final = frozenset({"copy", "deepcopy", "dict", "list", "sorted", "<dictcomp>", "<listcomp>"})
"""The usual calls that make a new value. In Python 3.11, a comprehension is a call too."""


class NoneOrigin(Enum):
    """Where a `None` comes from."""

    LITERAL = auto()
    IN_PLACE_METHOD = auto()
    UNKNOWN = auto()


def origin_of_none(function: Callable[..., Any], position: int) -> NoneOrigin:
    """Return the origin of a `None` in a function's result. It is `LITERAL` only if no call can have produced it."""
    origins = set()
    for expression in _returned_at(function, position, callers=()):
        match expression:
            case Plain.NONE:
                origins.add(NoneOrigin.LITERAL)
            case Call((_, *_, method)) if method in _IN_PLACE_METHODS:
                return NoneOrigin.IN_PLACE_METHOD
            case Call((*_, name)) if name in _NEVER_NONE:
                pass
            case Call() | Plain.UNKNOWN:
                origins.add(NoneOrigin.UNKNOWN)
    return NoneOrigin.LITERAL if origins == {NoneOrigin.LITERAL} else NoneOrigin.UNKNOWN


def _returned_at(function: object, position: int, callers: tuple[FunctionType, ...]) -> Iterator[Expression]:
    """Yield each expression that a function may return at a position of its tuple."""
    while isinstance(function, partial):
        function = function.func
    if not isinstance(function, FunctionType | MethodType):
        function = _attribute(function, "__call__")
    instance = None
    if isinstance(function, MethodType):
        instance, function = function.__self__, function.__func__
    if not isinstance(function, FunctionType) or function in callers:
        yield Plain.UNKNOWN
        return
    for result in returned_by(function.__code__):
        match result:
            case Items(items) if position < len(items):
                yield from items[position]
            case Call((variable, *attributes)):
                callee = _variable(function, instance, variable)
                for name in attributes:
                    callee = _attribute(callee, name)
                yield from _returned_at(callee, position, (*callers, function))
            case (
                Plain.NONE | Plain.NOT_NONE | Name()
            ):  # no tuple, or a variable, whose assigned values are among the other results
                pass
            case _:
                yield Plain.UNKNOWN


def _variable(function: FunctionType, instance: object, name: str) -> object:
    """Return what a name in a function refers to, or None if only the call has known that."""
    code = function.__code__
    if name in code.co_varnames + code.co_cellvars:
        return instance if code.co_varnames[:1] == (name,) else None
    if name in code.co_freevars and function.__closure__ is not None:
        with contextlib.suppress(ValueError):  # the variable was deleted
            return function.__closure__[code.co_freevars.index(name)].cell_contents
        return None
    return function.__globals__.get(name)


def _attribute(owner: object, name: str) -> object:
    """Return an attribute, or None. This runs no property of the program."""
    found = inspect.getattr_static(owner, name, None)
    return getattr(owner, name) if isinstance(found, FunctionType | staticmethod | classmethod) else found
