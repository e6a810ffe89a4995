"""Fails a write that changes a record which was loaded before it, such as one in a global cache. Start with `CachedRecords.check`.

    the record has changed through              and the write
    ------------------------------------------  ----------------------------------------------------------------
    an assignment of the write                  fails
    an assignment of other code                 is not affected
    a list, a dict or a model inside it         fails, unless other code puts the record within `_PUT_WAIT_S`

Nothing tells who has changed a list, so the last row compares the cached records before and after the write. A write may update
the stored record together with its cache, which loses nothing.

A refused change is undone. Otherwise the client's retry would change nothing, and succeed. The change may have come from other
code, so a later `put` of that object fails.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator
from typing import Final

from synod.framework._work import UnsavedChange, Work
from synod.framework.state import unsaved

from ._unsaved import Watches
from ._watch import Difference, Watch

_PUT_WAIT_S: Final = 1.0
_PUT_POLL_S: Final = 0.01


class CachedRecords:
    """The records outside a transaction that one write may change. All its attempts share this object.

    Args:
        watches: those of the service.
        work: what the write is a part of. Its own end finds a change inside the records that it has loaded.
    """

    __slots__ = ("_assigned", "_before", "_error")

    def __init__(self, watches: Watches, work: Work | None) -> None:
        self._before = {  # it keeps each record alive, because the write may drop it
            watch: (watch.record, watch.latest, watch.assignments)
            for watch in watches.cached()
            if work not in watch.works
        }
        self._assigned: set[Watch] = set()
        self._error: UnsavedChange | None = None

    def note_assignment(self, watch: Watch) -> None:
        """Note an assignment of the write. Any thread may do that."""
        self._before.setdefault(watch, (watch.record, watch.latest, 0))
        self._assigned.add(watch)

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to check."""
        return not self._before

    async def check(
        self, is_saved: Callable[[Watch, Difference], bool], *, except_ids: Collection[int] = ()
    ) -> UnsavedChange | None:
        """Return the error of the write. `is_saved` says whether a change reaches the store in another way."""
        waited_s = 0.0
        lost = [*self._lost(is_saved, [watch for watch in [*self._before] if watch.id not in except_ids])]
        while lost and waited_s < _PUT_WAIT_S and self._assigned.isdisjoint(dict(lost)):
            await asyncio.sleep(_PUT_POLL_S)
            waited_s += _PUT_POLL_S
            lost = [*self._lost(is_saved, [*dict(lost)])]
        for watch, change in lost:
            watch.undo(change)
            self._error = unsaved(
                UnsavedChange,
                f"a record of {change.template} that was loaded earlier, such as one in a cache, was changed",
                "Load and change the record in one write request, or in one function with @app.transaction. To build a "
                "result, change a deep copy.",
            )
        return self._error

    def _lost(
        self, is_saved: Callable[[Watch, Difference], bool], watches: list[Watch]
    ) -> Iterator[tuple[Watch, Difference]]:
        for watch in watches:
            _, before, assignments = self._before[watch]
            if watch not in self._assigned and watch.assignments != assignments:
                continue
            watch.compare()
            if (change := watch.difference(before)) is None:
                continue
            if is_saved(watch, change):
                watch.accept()
            else:
                yield watch, change
