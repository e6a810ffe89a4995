"""Finds a change to a record that nothing will save, and tells the `Work` that has the record. That work then fails at its end.

A script or a WebSocket may load records for hours, so they cannot all be kept until its end. A record is kept only for its first
seconds. If the program still has it then, a shallow copy takes its place: the copy shares the record's lists, dicts and nested
models, and so shows their changes even after the program has dropped the record. A record is compared:

- shortly after it was handed out, and shortly after an assignment to a field
- when the program drops it
- when its work ends, or the instance or client closes
- when a write reads it, and after that write (`_cached_records`)

Some code has no result that could fail, such as a background task after the response, or a job that never ends. So a change is
also logged, unless a task has the record.
"""

import asyncio
import contextlib
import logging
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from itertools import islice
from typing import Final

from synod.framework._pace import TURN_BYTES
from synod.framework._work import Work, current_work

from ._schema import Schema
from ._watch import WATCH_BYTES, Watch

_log = logging.getLogger("synod.state")

CHECK_S: Final = 1.0
"""A record is compared after one to two such periods."""

KEPT_BYTES_MAX: Final = 4 << 20
"""The JSON size of the older records for which something is kept. That needs a bound, because a class with slots has no weak
references, and a copy keeps its record alive if a nested model refers back to the record."""

_COMPARED_BYTES_PER_S: Final = 2 << 20
_COMPARED_BYTES_MAX: Final = 8 << 20
"""The rate and the burst at which writes compare cached records, so that a busy process does not spend its time on that."""

_WARNING_PAUSE_S: Final = 60.0


class Watches:
    """The watched records of one service. A process may have two engines, and one may save what the other has loaded.

    `follow` is called once the program has kept a record, and starts the reports of assignments and reads.

    Attributes:
        script: the latest one that has loaded a record.
    """

    def __init__(self, service: str, follow: Callable[[], None]) -> None:
        self._service, self._follow = service, follow
        self._is_followed = False
        self.script: Work | None = None
        self._offered: dict[Watch, None] = {}
        self._budget_bytes, self._budget_at = float(_COMPARED_BYTES_MAX), 0.0
        self._by_id: dict[int, Watch] = {}
        self._unwatched: weakref.WeakValueDictionary[int, object] = weakref.WeakValueDictionary()
        self._quiet_until: dict[Schema, float] = {}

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

    def accept(self, value: object) -> None:
        """Let no work fail for the changes to an object so far. It has passed them on, or has got an error for them."""
        if (watch := self.find(value)) is not None:
            watch.accept()

    def remove(self, watch: Watch) -> None:
        """End a watch."""
        if watch.works:
            watch.leave_all()
        watch.is_over = True
        self._offered.pop(watch, None)
        if self._by_id.get(watch.id) is watch:
            self._by_id.pop(watch.id, None)

    def offer(self, watch: Watch) -> None:
        """Let `drop_uncached` consider a record, unless it belongs to a running task or job, which may yet `put` it."""
        if not watch.works or watch.works[0].is_script:
            self._offered[watch] = None

    def follow(self) -> None:
        """Learn from now on who uses the records."""
        self._follow()
        self._is_followed = True

    def follow_if_cached(self) -> None:
        """Do that if the program has kept a record. Other programs are spared the cost."""
        if not self._is_followed and self._offered and self.drop_uncached():
            self.follow()

    def may_compare(self, watch: Watch) -> bool:
        """Return whether a write can afford to compare a record twice. Under load, that holds for a large cache only now and then."""
        now = time.monotonic()
        earned, self._budget_at = (now - self._budget_at) * _COMPARED_BYTES_PER_S, now
        self._budget_bytes = min(self._budget_bytes + earned, _COMPARED_BYTES_MAX)
        if self._budget_bytes <= 0:
            return False
        self._budget_bytes -= 2 * watch.size
        return True

    def drop_uncached(self) -> list[Watch]:
        """Return the oldest offered records that the program still has, and forget the other offers."""
        cached, size = [], 0
        for watch in [*self._offered]:
            if size < KEPT_BYTES_MAX and watch.is_held:
                cached.append(watch)
                size += watch.size
            elif watch.owner is None:
                watch.compare()
                self.remove(watch)
            else:
                self._offered.pop(watch, None)
        return cached

    def warn(self, schema: Schema, now: float) -> None:
        """Log a change to a record, unless that was logged recently. Its key may be a secret, such as a token."""
        if self._quiet_until.get(schema, now) <= now:
            self._quiet_until[schema] = now + _WARNING_PAUSE_S
            _log.warning(
                "%s: a record of %s was changed outside its transaction, so that change was not saved. Load and change "
                "it in one write request, or in one function with @app.transaction. To build a result, change a copy.",
                *(self._service, schema.template),
            )


class UnsavedRecords:
    """The records that one engine has handed out, and that are outside a transaction. Use it on the engine's event loop.

    Attributes:
        script: has the records that no other work has loaded, if this is the engine of a script's blocking tables.
    """

    def __init__(self, watches: Watches) -> None:
        self._loop, self.watches = asyncio.get_running_loop(), watches
        self.script: Work | None = None
        self._recent: dict[Watch, object] = {}
        self._due: dict[Watch, object] = {}
        self._older: set[Watch] = set()
        self._kept_sizes: OrderedDict[Watch, int] = OrderedDict()
        self._kept_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def work(self) -> Work | None:
        """That of the calling code."""
        return current_work() or self.script

    def add(self, schema: Schema, key: str, value: object, fingerprint: object = None) -> None:
        """Notice if a record changes from now on."""
        self.forget(value)
        watch, place = Watch(schema, value, self, fingerprint), (schema, key)
        if (work := current_work() or self.script) is not None:
            watch.join(work)
            work.note_stored(place, watch.base)
        script = self.watches.script
        if script is not work and script is not None and script.is_running:
            script.note_stored(place, watch.base, is_own=False)  # a test saves through a request to its own process
        if work is not None and work.is_script:
            self.watches.script = work
        self.watches.add(watch)
        self.watches.offer(watch)
        self.look_soon(watch, value)

    def references_for(self, watch: Watch) -> int:
        """Return how many references to a record wait for its next comparisons."""
        return (watch in self._recent) + (watch in self._due)

    def forget(self, value: object) -> None:
        """Note that a transaction saves this object."""
        if (watch := self.watches.find(value)) is None:
            return
        watch.is_over = True
        self.watches.remove(watch)
        self.watches.note_loaded(value)  # the attempt may lose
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
        """Warn if the latest comparison of a record has found a new change."""
        if watch.latest is watch.base or watch.latest == watch.logged or any(work.is_bounded for work in watch.works):
            return
        change, watch.logged = watch.difference(watch.base), watch.latest
        if change is not None and not any(work.has_stored(change) for work in watch.works):
            self.watches.warn(watch.schema, self._loop.time())

    def _look(self, recent_before: int | None = None) -> None:
        """Compare the due records, over several turns of the event loop. Each turn keeps up with what was handed out since the last."""
        at_least = 0 if recent_before is None else len(self._recent) - recent_before
        spent = 0
        for count, watch in enumerate([*islice(self._due, max(at_least, TURN_BYTES // WATCH_BYTES))]):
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
        self.report(watch)
        watch.follow(value)
        self.watches.follow()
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
        self.watches.remove(watch)
        self._release(watch)
        self._recent.pop(watch, None)
        self._due.pop(watch, None)
        self._older.discard(watch)
        watch.reference = None

    def close(self) -> None:
        """Compare all records a last time. A cache outlives the client of a lifespan, so it stays watched."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        cached = set(self.watches.drop_uncached())
        for watch in {*self._due, *self._recent, *self._older}:
            if watch in cached and (value := watch.record) is not None:
                watch.compare()
                self.report(watch)
                watch.weaken()
                watch.owner = None
                watch.follow(value)
            else:
                self.compare_last(watch)
        self._due, self._recent, self._older, self._kept_sizes = {}, {}, set(), OrderedDict()
