"""Fails a write that changes a record which was loaded before it, such as one in a global cache. Start with `CachedRecords.check`.

    the record has changed through         the change counts for
    -------------------------------------  ------------------------------------------------------------
    an assignment                          the code that has assigned
    a list, a dict or a model inside it    the code that has last read such a field of the record

So a write compares only the records that it reads: at its first read, and when other code reads them or the write ends. A write
may update the stored record together with its cache, which loses nothing.

A refused change is undone. Otherwise the client's retry would change nothing, and succeed. That may also undo what other code has
changed since, so a later `put` of that object fails.
"""

import weakref
from collections.abc import Callable, Collection
from typing import Final

from synod.framework._work import UnsavedChange, Work
from synod.framework.state import unsaved

from ._unsaved import Watches
from ._watch import Difference, Watch

_READ_MAX: Final = 10_000
"""A job may never end, so it keeps only so many of the records that it has read."""

type _Before = tuple[object, object]
"""A record, which the write may drop, and its earlier form."""


class CachedRecords:
    """The records outside a transaction that one write or `Work` has used. All its attempts share this object, in any thread.

    Args:
        watches: those of the service.
        work: what the write is a part of. Its own end finds a change inside the records that it has loaded.
    """

    __slots__ = ("__weakref__", "_changed", "_error", "_read", "_watches", "_work")

    def __init__(self, watches: Watches, work: Work | None) -> None:
        watches.follow_if_cached()
        self._watches, self._work = watches, work
        self._read: dict[Watch, _Before] = {}  # no other code has used them since
        self._changed: dict[Watch, _Before] = {}
        self._error: UnsavedChange | None = None

    def note_assignment(self, watch: Watch) -> None:
        """Note an assignment of the write."""
        self._changed.setdefault(watch, self._read.get(watch) or (watch.record, watch.latest))

    def begin_read(self, watch: Watch) -> None:
        """Answer for the changes inside a record from now on."""
        if self._work not in watch.works and self._watches.may_compare(watch):
            watch.compare()
            self._read[watch] = watch.record, watch.latest
            watch.reader = weakref.ref(self)
            if len(self._read) > _READ_MAX:
                self.end_read(next(iter(self._read)))

    def end_read(self, watch: Watch, *, is_own_change: bool = True) -> None:
        """Stop answering for them. Without `is_own_change`, other code has just assigned a field."""
        watch.reader = None
        if (before := self._read.pop(watch, None)) is not None and is_own_change:
            watch.compare()
            if watch.latest != before[1]:
                self._changed.setdefault(watch, before)

    def leave(self, work: Work) -> None:
        """Tell a job or a WebSocket of its changes, because it ends. They may be old, so they are not undone."""
        for watch in [*self._read]:
            self.end_read(watch)
        for watch in [*self._changed]:
            watch.leave(work)

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to check."""
        return not self._read and not self._changed

    def check(
        self, is_saved: Callable[[Watch, Difference], bool], *, except_ids: Collection[int] = ()
    ) -> UnsavedChange | None:
        """Return the error of the write. `is_saved` says whether a change reaches the store in another way."""
        for watch in [*self._read]:
            self.end_read(watch)
        for watch, (_, before) in [*self._changed.items()]:
            watch.compare()
            if watch.id in except_ids or (change := watch.difference(before)) is None:
                continue
            if is_saved(watch, change):
                watch.accept()
                continue
            watch.undo(change)
            self._error = unsaved(
                UnsavedChange,
                f"a record of {change.template} that was loaded earlier, such as one in a cache, was changed",
                "Load and change the record in one write request, or in one function with @app.transaction. To build a "
                "result, change a deep copy.",
            )
        return self._error
