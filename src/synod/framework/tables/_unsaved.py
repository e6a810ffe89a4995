"""Warns about a change to a record that nothing will save.

A script or a WebSocket may load records for hours, so they cannot all be kept until its end. A record is compared once, shortly
after it was handed out, and again shortly after each later assignment to one of its fields. In between, `put` can still save it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from contextvars import Context
from functools import partial
from typing import Final

from synod.framework.state import watch_assignments

from ._schema import Schema

_log = logging.getLogger("synod.state")

CHECK_S: Final = 1.0
"""A record is compared after one to two such periods."""

_WARNING_PAUSE_S: Final = 60.0


class _Watch:
    """Learns of the assignments to one record. It does not keep the record alive."""

    __slots__ = ("__weakref__", "fingerprint", "owner", "reference", "schema")

    def __init__(self, owner: UnsavedRecords, schema: Schema, fingerprint: object) -> None:
        self.owner, self.schema, self.fingerprint = owner, schema, fingerprint
        self.reference: object = None

    def note(self, target: object, _name: str) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self.owner.loop.call_soon_threadsafe(self.owner.look_soon, target, self, context=Context())


class UnsavedRecords:
    """The records of one process that are outside a transaction."""

    def __init__(self, service: str) -> None:
        self.loop = asyncio.get_running_loop()
        self._service = service
        self._watches: dict[int, _Watch] = {}
        self._recent: dict[int, tuple[object, _Watch]] = {}
        self._due: dict[int, tuple[object, _Watch]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._quiet_until: dict[Schema, float] = {}

    def add(self, schema: Schema, value: object, fingerprint: object = None) -> None:
        """Warn if a record changes from now on."""
        watch = _Watch(self, schema, fingerprint or schema.fingerprint(value))
        self.forget(value)
        self.look_soon(value, watch)

    def forget(self, value: object) -> None:
        """Note that a transaction saves this object."""
        for watched in (self._watches, self._recent, self._due):
            watched.pop(id(value), None)

    def look_soon(self, value: object, watch: _Watch) -> None:
        """Keep a record until it has been compared."""
        if watch.reference is None or self._watches.get(id(value)) is watch:
            self._recent[id(value)] = value, watch
            self._timer = self._timer or self.loop.call_later(CHECK_S, self._look, context=Context())

    def _look(self) -> None:
        references = self._compare_due()
        self._timer = self.loop.call_later(CHECK_S, self._look) if self._due else None
        for reference, watch in references:
            if (value := reference()) is not None:  # most records have died just now
                watch.reference = weakref.ref(value, partial(self._watches.pop, id(value)))
                self._watches[id(value)] = watch
                watch_assignments(value, watch)

    def _compare_due(self) -> list[tuple[weakref.ref[object], _Watch]]:
        """Let go of the records that are due, and return those that are not watched yet."""
        due, self._due, self._recent = self._due.values(), self._recent, {}
        for value, watch in due:
            self._compare(value, watch)
        return [
            (weakref.ref(value), watch)
            for value, watch in due
            if watch.reference is None and type(value).__weakrefoffset__  # a class with slots has no weak references
        ]

    def _compare(self, value: object, watch: _Watch) -> None:
        schema, before = watch.schema, watch.fingerprint
        watch.fingerprint = schema.fingerprint(value)
        if watch.fingerprint != before and self._quiet_until.get(schema, 0.0) <= (now := self.loop.time()):
            self._quiet_until[schema] = now + _WARNING_PAUSE_S
            _log.warning(
                "%s: a record of %s was changed outside its transaction, so that change was not saved. Load and change "
                "it in one write request, or in one function with @app.transaction. To build a result, change a copy.",
                self._service,
                schema.template,  # a key may be a secret, such as a session's token
            )

    def close(self) -> None:
        """Compare the records that are waiting."""
        if self._timer is not None:
            self._timer.cancel()
        for value, watch in (self._due | self._recent).values():
            self._compare(value, watch)
        self._watches, self._recent, self._due, self._timer = {}, {}, {}, None
