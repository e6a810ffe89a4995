"""Undoes the changes to Django's model instances among a transaction function's arguments, when their rows are rolled back.

An *attempt* is one run of the function. If the attempt is *lost*, as after a conflict, its SQL is rolled back, and the function runs
again with the same arguments. But a rollback does not change Python objects:

    account.balance -= 10
    account.save()

The second attempt would start with the reduced balance, and charge the account twice. So a snapshot is taken before each attempt,
and restored after a lost one. It includes Django's caches: what the lost attempt has loaded into them, such as `order.customer` or
the rows of a queryset, is forgotten, and the next attempt loads it again. An instance is restored even if it was not saved,
because the next attempt or the caller may save it.
"""

import sys
from collections.abc import Iterable
from typing import Any

from synod.framework.tables.snapshots import Snapshot


class Instances:
    """A snapshot of the model instances and querysets among some values, and of all that they have loaded."""

    def __init__(self, values: Iterable[Any]) -> None:
        self._snapshot = snapshot = Snapshot((), with_others=True)
        if (models := sys.modules.get("django.db.models")) is None:  # the program does not use Django's ORM
            return
        classes = (
            models.Model,
            models.QuerySet,
            models.query.RawQuerySet,
            models.Manager,  # such as `order.lines`
            sys.modules["django.utils.functional"].SimpleLazyObject,  # such as `request.user`
        )
        # `isinstance` would make a lazy object load itself.
        while found := [value for value in values if issubclass(type(value), classes)]:
            # The state says whether an instance has a row yet, and caches related instances.
            states = [value._state for value in found if issubclass(type(value), models.Model)]  # noqa: SLF001 -- documented
            known = len(snapshot.others)
            snapshot.add(found + states, with_others=True, objects_max=None)
            values = [value for value in snapshot.others[known:] if id(value) not in snapshot.objects]

    def restore(self) -> None:
        """Undo the changes of a lost attempt."""
        self._snapshot.restore()
