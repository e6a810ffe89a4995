"""Recognizes the IDs that a default has just drawn at random. `add` presumes that such an ID is unused, which saves a read.

The commit checks the presumption, so a mistake never changes a result. But the code behind `add` then runs once for a duplicate.
A default may also return a UUID that exists already, such as a constant, or the ID of the current tenant. So an ID is random if:

    the default factory   and
    -------------------   ------------------------------------------------------------------------------------------------
    is `uuid4`            the caller has not set the field
    is anything else      also, the ID contains a UUID of version 4 or 7, which this process has not added recently, and
                          the factory has returned different UUIDs whenever it was called twice in a row

A dataclass does not record whether the caller has set a field, so its ID is always read.
"""

from __future__ import annotations

import re
import uuid
from collections import OrderedDict
from collections.abc import Callable, Collection
from typing import Final

from synod.framework.conversion import stored_fields

_RANDOM_UUID: Final = re.compile(
    "[0-9a-f]{8}-?[0-9a-f]{4}-?[47][0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}", re.IGNORECASE
)

_RECENT_MAX: Final = 1000
"""The remembered IDs of one field take about 200 kB."""


class RandomIds:
    """Judges the IDs of the new records of one table."""

    def __init__(self, model: type, id_names: Collection[str]) -> None:
        self._factories = {
            field.name: _Factory(field.factory)
            for field in stored_fields(model)
            if field.name in id_names and callable(field.factory)
        }

    def is_random(self, record: object) -> bool:
        """Return whether a part of a record's ID is random, so that no stored record is likely to have that ID."""
        given: Collection[str] = getattr(record, "model_fields_set", self._factories)
        return any(
            name not in given and factory.has_drawn(getattr(record, name)) for name, factory in self._factories.items()
        )


class _Factory:
    """The default factory of one field, and what its results have shown."""

    def __init__(self, make: Callable[[], object]) -> None:
        self._make = make
        self._recent: OrderedDict[str, None] = OrderedDict()
        self._is_random = True

    def has_drawn(self, result: object) -> bool:
        """Note a result of the factory, and return whether it is random."""
        if self._make is uuid.uuid4:
            return True
        if not self._is_random or not (uuids := _uuids_in(result)):
            return False
        # A repeated result proves nothing about the factory: a transaction that runs again may add the same object.
        is_repeated = uuids in self._recent
        if is_repeated or not self._recent:
            self._is_random = self._varies()
        self._recent[uuids] = None
        if len(self._recent) > _RECENT_MAX:
            self._recent.popitem(last=False)
        return self._is_random and not is_repeated

    def _varies(self) -> bool:
        try:
            return _uuids_in(self._make()) != _uuids_in(self._make())
        except Exception:  # noqa: BLE001 -- the application has not made this call, so the error must not reach it
            return False


def _uuids_in(result: object) -> str:
    return "".join(_RANDOM_UUID.findall(str(result)))
