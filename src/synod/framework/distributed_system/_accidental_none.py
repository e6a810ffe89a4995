"""Tells where the `None` comes from that the function of an `update` has returned for a key.

The values alone cannot tell. Both of these functions sort a list, and return `None` for it:

    lambda bids, count: (bids.sort(), count + 1)      an accident

    def close(bids, winner):                          on purpose
        bids.sort()
        return None, bids[-1]

So the expression at the key's position in the returned tuple decides. If a function returns the result of another function, as
`lambda a, b: close(a, b)` does, that function's tuple decides. It is not known which `return` has run, so all of them count.
"""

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

_NEVER_NONE: Final = frozenset({"copy", "deepcopy", "dict", "list", "sorted"})
"""The usual calls that make a new value."""


class NoneOrigin(Enum):
    """Where a `None` comes from. `append` is a call without a result, and so is a function without `return`.

    `METHOD_NAME` is a method such as `remove` of an unknown object, whose class may be the user's own.
    """

    LITERAL = auto()
    CALL_WITHOUT_RESULT = auto()
    METHOD_NAME = auto()
    UNKNOWN = auto()


def origin_of_none(function: Callable[..., Any], position: int) -> NoneOrigin:
    """Return the origin of a `None` in a function's result. It is `LITERAL` only if no call can have produced it."""
    origins = set(_origins_at(function, position, callers=()))
    if NoneOrigin.CALL_WITHOUT_RESULT in origins or origins == {NoneOrigin.METHOD_NAME}:
        return NoneOrigin.CALL_WITHOUT_RESULT
    return NoneOrigin.LITERAL if origins == {NoneOrigin.LITERAL} else NoneOrigin.UNKNOWN


def _origins_at(callee: object, position: int, callers: tuple[FunctionType, ...]) -> Iterator[NoneOrigin]:
    """Yield the origin of each `None` that a function may return at a position of its tuple."""
    function, instance = _python_function(callee)
    if function is None or function in callers:
        yield NoneOrigin.UNKNOWN
        return
    for result in returned_by(function.__code__):
        match result:
            case Items(items) if position < len(items):
                for item in items[position]:
                    yield from _origins_of_item(item, function, instance)
            case Call(path):
                yield from _origins_at(_resolved(path, function, instance), position, (*callers, function))
            case Plain.NONE | Plain.NOT_NONE | Name():
                pass  # no tuple, or a variable, whose assigned values are among the other results
            case _:
                yield NoneOrigin.UNKNOWN


def _origins_of_item(item: Expression, function: FunctionType, instance: object) -> Iterator[NoneOrigin]:
    """Yield the origin of a `None` that an expression in a function may have as its value."""
    match item:
        case Plain.NONE:
            yield NoneOrigin.LITERAL
        case Call(("", *_, method)) if method in _IN_PLACE_METHODS:
            yield NoneOrigin.METHOD_NAME
        case Call(path) if _has_no_result(path, function, instance):
            yield NoneOrigin.CALL_WITHOUT_RESULT
        case Call((*_, name)) if name in _NEVER_NONE:
            pass
        case Call() | Plain.UNKNOWN:
            yield NoneOrigin.UNKNOWN


def _has_no_result(path: tuple[str, ...], function: FunctionType, instance: object) -> bool:
    """Return whether a call always returns `None`. Its name decides only if it is no known Python function."""
    callee, _ = _python_function(_resolved(path, function, instance))
    if callee is None:
        return len(path) > 1 and path[-1] in _IN_PLACE_METHODS
    return not inspect.isgeneratorfunction(callee) and returned_by(callee.__code__) == {Plain.NONE}


def _python_function(callee: object) -> tuple[FunctionType | None, object]:
    """Return the Python function that a call runs, if any, and the instance that it is bound to."""
    while isinstance(callee, partial):
        callee = callee.func
    if not isinstance(callee, FunctionType | MethodType):
        callee = _attribute(callee, "__call__")
    instance = None
    if isinstance(callee, MethodType):
        instance, callee = callee.__self__, callee.__func__
    return callee if isinstance(callee, FunctionType) else None, instance


def _resolved(path: tuple[str, ...], function: FunctionType, instance: object) -> object:
    """Return what a dotted name in a function refers to, or None."""
    found = _variable(function, instance, path[0])
    for name in path[1:]:
        found = _attribute(found, name)
    return found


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
