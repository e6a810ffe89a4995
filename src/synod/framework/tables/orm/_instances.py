"""Undoes the changes to Django's model instances among a transaction function's arguments, when their rows are rolled back.

An *attempt* is one run of the function. If the attempt is *lost*, as after a conflict, its SQL is rolled back, and the function runs
again with the same arguments. But a rollback does not change Python objects:

    account.balance -= 10
    account.save()

The second attempt would start with the reduced balance, and charge the account twice. So `Instances` takes a snapshot of each
instance before an attempt, and restores the snapshots after a lost one.
"""

import sys
from collections.abc import Collection, Iterable
from typing import Any

from synod.framework.tables.snapshots import Snapshot


class Instances:
    """Snapshots of the model instances among some values, and of the related instances that they have loaded."""

    def __init__(self, values: Iterable[object]) -> None:
        # The name of the table and the snapshot, by `id(instance)`.
        self._snapshots: dict[int, tuple[str, Snapshot]] = {}
        django_models = sys.modules.get("django.db.models")
        if django_models is None:  # the program does not use Django's ORM
            return
        unvisited: list[Any] = list(values)
        while unvisited:
            value = unvisited.pop()
            # `isinstance` would make a lazy object, such as `request.user`, load itself.
            if not issubclass(type(value), django_models.Model) or id(value) in self._snapshots:
                continue
            table = value._meta.db_table  # noqa: SLF001 -- Django documents it
            # The state says whether the instance has a row yet, and caches related instances such as `order.customer`.
            state = value._state  # noqa: SLF001 -- Django documents it
            snapshot = Snapshot([value, state], with_others=True)  # by default, it skips objects of ordinary classes
            self._snapshots[id(value)] = (table, snapshot)
            unvisited.extend(state.fields_cache.values())

    def restore(self, tables: Collection[str | None]) -> None:
        """Restore the instances of the tables that a lost attempt has written.

        The other instances stay as they are, because their changes may come from other code that shares them.
        """
        for table, snapshot in self._snapshots.values():
            if table in tables:
                snapshot.restore()
