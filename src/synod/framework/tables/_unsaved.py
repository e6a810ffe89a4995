"""Warns about a change to a record that nothing will save.

A script or a WebSocket may load records for hours, so they cannot all be kept until its end. A record is kept only for its first
seconds. If the program still has it then, a shallow copy takes its place: the copy shares the record's lists, dicts and nested
models, and so shows their changes even after the program has dropped the record.

    a record is compared                      and a change is reported
    ----------------------------------------  -------------------------------------------------------------------
    shortly after it was handed out           now, unless the sent call that has loaded it still runs and has it
    shortly after an assignment to a field    likewise
    when the program drops it                 now
    when the sent call that has it returns    now
    when the instance or client closes        now

Until a change is reported, `put` can still save it without a warning.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import weakref
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context, ContextVar
from itertools import islice
from typing import Final

from synod.framework._pace import TURN_BYTES
from synod.framework.state.models import watch_assignments

from ._schema import Schema

_log = logging.getLogger("synod.state")

CHECK_S: Final = 1.0
"""A record is compared after one to two such periods."""

KEPT_BYTES_MAX: Final = 4 << 20
"""The JSON size of the older records for which something is kept. That needs a bound, because a class with slots has no weak
references, and a copy keeps its record alive if a nested model refers back to the record."""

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
        self, schema: Schema, value: object, owner: UnsavedRecords | None = None, fingerprint: object = None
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
        """What the record counts toward `KEPT_BYTES_MAX`."""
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
            with contextlib.suppress(
                Exception
            ):  # a class may refuse copies, and is then compared only while it is alive
                self.kept = copy.copy(record)

    def note(self, target: object, _name: str) -> None:
        """Note an assignment, in any thread."""
        if self.owner is not None and target is self.record:
            self.owner.call_soon(self.owner.look_soon, self, target)

    def _note_dropped(self, _reference: object) -> None:
        if self.owner is not None:
            self.owner.call_soon(self.owner.compare_last, self)


class Watches:
    """The watched records of one service. A process may have two engines, and one may save what the other has loaded."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._by_id: dict[int, Watch] = {}
        self._unwatched: weakref.WeakValueDictionary[int, object] = weakref.WeakValueDictionary()
        self._quiet_until: dict[tuple[Schema, str], float] = {}

    def add(self, watch: Watch) -> None:
        """Let `find` return a watch."""
        self._by_id[watch.id] = watch

    def find(self, value: object) -> Watch | None:
        """Return the watch of an object. One that has just died may have had the same ID."""
        watch = self._by_id.get(id(value))
        return watch if watch is not None and watch.record is value else None

    def note_loaded(self, value: object) -> None:
        """Remember that a table has handed out an object that has no watch. A class with slots cannot be remembered."""
        if type(value).__weakrefoffset__:
            self._unwatched[id(value)] = value

    def is_loaded(self, value: object) -> bool:
        """Return whether a table has handed out an object, or a sent call has received it."""
        return self.find(value) is not None or id(value) in self._unwatched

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


class UnsavedRecords:
    """The records that one engine has handed out, and that are outside a transaction. Use it on the engine's event loop."""

    def __init__(self, watches: Watches) -> None:
        self._loop, self._watches = asyncio.get_running_loop(), watches
        self._recent: dict[Watch, object] = {}
        self._due: dict[Watch, object] = {}
        self._older: set[Watch] = set()
        self._kept_sizes: OrderedDict[Watch, int] = OrderedDict()
        self._kept_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, schema: Schema, value: object, fingerprint: object = None) -> None:
        """Warn if a record changes from now on."""
        self.forget(value)
        watch = Watch(schema, value, self, fingerprint)
        if (call := CURRENT_CALL.get()) is not None and call.is_running and call.loop is self._loop:
            watch.call = call
            call.loaded.add(watch)
        self._watches.add(watch)
        self.look_soon(watch, value)

    def forget(self, value: object) -> None:
        """Note that a transaction saves this object."""
        if (watch := self._watches.find(value)) is None:
            return
        self._watches.remove(watch)
        self._watches.note_loaded(value)  # the attempt may lose
        if watch.owner is self:
            self._end(watch)
        elif watch.owner is not None:
            watch.owner.call_soon(watch.owner.compare_last, watch)

    def call_soon(self, function: Callable[..., object], *args: object) -> None:
        """Call a method from any thread."""
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(function, *args, context=Context())

    def look_soon(self, watch: Watch, value: object) -> None:
        """Keep a record until it has been compared."""
        if not watch.is_over:
            self._recent[watch] = value
            self._timer = self._timer or self._loop.call_later(CHECK_S, self._look, context=Context())

    def compare_last(self, watch: Watch) -> None:
        """Compare a record, and stop watching it."""
        if not watch.is_over:
            watch.compare()
            self.report(watch)
        self._end(watch)

    def report(self, watch: Watch) -> None:
        """Warn if the latest comparison of a record has found a change."""
        if watch.take_change():
            place = "" if watch.call is None else f", in {watch.call.name}"
            self._watches.warn(
                watch.schema,
                f"was changed outside its transaction{place}, so that change was not saved. Load and change it in one "
                "write request, or in one function with @app.transaction. To build a result, change a copy.",
                self._loop.time(),
            )

    def _look(self, recent_before: int | None = None) -> None:
        """Compare the due records, over several turns of the event loop. Each turn keeps up with what was handed out since the last."""
        at_least = 0 if recent_before is None else len(self._recent) - recent_before
        spent = 0
        for count, watch in enumerate([*islice(self._due, max(at_least, TURN_BYTES // _WATCH_BYTES))]):
            if spent >= TURN_BYTES and count >= at_least:
                break
            watch.compare()
            watch.weaken()
            del self._due[watch]
            self._keep_if_alive(watch)
            spent += watch.size
        if self._due:
            self._timer = self._loop.call_later(0, self._look, len(self._recent))
        else:
            self._due, self._recent = self._recent, {}
            self._timer = self._loop.call_later(CHECK_S, self._look) if self._due else None
        while self._kept_bytes > KEPT_BYTES_MAX:
            self._evict(next(iter(self._kept_sizes)))

    def _keep_if_alive(self, watch: Watch) -> None:
        if (value := watch.record) is None:  # most records have died just now
            self.report(watch)
            self._end(watch)
            return
        if watch.call is None:
            self.report(watch)
        watch.follow(value)
        self._older.add(watch)
        self._kept_bytes += watch.size - self._kept_sizes.pop(watch, 0)
        self._kept_sizes[watch] = watch.size

    def _evict(self, watch: Watch) -> None:
        if watch.reference is None:
            self.compare_last(watch)
        else:
            watch.compare()
            self._release(watch)

    def _release(self, watch: Watch) -> None:
        watch.kept = None
        self._kept_bytes -= self._kept_sizes.pop(watch, 0)

    def _end(self, watch: Watch) -> None:
        self._watches.remove(watch)
        self._release(watch)
        self._recent.pop(watch, None)
        self._due.pop(watch, None)
        self._older.discard(watch)
        watch.reference = None
        if watch.call is not None:
            watch.call.loaded.discard(watch)

    def close(self) -> None:
        """Compare all records a last time."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for watch in {*self._due, *self._recent, *self._older}:
            self.compare_last(watch)
