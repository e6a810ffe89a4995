"""Converts the records of a large attempt ahead of its commit, while other requests run.

The commit must take all states at one moment. A task that outlives its handler can still assign to the objects, and half of its
change would be saved otherwise. So a prepared state counts only if its object is still the same then, which is cheaper to find out.
"""

import contextlib

from synod.framework._pace import RECORD_BYTES, Pace

from ._record import Record
from .snapshots import Snapshot


class PreparedChanges:
    """The results of `Record.change` in a sealed attempt, in which nothing can put or delete a record."""

    def __init__(self) -> None:
        self._prepared: dict[Record, tuple[Snapshot, bytes | None]] = {}

    async def prepare(self, records: list[Record], pace: Pace) -> None:
        """Convert records that have objects."""
        for record in records:
            state = None
            with contextlib.suppress(Exception):  # the commit raises it again, unless the attempt is rejected
                state = record.change()
                contents = Snapshot([record.value], with_others=False)
                if not contents.others:  # those can change unnoticed
                    self._prepared[record] = contents, state
            await pace.spend(RECORD_BYTES + len(state or record.versioned.state))

    def change_of(self, record: Record) -> bytes | None:
        """Return what `Record.change` would return now."""
        prepared = self._prepared.get(record)
        return record.change() if prepared is None or prepared[0].is_outdated() else prepared[1]
