"""Finds the SQL type that holds all values of a field exactly.

    values, apart from null                         type
    ----------------------------------------------  ----------------------------
    strings, or none                                VARCHAR
    booleans                                        BOOLEAN
    integers                                        BIGINT, or else DECIMAL(38,0)
    floats, also with integers up to 2**53          DOUBLE
    lists                                           a list of their items' type
    objects with few, distinct names                a STRUCT
    anything else                                   JSON

DuckDB's own inference is not exact. It takes the code `10-11-12` for a date, and writes some integers to Parquet as doubles.
"""

from __future__ import annotations

from typing import Any, Final

Structure = str | list["Structure"] | dict[str, "Structure"]
"""A type in the notation of DuckDB's `from_json`."""

_COLUMNS_MAX: Final = 1000
_FIELDS_MAX: Final = 100
"""Of a nested object. With more, its names are probably data, such as the articles in a cart."""

_DEPTH_MAX: Final = 8


class Column:
    """What the values at one place of many states have in common.

    Attributes:
        fields: of the objects among the values; None if they have too many.
    """

    def __init__(self, depth: int = 0) -> None:
        self.fields: dict[str, Column] | None = {}
        self._depth = depth
        self._kinds: set[type] = set()
        self._magnitude = 0
        self._items: Column | None = None

    def add(self, value: Any) -> None:  # noqa: ANN401 -- JSON
        """Take account of a value."""
        self._kinds.add(kind := type(value))
        if kind is int:
            self._magnitude |= ~value if value < 0 else value
        elif self._depth == _DEPTH_MAX:
            return
        elif kind is list:
            self._items = self._items or Column(self._depth + 1)
            for item in value:
                self._items.add(item)
        elif kind is dict and (fields := self.fields) is not None:
            for name, item in value.items():
                if name not in fields:
                    fields[name] = Column(self._depth + 1)
                fields[name].add(item)
            if len(fields) > (_FIELDS_MAX if self._depth else _COLUMNS_MAX):
                self.fields = None

    def structure(self) -> Structure:
        """Return the type."""
        kinds, bits = self._kinds - {type(None)}, self._magnitude.bit_length()
        if kinds <= {str}:
            return "VARCHAR"
        if kinds == {bool}:
            return "BOOLEAN"
        if kinds == {int} and bits <= 126:  # below 10**38
            return "BIGINT" if bits <= 63 else "DECIMAL(38,0)"
        if kinds <= {int, float} and bits <= 53:
            return "DOUBLE"
        if kinds == {list} and self._items is not None:
            return [self._items.structure()]
        if kinds == {dict} and self.fields:
            names = {name.lower() for name in self.fields if name and name.isprintable()}  # SQL ignores case
            if len(names) == len(self.fields):
                return {name: field.structure() for name, field in self.fields.items()}
        return "JSON"
