"""Tells whether the function of an `update` has returned `None` for a key by accident.

The values alone cannot tell. Both of these functions sort a list, and return `None` for it:

    lambda bids, count: (bids.sort(), count + 1)      an accident

    def close(bids, winner):                          on purpose
        bids.sort()
        return None, bids[-1]

So the function's source decides. It is read only when an update deletes a list or a dict, and once for each function.
"""

from __future__ import annotations

import ast
import inspect
import linecache
from collections.abc import Callable
from functools import lru_cache, partial
from types import CodeType
from typing import Any, Final, NamedTuple

from synod.runtime.annotations import signature_of

_IN_PLACE_METHODS: Final = frozenset({"append", "extend", "insert", "remove", "reverse", "sort", "update"})
"""Of lists and dicts. Each returns `None`. So does `clear`, but that leaves nothing to lose."""

_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class _NoneSources(NamedTuple):
    """Where a `None` in a function's result can come from. A function without source, as in `python -c`, shows neither.

    Attributes:
        in_place_calls: by the name of a variable, a method such as `append` whose result the function uses as a value.
        has_literal: whether the function spells out `None` as a value.
    """

    in_place_calls: dict[str, str]
    has_literal: bool


def in_place_call(function: Callable[..., Any], position: int) -> str | None:
    """Return the method, such as `append`, that a function calls on an argument and whose result it uses as a value."""
    if not (calls := _none_sources(function).in_place_calls):
        return None
    parameters = [*signature_of(function).parameters]
    return calls.get(parameters[position]) if position < len(parameters) else None


def spells_none(function: Callable[..., Any]) -> bool:
    """Whether a function is known to have a literal `None` as a value."""
    return _none_sources(function).has_literal


def _none_sources(function: Callable[..., Any]) -> _NoneSources:
    while isinstance(function, partial):
        function = function.func
    code = getattr(inspect.unwrap(function), "__code__", None)
    return _read_source(code.co_filename, code) if isinstance(code, CodeType) else _NoneSources({}, has_literal=False)


@lru_cache(1024)
def _read_source(file: str, code: CodeType) -> _NoneSources:
    """`file` is a part of the cache's key, because code objects of different files can be equal."""
    definition = _definition_of(file, code)
    if definition is None:
        return _NoneSources({}, has_literal=False)
    body = [ast.Return(definition.body)] if isinstance(definition, ast.Lambda) else definition.body
    values = [value for statement in body for node in ast.walk(statement) for value in _values_of(node)]
    calls: dict[str, str] = {}
    for value in values:
        match value:
            case ast.Call(func=ast.Attribute(value=target, attr=method)) if method in _IN_PLACE_METHODS:
                while isinstance(target, ast.Subscript):
                    target = target.value
                if isinstance(target, ast.Name):
                    calls[target.id] = method
    return _NoneSources(calls, any(isinstance(value, ast.Constant) and value.value is None for value in values))


def _definition_of(file: str, code: CodeType) -> _Function | None:
    """Find a function in its file. `inspect.getsource` would return a lambda's whole lines, which need not be valid alone."""
    try:
        module = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):  # the file has changed, or is not plain Python
        return None
    found = []
    for node in ast.walk(module):
        if isinstance(node, _Function) and getattr(node, "name", "<lambda>") == code.co_name:
            first = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
            parameters = tuple(parameter.arg for parameter in (*node.args.posonlyargs, *node.args.args))
            if (first, parameters) == (code.co_firstlineno, code.co_varnames[: code.co_argcount]):
                found.append(node)
    return found[0] if len(found) == 1 else None


def _values_of(node: ast.AST) -> list[ast.expr]:
    """Return the expressions that a node may pass on to the function's result. `items.append(1) or items` passes on no call."""
    match node:
        case ast.Return(value=ast.expr() as value) | ast.Assign(value=value) | ast.AnnAssign(value=ast.expr() as value):
            return _alternatives(value)
    return []


def _alternatives(value: ast.expr) -> list[ast.expr]:
    match value:
        case ast.Tuple(elts=parts) | ast.List(elts=parts):
            return [each for part in parts for each in _alternatives(part)]
        case ast.IfExp(body=first, orelse=second):
            return [*_alternatives(first), *_alternatives(second)]
        case ast.BoolOp(values=[*_, last]):
            return _alternatives(last)
    return [value]
