"""Warns when a transaction changes the result of `state_of`, which looks like half of a transfer, but is never saved."""

from __future__ import annotations

import contextlib
import copy
import logging
from typing import Final

_log = logging.getLogger("synod.state")

_warned: Final[set[tuple[str, type]]] = set()


class Copy:
    """A state that a transaction has read, as the handler got it."""

    def __init__(self, key: str, value: object) -> None:
        self._key, self._value, self._original = key, value, value
        with contextlib.suppress(Exception):  # a model may hold anything, and a warning must not fail the request
            if (original := copy.deepcopy(value)) == value:
                self._original = original

    def warn_if_changed(self, service: str) -> None:
        """Log once for each class. Changing a copy is correct if that only builds a response."""
        value, kind = self._value, (service, type(self._value))
        if value is not self._original and kind not in _warned and value != self._original:
            _warned.add(kind)
            _log.warning(
                "%s: a write changed the result of state_of(%.200r). That is a copy, so the change was not saved. To "
                "change another key, await a function with @app.writes(key=...).",
                service,
                self._key,
            )
