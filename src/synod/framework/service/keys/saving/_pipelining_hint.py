"""Tells a service without `pipelined=True`, once, that the queue of a key is limited by commits and not by its handler."""

import logging
from collections.abc import Callable, Sequence
from typing import Final

from synod.formats.state import StoredCall
from synod.framework.runs import Run
from synod.framework.state.commit import Entry

_log = logging.getLogger("synod.state")

WAITING_MIN: Final = 16
"""A write is measured only if so many others wait behind it."""

WRITES_MIN: Final = 100
"""How many measured writes are judged together."""


class TimedEntry:
    """An `Entry` that measures its load, which began at `since`, and its saves."""

    def __init__(self, entry: Entry, now: Callable[[], float], since: float) -> None:
        self.state, self.response = entry.state, entry.response
        self.store_s = now() - since
        self.since = since
        self._entry = entry
        self._now = now

    async def save(self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = ()) -> None:
        """Save, and count the time."""
        began = self._now()
        await self._entry.save(state, response, calls)
        self.store_s += self._now() - began


class PipeliningHint:
    """Compares the time that contended writes spend in the store with the time for which they hold their key."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self._is_given = False
        self._writes, self._store_s, self._held_s = 0, 0.0, 0.0

    def start(self, waiting: int) -> float | None:
        """Return the current time if a write with such a queue should be measured."""
        return None if self._is_given or waiting < WAITING_MIN else self.now()

    def count(self, run: Run, entry: TimedEntry) -> None:
        """Count a measured write that has ended. A write with outside effects would gain nothing."""
        self._writes += 1
        self._store_s += 0.0 if run.has_effects else entry.store_s
        self._held_s += self.now() - entry.since
        if self._writes < WRITES_MIN or self._is_given:
            return
        if 2 * self._store_s > self._held_s:
            self._is_given = True
            _log.warning(
                "%s: writes are queuing because each waits for its own commit, most recently for %.100r. With "
                "pipelined=True in synod.Service, they would share commits. Handlers may then see unsaved state, so "
                "read about Run.confirm() first.",
                run.service,
                run.key,
            )
        self._writes, self._store_s, self._held_s = 0, 0.0, 0.0
