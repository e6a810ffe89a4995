"""Checks the arguments `handler` and `concurrency` of a `DistributedSystem`, and turns them into `Handlers`.

A process with a handler is a *worker*: it runs the requests that callers send. It has either a single function for all requests, or
a function for each *operation*, which is a name that the caller chooses. A *slot* is the capacity to run one request at a time.

    handler               concurrency           the worker's slots
    --------------------  --------------------  ------------------------------------------------------------
    None or "remote"                            none: this process is no worker
    a function            an integer            that many
    a dict of functions   an integer            that many, which all operations share
    a dict of functions   a dict of integers    each operation has its own, so that it cannot delay the others

`CONCURRENCY` is the default, both for a missing integer and for an operation that the dict of integers omits.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any, Final, Literal, NamedTuple

from synod.base import UserError
from synod.runtime.annotations import signature_of

CONCURRENCY: Final = 8
"""Enough to overlap the waits of usual handlers, and few enough threads to leave the event loop its share of the interpreter."""

_NAME_CHARS_MAX: Final = 100

type HandlerChoice = Callable[[Any, Any], Any] | Mapping[str, Any] | Literal["remote"]
"""The type of `handler`. The dict's values are functions, but typed `Any`: mypy would reject functions with different signatures."""


class Handlers(NamedTuple):
    """What each worker of this process runs.

    Attributes:
        functions: by the names of their operations. A single function has the key None.
        name: the name of a single function; empty for operations. It omits the module, which is `__main__` in only some processes.
        concurrency: the slots of the whole worker.
        own_slots: the slots of each operation; empty if all requests share the worker's slots.
    """

    functions: dict[str | None, Callable[..., Any]]
    name: str
    concurrency: int
    own_slots: dict[str, int]

    @property
    def operations(self) -> dict[str, int]:
        """How many handlers of each operation can run at once. It is empty for a single function."""
        if self.own_slots:
            return self.own_slots
        return {name: self.concurrency for name in self.functions if name is not None}


def handlers_of(handler: object, concurrency: object) -> Handlers | None:
    """Return what this process runs; None if it is no worker. Raise `UserError` if an argument is not valid."""
    if concurrency is not None and handler is None:
        raise UserError("concurrency limits a handler, so it needs the `handler` argument")
    if isinstance(handler, Mapping) and handler and not callable(handler):  # an empty dict is refused below
        return _handlers_of_operations(handler, concurrency)
    if isinstance(concurrency, Mapping):
        raise UserError("a dict as concurrency limits each operation, so `handler` must be a dict of functions too")
    slots = CONCURRENCY if concurrency is None else _checked_concurrency(concurrency)
    if callable(handler):
        function = _checked_function(handler, subject="a handler")
        return Handlers(functions={None: function}, name=_name_of(function), concurrency=slots, own_slots={})
    if handler in (None, "remote"):
        return None
    raise UserError(
        f'handler must be a function, or "remote" in a process that only calls, or a dict with at least one '
        f"function, got {handler!r}"
    )


def _handlers_of_operations(handler: Mapping[object, object], concurrency: object) -> Handlers:
    """Check the arguments if `handler` is a dict."""
    functions: dict[str | None, Callable[..., Any]] = {}
    for key, function in handler.items():
        name = _checked_name(key)
        functions[name] = _checked_function(function, subject=f"the operation {key!r}")

    limits = {} if concurrency is None else concurrency
    if not isinstance(limits, Mapping):
        return Handlers(functions, name="", concurrency=_checked_concurrency(limits), own_slots={})
    operations = [name for name in functions if name is not None]  # all of them; the test is for mypy
    own_slots = _own_slots(operations, limits)
    return Handlers(functions, name="", concurrency=sum(own_slots.values()), own_slots=own_slots)


def _own_slots(operations: list[str], limits: Mapping[object, object]) -> dict[str, int]:
    """Return the number of slots of each operation. `limits` is the dict that was passed as `concurrency`."""
    for name in limits:
        if name not in operations:
            known = ", ".join(operations)
            raise UserError(f"concurrency names the operation {name!r}, but `handler` has only: {known}")
    return {name: _checked_concurrency(limits.get(name, CONCURRENCY)) for name in operations}


def _checked_concurrency(concurrency: object) -> int:
    if isinstance(concurrency, bool) or not isinstance(concurrency, int) or concurrency < 1:
        raise UserError(f"concurrency must be a positive integer, got {concurrency!r}")
    return concurrency


def _checked_name(name: object) -> str:
    if not (isinstance(name, str) and 0 < len(name) <= _NAME_CHARS_MAX and name.isprintable()):
        raise UserError(
            f"the name of an operation must be a string of 1 to {_NAME_CHARS_MAX} printable characters, got {name!r:.200}"
        )
    # Make it a plain string. For a member of an enum, `str(name)` may be the member's name instead of its value.
    return str.__str__(name)


def _checked_function(function: object, *, subject: str) -> Callable[..., Any]:
    """Return a function that accepts a request and a system. `subject` is what an error message calls it."""
    if not callable(function):
        raise UserError(f"{subject} must be a function, got {function!r:.200}")
    try:
        signature_of(function).bind("request", "system")
    except TypeError:
        raise UserError(f"{subject} takes two arguments, as in `def handler(request, system):`") from None
    except ValueError:
        pass  # a built-in function may have no signature
    return function


def _name_of(handler: Callable[..., Any]) -> str:
    function = handler.func if isinstance(handler, functools.partial) else handler
    return str(getattr(function, "__qualname__", type(function).__qualname__))
