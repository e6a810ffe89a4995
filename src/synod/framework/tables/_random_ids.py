"""Recognizes the IDs that a default has just drawn at random. `add` presumes that such an ID is unused, which saves a read.

The commit checks the presumption, so a mistake never changes a result. But the code behind `add` then runs once for a duplicate.
A default may also return a UUID that exists already, such as a constant, or the ID of the current tenant. So an ID is random if:

    the default factory   and
    -------------------   ------------------------------------------------------------------------------------------------
    is `uuid4`            the caller has not set the field
    is anything else      also, the ID contains a UUID of version 4 or 7, which this process has not added recently. The
                          factory's first ID is read, and so are all of its IDs once one of them has turned out to be taken

The factory itself is never called here, because it may count, or draw from a seeded sequence.
A dataclass does not record whether the caller has set a field, so its ID is always read.
"""

import re
import uuid
from collections import OrderedDict
from collections.abc import Collection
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
        self._defaults = {
            field.name: _Default(is_uuid4=field.factory is uuid.uuid4)
            for field in stored_fields(model)
            if field.name in id_names and callable(field.factory)
        }

    def is_random(self, record: object) -> bool:
        """Return whether a part of a record's ID is random, so that no stored record is likely to have that ID."""
        return any(self._defaults[name].has_drawn(getattr(record, name)) for name in self._generated_names(record))

    def note_taken(self, record: object) -> None:
        """Note that a stored record has the ID of this new one."""
        for name in self._generated_names(record):
            self._defaults[name].note_taken()

    def _generated_names(self, record: object) -> list[str]:
        given: Collection[str] = getattr(record, "model_fields_set", self._defaults)
        return [name for name in self._defaults if name not in given]


class _Default:
    """What the results of one field's default factory have shown."""

    def __init__(self, *, is_uuid4: bool) -> None:
        self._is_uuid4 = is_uuid4
        self._recent: OrderedDict[str, None] = OrderedDict()
        self._was_taken = False

    def has_drawn(self, result: object) -> bool:
        """Note a result of the factory, and return whether it is random."""
        if self._is_uuid4:
            return True
        uuids = "".join(_RANDOM_UUID.findall(str(result)))
        if self._was_taken or not uuids or uuids in self._recent:
            return False
        is_first = not self._recent
        self._recent[uuids] = None
        if len(self._recent) > _RECENT_MAX:
            self._recent.popitem(last=False)
        return not is_first

    def note_taken(self) -> None:
        """Stop trusting the factory."""
        self._was_taken = True
