"""A helpful error for `with` on an asyncio object, and for `async with` on a blocking one.

A method that raises would make the object look like both kinds of context manager, and frameworks that inspect it would
choose the wrong kind. So a class gets only the entering half, as a descriptor that raises when it is looked up. `hasattr`
and `isinstance` then still say no. Python 3.14 looks up the exiting half first, and gives a hint of its own.
"""

from __future__ import annotations

from typing import NoReturn


class ContextManagerTypeError(TypeError, AttributeError):
    """The `TypeError` that Python would raise. It is also an `AttributeError`, so that `hasattr` returns False."""


class WrongWith:
    """Stands for the `__enter__` or `__aenter__` that a class lacks. Assign it under `if not TYPE_CHECKING`.

    Args:
        advice: the error message, after the name of the class.
    """

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __get__(self, owner: object, kind: type | None = None) -> NoReturn:
        raise ContextManagerTypeError(f"{(kind or type(owner)).__name__} {self._advice}")
