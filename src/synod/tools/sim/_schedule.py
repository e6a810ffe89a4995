"""Virtual time: what happens when, and the trace of it.

An event is a kind and its arguments. `World` has a table that says which method each kind calls; the kind is text, so
that the trace is the same in every process.
"""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Callable
from typing import Final
from zlib import crc32

from synod.base import SECOND, Micros

Handler = Callable[..., None]

TRACED_AT_ONCE: Final = 64
"""Number of events that are hashed together: a call for each would cost more than the hash."""


class Schedule:
    """The clock of a world, its pending events, and the hash of those that have happened."""

    def __init__(self) -> None:
        self.now: Micros = SECOND
        self._handlers: dict[str, Handler] = {}
        self._events: list[tuple[Micros, int, str, tuple[object, ...]]] = []
        self._count = 0
        self._trace = hashlib.blake2b(digest_size=16)
        self._untraced: list[tuple[object, ...]] = []

    def at(self, when: Micros, kind: str, *what: object) -> None:
        """Have something happen at a time."""
        self._count += 1
        heapq.heappush(self._events, (when, self._count, kind, what))

    def after(self, delay: Micros, kind: str, *what: object) -> None:
        """Have something happen after a while."""
        self.at(self.now + delay, kind, *what)

    def drop_events(self, *kinds: str) -> None:
        """Have none of the pending events of these kinds happen."""
        self._events[:] = [event for event in self._events if event[2] not in kinds]  # `run` holds this very list
        heapq.heapify(self._events)

    def run(self, until: Micros) -> None:
        """Let time pass."""
        events, handlers, untraced, pop = self._events, self._handlers, self._untraced, heapq.heappop
        while events and events[0][0] <= until:
            when, _, kind, what = pop(events)
            if when > self.now:
                self.now = when
            # Bytes are the last argument of an event that has any.
            if what and type(what[-1]) is bytes:
                untraced.append((when, kind, *what[:-1], crc32(what[-1])))
            else:
                untraced.append((when, kind, what))
            if len(untraced) >= TRACED_AT_ONCE:
                self._hash_on()
            handlers[kind](*what)
        self.now = until

    def mark(self, *what: object) -> None:
        """Add something that happened to the trace."""
        self._untraced.append((self.now, *what))
        if len(self._untraced) >= TRACED_AT_ONCE:
            self._hash_on()

    def _hash_on(self) -> None:
        self._trace.update(repr(self._untraced).encode())
        self._untraced.clear()

    def trace(self) -> str:
        """The hash of everything that has happened."""
        self._hash_on()
        return self._trace.hexdigest()
