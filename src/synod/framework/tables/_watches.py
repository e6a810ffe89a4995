"""What a record contained when it was handed out, and how to find it again. `_unsaved` and `_sent_records` say when it is compared."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import weakref
from contextvars import ContextVar
from typing import Final, Protocol

from synod.framework.state.models import watch_assignments

from ._schema import Schema

_log = logging.getLogger("synod.state")

_WATCH_BYTES: Final = 200
"""Counts for each record on top of its size."""

_WARNING_PAUSE_S: Final = 60.0


class SentCall:
    """One attempt of a task or of another sent function.

    Attributes:
        loaded: the records that it has loaded, for as long as they are watched.
    """

    def __init__(self, name: str) -> None:
        self.name, self.loop, self.is_running = name, asyncio.get_running_loop(), True
        self.loaded: set[Watch] = set()


CURRENT_CALL: Final[ContextVar[SentCall | None]] = ContextVar("synod_sent_call", default=None)


class WatchOwner(Protocol):
    """What compares a record from time to time."""

    def compare_soon(self, watch: Watch, record: object) -> None:
        """Keep a record until it has been compared. Any thread may call this."""

    def end_soon(self, watch: Watch) -> None:
        """Compare a record a last time. Any thread may call this."""

    def report(self, watch: Watch) -> None:
        """Warn if the latest comparison of a record has found a change."""


class Watch:
    """One object of a table's model, and what it contained when it was handed out.

    Attributes:
        owner: what compares it. None for an argument of a sent call, which that call compares.
        kept: the record, or its shallow copy, or None.
        reference: the record, once it has outlived its first comparison.
        is_over: whether a transaction has taken the record, or nothing more can be learned about it.
    """

    __slots__ = (
        "__weakref__",
        "_before",
        "_latest",
        "call",
        "id",
        "is_over",
        "kept",
        "owner",
        "reference",
        "schema",
    )

    def __init__(
        self, schema: Schema, value: object, owner: WatchOwner | None = None, fingerprint: object = None
    ) -> None:
        self.schema, self.id, self.owner, self.is_over = schema, id(value), owner, False
        self.kept: object = value
        self.reference: weakref.ref[object] | None = None
        self.call: SentCall | None = None
        self._before = self._latest = fingerprint or schema.fingerprint(value)

    @property
    def record(self) -> object:
        """The record, or None if it is gone."""
        return self.kept if self.reference is None else self.reference()

    @property
    def size(self) -> int:
        """What the record counts toward `_unsaved.KEPT_BYTES_MAX`."""
        return _WATCH_BYTES + (len(self._latest) if isinstance(self._latest, str | bytes) else 0)

    def compare(self) -> None:
        """Look at the record, or at what is left of it."""
        record = self.record
        if (value := self.kept if record is None else record) is not None:
            latest = self.schema.fingerprint(value)
            self._latest = self._before if latest == self._before else latest

    def take_change(self) -> bool:
        """Return whether the latest comparison has found a change that is neither reported nor saved."""
        before, self._before = self._before, self._latest
        return before is not self._latest and not self.is_over

    def weaken(self) -> None:
        """Stop keeping the record alive. A class with slots has no weak references, so its records stay."""
        if self.reference is None and type(self.kept).__weakrefoffset__:
            self.reference = weakref.ref(self.kept)
            self.kept = None

    def follow(self, record: object) -> None:
        """Learn of the later changes of the record, which the program still has."""
        watch_assignments(record, self)
        if self.reference is not None:
            self.reference, self.kept = weakref.ref(record, self._note_dropped), None
            with contextlib.suppress(Exception):  # a class that refuses copies is compared only while it is alive
                self.kept = copy.copy(record)

    def note(self, target: object, _name: str) -> None:
        """Note an assignment, in any thread."""
        if self.owner is not None and target is self.record:
            self.owner.compare_soon(self, target)

    def _note_dropped(self, _reference: object) -> None:
        if self.owner is not None:
            self.owner.end_soon(self)


class Watches:
    """The watched records of one service. A process may have two engines, and one may save what the other has loaded."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._by_id: dict[int, Watch] = {}
        self._quiet_until: dict[tuple[Schema, str], float] = {}

    def add(self, watch: Watch) -> None:
        """Let `find` return a watch."""
        self._by_id[watch.id] = watch

    def find(self, value: object) -> Watch | None:
        """Return the watch of an object. One that has just died may have had the same ID."""
        watch = self._by_id.get(id(value))
        return watch if watch is not None and watch.record is value else None

    def remove(self, watch: Watch) -> None:
        """End a watch."""
        watch.is_over = True
        if self._by_id.get(watch.id) is watch:
            self._by_id.pop(watch.id, None)

    def warn(self, schema: Schema, what: str, now: float) -> None:
        """Log what has happened to a record, unless that was logged recently. Its key may be a secret, such as a token."""
        if self._quiet_until.get((schema, what), now) <= now:
            self._quiet_until[schema, what] = now + _WARNING_PAUSE_S
            _log.warning("%s: a record of %s %s", self._service, schema.template, what)
