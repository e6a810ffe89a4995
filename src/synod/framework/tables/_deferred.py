"""Changes that a commit applies to the records as they are then, and not as the handler has read them. Django's sessions use them.

A change is a function, which runs again whenever another write precedes the commit. So such a write restarts no handler. Only
a handler that knows that it may run again (`Transaction.is_joined`) is restarted, and only if an expectation has become false, or
a change no longer applies. Start with `DeferredChanges.add_to`.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from synod.framework.state.commit import Collision, Commit, Committer, Versioned

from ._record import Record
from ._schema import Schema

_log = logging.getLogger("synod.state")


@dataclass(eq=False)
class DeferredChange:
    """A change of some records of one table.

    Attributes:
        apply: takes the objects by their keys, with None for an absent record, and replaces some. If its conditions do not
            hold, it replaces none, and returns False. It runs on the event loop.
    """

    keys: tuple[str, ...]
    apply: Callable[[dict[str, Any]], bool]
    is_rolled_back: bool = False
    is_saved: bool = False


class DeferredChanges:
    """Those of one attempt. The attempt must not use their table in any other way.

    Attributes:
        changes: those that are not saved yet, in their order.
        expectations: keys that the handler has read, each with a test of its object.
    """

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self.changes: list[DeferredChange] = []
        self.expectations: list[tuple[str, Callable[[Any], bool]]] = []
        self._submitted: dict[DeferredChange, bool] = {}  # with whether each has applied

    def keys(self, *, is_checked: bool) -> set[str]:
        """Return the keys that a commit needs. `is_checked` says whether it tests the expectations."""
        keys = {key for change in self.changes for key in change.keys}
        return keys | {key for key, _ in self.expectations} if is_checked else keys

    async def add_to(self, commit: Commit, committer: Committer, *, is_checked: bool) -> Collision | None:
        """Put the result of the changes into a commit, in place of an earlier result. Return why the handler must run again."""
        keys, changes, expectations = self.keys(is_checked=is_checked), self.changes[:], self.expectations[:]
        states = await asyncio.gather(*map(committer.read, keys))
        records = {
            key: Record(self._schema, key, committer.pending.get(key, state))
            for key, state in zip(keys, states, strict=True)
        }
        stored = {key: record.get() for key, record in records.items()}
        values = dict(stored)
        self._submitted = {change: change.apply(values) for change in changes}
        for key, record in records.items():
            commit.reads[key] = record.versioned
            commit.writes.pop(key, None)
            if values[key] is not stored[key]:
                commit.writes[key] = self._write_of(record, values[key])
        if not is_checked:
            return None
        lost = [key for key, holds in expectations if not holds(stored[key])]
        lost += [change.keys[0] for change, has_applied in self._submitted.items() if not has_applied]
        return Collision(lost[0]) if lost else None

    def _write_of(self, record: Record, value: object) -> Versioned:
        if value is None:
            record.delete()
            return Versioned(record.state())
        record.put(value)
        write = Versioned(record.state())
        if self._schema.lifetime_of is not None:
            write.ttl_s = self._schema.lifetime_of(value)
        return write

    def note_saved(self) -> None:
        """Note that the commit of the latest `add_to` has succeeded."""
        for change, has_applied in self._submitted.items():
            change.is_saved = True
            if not has_applied:
                _log.warning(
                    "A change to %s was dropped, because another request has just deleted or created that record.",
                    change.keys[0],
                )
        self.changes = [change for change in self.changes if not change.is_saved]
        self.expectations, self._submitted = [], {}

    def roll_back(self, kept: int = 0) -> None:
        """Undo all changes but the first `kept`. The expectations remain."""
        for change in self.changes[kept:]:
            change.is_rolled_back = True
        del self.changes[kept:]
