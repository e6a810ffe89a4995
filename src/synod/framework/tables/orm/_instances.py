"""Undoes the changes to Django's model instances among a transaction function's arguments, when their rows are rolled back.

An *attempt* is one run of the function. If the attempt is *lost*, as after a conflict, its SQL is rolled back, and the function runs
again with the same arguments. But a rollback does not change Python objects:

    account.balance -= 10
    account.save()

The second attempt would start with the reduced balance, and charge the account twice. So a snapshot is taken before each attempt,
and restored after a lost one. It includes Django's caches: what the lost attempt has loaded into them, such as `order.customer` or
the rows of a queryset, is forgotten, and the next attempt loads it again. An instance that the snapshot does not reach gets its own
snapshot when the attempt first assigns a field or saves it.

    during the attempt, an instance was assigned or saved by  after a lost attempt
    --------------------------------------------------------  --------------------------------------------
    nobody, or the attempt alone                              the instance is restored
    other code alone, which shares it                         the instance stays as it is
    both                                                      the instance stays, and the restart is refused
"""

# ruff: noqa: ANN401 -- Django is optional

import functools
import sys
from collections.abc import Callable, Iterable
from typing import Any, Final

from synod.framework.tables.snapshots import Snapshot

_running: Final[set[Instances]] = set()


class Instances:
    """The model instances and querysets that some values lead to, during one attempt. Always `close` it.

    Args:
        values: the arguments of ordinary classes.
        is_own: returns whether the calling code belongs to the attempt.
    """

    def __init__(self, values: list[Any], is_own: Callable[[], bool]) -> None:
        self._is_own = is_own
        self._snapshot = Snapshot((), with_others=True)
        self._own: dict[int, Any] = {}  # instances by their IDs, like the next one
        self._foreign: dict[int, Any] = {}
        self._late: list[Snapshot] = []
        if (models := sys.modules.get("django.db.models")) is not None:
            _observe(models)
            self._snapshot = _snapshot_of(values)
            _running.add(self)

    def note(self, instance: Any) -> None:
        """Note that the calling code is about to assign a field or to save, in any thread."""
        number = id(instance)
        is_known = number in self._snapshot.objects or number in self._own
        if self._is_own():
            self._own[number] = instance
            if not is_known:
                self._late.append(Snapshot(_with_states([instance]), with_others=True))
        elif is_known:
            self._foreign[number] = instance

    def restore(self) -> str | None:
        """Undo the changes of a lost attempt. Return why the function cannot run again, if it cannot."""
        if self not in _running:
            return None
        self.close()
        shared = Snapshot(_with_states(self._foreign.values()), with_others=True).objects
        for snapshot in (*reversed(self._late), self._snapshot):
            for change in snapshot.changes():
                if id(change.value) not in shared:
                    change.undo()
        for number in self._own.keys() & self._foreign.keys():
            return f"both it and other code have changed one {type(self._own[number]).__name__}"
        return None

    def close(self) -> None:
        """Stop observing."""
        _running.discard(self)


def _snapshot_of(arguments: list[Any]) -> Snapshot:
    """Remember all that the arguments lead to, including prefetched rows: nothing else shows a change inside a `JSONField`."""
    models, snapshot = sys.modules["django.db.models"], Snapshot((), with_others=True)
    lazy = sys.modules["django.utils.functional"].SimpleLazyObject  # such as `request.user`
    classes = models.Model, models.QuerySet, models.query.RawQuerySet, models.Manager, lazy
    # `isinstance` would make a lazy object load itself.
    holders = [value for value in arguments if not issubclass(type(value), classes)]  # such as a form or a request
    values = [*arguments, *(part for holder in holders for part in [*getattr(holder, "__dict__", {}).values()])]
    while values:
        found = [value for value in values if issubclass(type(value), classes) and id(value) not in snapshot.objects]
        known = len(snapshot.others)
        snapshot.add(_with_states(found), with_others=True, objects_max=None)
        values = snapshot.others[known:]
    return snapshot


def _with_states(values: Iterable[Any]) -> list[Any]:
    """Add the state of each instance, which says whether it has a row yet, and caches related instances."""
    values = [*values]
    instances = [value for value in values if issubclass(type(value), sys.modules["django.db.models"].Model)]
    return values + [instance._state for instance in instances if hasattr(instance, "_state")]  # noqa: SLF001 -- documented


@functools.cache
def _observe(models: Any) -> None:
    """Report assignments and saves to the running attempts. Django has a signal only for the latter."""
    base, own = models.Model, vars(models.Model).get("__setattr__")

    def assign(self: Any, name: str, value: object) -> None:
        if _running and name in self.__dict__:  # the first assignment loads the field
            _note(self)
        if own is None:
            super(base, self).__setattr__(name, value)
        else:
            own(self, name, value)

    base.__setattr__ = assign
    models.signals.pre_save.connect(_note)


def _note(instance: object, **_signal: object) -> None:
    for attempt in _running.copy():
        attempt.note(instance)
