"""The arguments `handler` and `concurrency`, after their checks."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Final, Literal, NamedTuple

from synod.base import UserError
from synod.runtime.annotations import signature_of

CONCURRENCY: Final = 8
"""Enough to overlap the waits of usual handlers, and few enough threads to leave the event loop its share of the interpreter."""

_NAME_CHARS_MAX: Final = 100

HandlerChoice = Callable[[Any, Any], Any] | Mapping[str, Any] | Literal["remote"]
"""The dict has functions. To mypy, a variable with functions of different signatures is not a dict of callables."""


class Handlers(NamedTuple):
    """What each worker of this process runs.

    Attributes:
        functions: by the names of their operations. A single function has the key None.
        name: of a single function, without its module, which is `__main__` in some processes. It is empty for operations.
        concurrency: the slots of the whole worker.
        own_slots: the slots of each operation; empty if all requests share the worker's slots.
    """

    functions: dict[str | None, Callable[..., Any]]
    name: str
    concurrency: int
    own_slots: dict[str, int]

    @property
    def operations(self) -> dict[str, int]:
        """How many handlers of each operation can run at once."""
        return self.own_slots or {name: self.concurrency for name in self.functions if name is not None}


def handlers_of(handler: object, concurrency: object) -> Handlers | None:
    """Return what this process runs; None if it is no worker. Raise `UserError` if an argument is not valid."""
    if concurrency is not None and handler is None:
        raise UserError("concurrency limits a handler, so it needs the `handler` argument")
    if isinstance(handler, Mapping) and handler and not callable(handler):
        return _operations(handler, concurrency)
    if isinstance(concurrency, Mapping):
        raise UserError("a dict as concurrency limits each operation, so `handler` must be a dict of functions too")
    slots = CONCURRENCY if concurrency is None else _checked_concurrency(concurrency)
    if callable(handler):
        return Handlers({None: _checked_function(handler, "a handler")}, _name_of(handler), slots, {})
    if handler not in (None, "remote"):
        raise UserError(
            f'handler must be a function, or "remote" in a process that only calls, or a dict with at least one '
            f"function, got {handler!r}"
        )
    return None


def _operations(handler: Mapping[object, object], concurrency: object) -> Handlers:
    named = {
        _checked_name(name): _checked_function(function, f"the operation {name!r}")
        for name, function in handler.items()
    }
    functions: dict[str | None, Callable[..., Any]] = dict(named.items())
    limits = {} if concurrency is None else concurrency
    if not isinstance(limits, Mapping):
        return Handlers(functions, "", _checked_concurrency(concurrency), {})
    for name in limits:
        if name not in named:
            raise UserError(f"concurrency names the operation {name!r}, but `handler` has only: {', '.join(named)}")
    own_slots = {name: _checked_concurrency(limits.get(name, CONCURRENCY)) for name in named}
    return Handlers(functions, "", sum(own_slots.values()), own_slots)


def _checked_concurrency(concurrency: object) -> int:
    if isinstance(concurrency, bool) or not isinstance(concurrency, int) or concurrency < 1:
        raise UserError(f"concurrency must be a positive integer, got {concurrency!r}")
    return concurrency


def _checked_name(name: object) -> str:
    if not (isinstance(name, str) and 0 < len(name) <= _NAME_CHARS_MAX and name.isprintable()):
        raise UserError(
            f"the name of an operation must be a string of 1 to {_NAME_CHARS_MAX} printable characters, got {name!r:.200}"
        )
    return str.__str__(name)  # the value of an enum's member


def _checked_function(function: object, called: str) -> Callable[..., Any]:
    if not callable(function):
        raise UserError(f"{called} must be a function, got {function!r:.200}")
    try:
        signature_of(function).bind("request", "system")
    except TypeError:
        raise UserError(f"{called} takes two arguments, as in `def handler(request, system):`") from None
    except ValueError:
        pass  # a built-in function may have no signature
    return function


def _name_of(handler: Callable[..., Any]) -> str:
    function = handler.func if isinstance(handler, functools.partial) else handler
    return str(getattr(function, "__qualname__", type(function).__qualname__))
