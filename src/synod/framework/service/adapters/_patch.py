"""Replaces a method of another library, and says what happens if that method is gone."""

# ruff: noqa: ANN401 -- classes and objects of the frameworks

import functools
import importlib
import logging
from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple

from synod.runtime.libraries import unsupported

type Need = Literal["keys", "state", "deferring", "atomic", "orm", "errors", "causes", "views", "tables", "tests"]

NEEDED: Final[set[Need]] = set()
"""What the services of this process have asked for."""


class Patch(NamedTuple):
    """One method, as `module:Class.method` or `module:function`, the function that wraps it, and a condition.

    It is applied once the program has imported its library, or else the module `after`.
    """

    need: Need
    target: str
    wrap: Callable[[Any], Any]
    applies: Callable[[], bool] = lambda: True
    after: str | None = None

    @property
    def library(self) -> str:
        return self.target.partition(".")[0]

    def apply_if_fit(self) -> None:
        if self.applies():
            apply(self)


def apply(patch: Patch) -> None:
    """Import the module of the target, because the application may import it only later, and wrap the method once."""
    module, _, part = patch.target.partition(":")
    name, _, method = part.rpartition(".")
    try:
        owner = importlib.import_module(module)
        kind = getattr(owner, name, None) if name else owner
    except ImportError:
        kind = None
    if kind is not None and method in dir(kind):  # `hasattr` would find the `__call__` of `type`
        _wrap(kind, method, patch.wrap)
    elif patch.need == "errors":  # no data is at risk, so the service still starts
        message = "bad queries and outages get status 500 instead of 400 or 503, because %s"
        logging.getLogger("synod.service").warning(message, unsupported(patch.library, part))
    elif patch.need == "causes":
        message = "`synod doctor` cannot name the exceptions of failing requests, because %s"
        logging.getLogger("synod.service").warning(message, unsupported(patch.library, part))
    else:
        raise unsupported(patch.library, part)


@functools.cache
def _wrap(kind: Any, method: str, wrap: Callable[[Any], Any]) -> None:
    original = getattr(kind, method)
    setattr(kind, method, functools.wraps(original)(wrap(original)))
