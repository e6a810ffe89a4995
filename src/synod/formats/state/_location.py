"""`/state/NAME/location`: which store holds a state, and whether a command has left the state incomplete."""

import json
from typing import Final, NamedTuple

from synod.formats import read_object

CELL: Final = "cell"
POSTGRESQL: Final = "postgresql"

RESTORE: Final = "restore"
"""Begins the mark of an unfinished `synod restore`."""

_HAS_TABLES: Final = "(it has tables: upgrade this program to synod 0.6.0 or later)"
"""Marks a state with tables, in the place of an unfinished command. Stored locations have this exact text."""


class Location(NamedTuple):
    """Where a state is.

    Attributes:
        store: `CELL` or `POSTGRESQL`.
        database: the host and name of the database, for messages.
        state_id: the state's id in that database, which identifies the database even if its address changes.
        unfinished: the option of a `synod state` command that has begun to change the state, and has not finished;
            or `restore --below PATH`.
        has_tables: whether clients with tables may be using the state. A command that is unfinished hides this.
    """

    store: str
    database: str = ""
    state_id: str = ""
    unfinished: str = ""
    has_tables: bool = False

    def encode(self) -> bytes:
        """Return the value of the znode."""
        fields = self._asdict() | {"unfinished": self.unfinished or _HAS_TABLES * self.has_tables, "has_tables": False}
        return json.dumps({name: value for name, value in fields.items() if value}).encode()

    @classmethod
    def decode(cls, data: bytes) -> Location:
        """Read a location, whose store may be one of a later version. Raise `ValueError` if it names no store."""
        fields = read_object(data)
        if "store" not in fields:
            raise ValueError("expected the field `store`")
        store, database, state_id, unfinished = (str(fields.get(name) or "") for name in cls._fields[:4])
        has_tables = unfinished == _HAS_TABLES
        return cls(store, database, state_id, "" if has_tables else unfinished, has_tables)

    @classmethod
    def of(cls, data: bytes) -> Location | None:
        """Return the location in a znode if this version can use it, and otherwise None."""
        try:
            location = cls.decode(data)
        except ValueError:
            return None
        return location if location.store in (CELL, POSTGRESQL) else None

    def command(self, name: str) -> str:
        """Return the unfinished command, for messages."""
        if self.unfinished.startswith(RESTORE):
            return f"synod restore FILE --cell HOSTS{self.unfinished.removeprefix(RESTORE)} --force"
        return f"synod state {name} {self.unfinished}"

    def __str__(self) -> str:
        return "the cell" if self.store == CELL else f"PostgreSQL at {self.database}"
