"""Rolls the model instances of Django among a function's arguments back, together with their rows."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable
from typing import Any

from synod.framework.tables.snapshots import Snapshot


class Instances:
    """The instances among some values, and the related instances that they have loaded, as they are before an attempt."""

    def __init__(self, values: Iterable[object]) -> None:
        self._snapshots: dict[int, tuple[str, Snapshot]] = {}  # by the ID of an instance, with its table
        if (library := sys.modules.get("django.db.models")) is None:
            return
        pending: list[Any] = [*values]
        while pending:
            value = pending.pop()
            if issubclass(type(value), library.Model) and id(value) not in self._snapshots:  # no lazy object is loaded
                state, options = value._state, value._meta  # noqa: SLF001 -- Django documents both
                pending += [*state.fields_cache.values()]
                self._snapshots[id(value)] = (options.db_table, Snapshot([value, state], with_others=True))

    def restore(self, tables: Collection[str | None]) -> None:
        """Restore the instances of the tables that a lost attempt has written. Other code may have changed the rest."""
        for table, snapshot in self._snapshots.values():
            if table in tables:
                snapshot.restore()
