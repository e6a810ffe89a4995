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
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from typing import Final

from ._schema import Schema
from ._watches import CURRENT_CALL, Watch, Watches

CHECK_S: Final = 1.0
"""A record is compared after one to two such periods."""

KEPT_BYTES_MAX: Final = 4 << 20
"""The JSON size of the older records for which something is kept. That needs a bound, because a class with slots has no weak
references, and a copy keeps its record alive if a nested model refers back to the record."""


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
        self._schedule(watch, value)

    def forget(self, value: object) -> None:
        """Note that a transaction saves this object."""
        if (watch := self._watches.find(value)) is None:
            return
        self._watches.remove(watch)
        if watch.owner is self:
            self._end(watch)
        elif watch.owner is not None:
            watch.owner.end_soon(watch)

    def compare_soon(self, watch: Watch, record: object) -> None:
        """Keep a record until it has been compared. Any thread may call this."""
        self._call_soon(self._schedule, watch, record)

    def end_soon(self, watch: Watch) -> None:
        """Compare a record a last time. Any thread may call this."""
        self._call_soon(self._compare_last, watch)

    def _call_soon(self, function: Callable[..., object], *args: object) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(function, *args, context=Context())

    def _schedule(self, watch: Watch, value: object) -> None:
        if not watch.is_over:
            self._recent[watch] = value
            self._timer = self._timer or self._loop.call_later(CHECK_S, self._look, context=Context())

    def _compare_last(self, watch: Watch) -> None:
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

    def _look(self) -> None:
        due, self._due, self._recent = self._due, self._recent, {}
        self._timer = self._loop.call_later(CHECK_S, self._look) if self._due else None
        for watch in list(due):
            watch.compare()
            watch.weaken()
            del due[watch]
            self._keep_if_alive(watch)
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
            self._compare_last(watch)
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
            self._compare_last(watch)
