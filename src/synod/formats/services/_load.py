"""The progress of an instance that loads its copy of the tables: `/shards/SERVICE/loading-INSTANCE`.

This is not part of the instance's entry, because a replacement has no entry until its copy is loaded.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from synod.formats import compact_json, number_of, read_object, text_of

LOAD_PREFIX: Final = "loading-"


class Load(NamedTuple):
    """How far a load has come.

    Args:
        table: the one that is being loaded; empty if there is none at the moment.
        loaded: the records that were read, of all tables.
        total: the records that are known. This grows with each table.
        is_stalled: whether the load has made no progress for a long time.
    """

    table: str = ""
    loaded: int = 0
    total: int = 0
    is_stalled: bool = False

    def encode(self) -> bytes:
        """Return the value of the znode."""
        return compact_json(self._asdict())

    @classmethod
    def decode(cls, data: bytes) -> Load:
        """Read the valid parts of a value. Raise `ValueError` if it is not a JSON object."""
        return cls.of(read_object(data))

    @classmethod
    def of(cls, fields: Mapping[str, Any]) -> Load:
        """Read the valid parts of a JSON object."""
        loaded, total = (int(number_of(fields.get(key), 0)) for key in ("loaded", "total"))
        return cls(text_of(fields, "table"), loaded, total, fields.get("is_stalled") is True)

    def __str__(self) -> str:
        counts = f": {self.loaded:,} of {self.total:,} records" if self.total else ""
        return f"loading {self.table or 'its tables'}{counts}{', without progress' if self.is_stalled else ''}"
