"""Warns when a write reads saved state that lacks its own changes, such as a list without the item that it has just added."""

from __future__ import annotations

import logging
from collections.abc import Callable

from synod.framework.state.saves import state_of_write

from .transactions import current_savepoint

_log = logging.getLogger("synod.state")


class UnsavedChangeWarning:
    """The warning for one way to read saved state. It is logged once.

    Args:
        service: the name of the service.
        result: what lacks the change, as the subject of a sentence.
        advice: what to do instead.
    """

    def __init__(self, service: str, *, result: str, advice: str) -> None:
        self._service, self._result, self._advice = service, result, advice
        self._has_warned = False

    def check(self, is_read: Callable[[str], object]) -> None:
        """Warn if the calling write has an unsaved change to a key for which `is_read` is true."""
        if not self._has_warned and (key := self._changed_key(is_read)) is not None:
            self._has_warned = True
            _log.warning(
                "%s lacks this write's change to the key %r, because the change is not saved until the write ends. %s",
                *(self._result, key, self._advice),
            )

    def _changed_key(self, is_read: Callable[[str], object]) -> str | None:
        if (own := state_of_write(self._service)) is None:
            return None
        savepoint = current_savepoint(self._service)
        states, changes = ({own.key: own}, {}) if savepoint is None else (savepoint.states, savepoint.changes)
        for key, state in states.items():
            if is_read(key) and state.copy.has_unsaved_value:
                return key
        return next(filter(is_read, changes), None)
