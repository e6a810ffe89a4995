"""Finds the SQL type that holds all values of a field exactly.

    values, apart from null                         type
    ----------------------------------------------  ----------------------------
    none                                            the declared type, or NULL
    strings                                         VARCHAR
    booleans                                        BOOLEAN
    integers                                        BIGINT, or else DECIMAL(38,0)
    floats, also with integers up to 2**53          DOUBLE
    a model's decimals, with up to 38 digits        DECIMAL
    a model's dates and times                       DATE, TIME, TIMESTAMP(TZ)
    lists                                           a list of their items' type
    a model's dicts                                 a MAP
    nested models                                   a STRUCT
    objects with the same few, distinct names       a STRUCT
    anything else                                   JSON

DuckDB's own inference is not exact. It takes the code `10-11-12` for a date, and writes some integers to Parquet as doubles.

A STRUCT would give each object the members of all others, which matters only if the object is used as a whole. But a member
of JSON is JSON, which a query cannot compare (`_plan`). So objects with different members are such a padded STRUCT in a query
that selects one of their members by name.
"""

import datetime as dt
import re
from decimal import Decimal
from typing import Any, Final

from ._model_reader import Entries, Fields

_COLUMNS_MAX: Final = 1000
_FIELDS_MAX: Final = 100
"""Of a nested object. With more, its names are probably data, such as the articles in a cart."""

_DEPTH_MAX: Final = 8
_DIGITS_MAX: Final = 38

_OBJECTS: Final[set[type]] = {dict, Fields, Entries}
_SIMPLE: Final[dict[type, str]] = {bool: "BOOLEAN", dt.date: "DATE", dt.time: "TIME", dt.datetime: "TIMESTAMP"}
_EXPANDED: Final = re.compile(r'(\w+)"?\.\*|unnest\(\s*[\w".]*?(\w+)"?\s*[,)]', re.IGNORECASE)
_MEMBER: Final = re.compile(r"""\.\s*(?:(\w+)|"([^"]*)")|\[\s*'([^']*)'|'[^']*'|"[^"]*"|--.*|(?s:/\*.*?\*/)""")


class Usage:
    """What a query does with objects.

    Attributes:
        sql: the query.
        expanded: the objects whose members it may all select, as in `address.*` or `unnest(address)`.
        members: the names that it may select, as in `address.city` or `address['city']`.
        padded: the names of the members of each STRUCT that has therefore replaced objects with different members.
    """

    def __init__(self, sql: str) -> None:
        self.sql = sql
        self.expanded = {"".join(groups).lower() for groups in _EXPANDED.findall(sql)}
        self.members = {"".join(groups).lower() for groups in _MEMBER.findall(sql)}
        self.padded: set[frozenset[str]] = set()


class Column:
    """What the values at one place of many states have in common.

    Attributes:
        fields: of the objects among the values; None if they have too many.
        count: of the values.
    """

    def __init__(self, depth: int = 0) -> None:
        self.fields: dict[str, Column] | None = {}
        self._depth = depth
        self._kinds: set[type] = set()
        self._magnitude = self._scale = self.count = self._objects = 0
        self._has_text_keys = False
        self._has_zone: set[bool] = set()  # both answers mean that the times have no order
        self._items: Column | None = None

    def add(self, value: Any, *, is_example: bool = False) -> None:  # noqa: ANN401 -- JSON, or from `ModelReader`
        """Take account of a value. An example comes last, and counts only where no value has another type."""
        kind = type(value)
        if is_example and kind not in self._kinds and self._kinds - {type(None)}:
            return
        self._kinds.add(kind)
        self.count += 1
        if kind is int:
            self._magnitude |= ~value if value < 0 else value
        elif kind is Decimal and not (value.is_finite() and abs(value.adjusted()) <= _DIGITS_MAX):
            self._magnitude |= 10**_DIGITS_MAX
        elif kind is Decimal:
            self._magnitude |= abs(int(value))
            self._scale = max(self._scale, -value.as_tuple().exponent)
        elif kind is dt.datetime or kind is dt.time:
            if not (is_example and self._has_zone):
                self._has_zone.add(value.tzinfo is not None)
        elif self._depth == _DEPTH_MAX:
            return
        if kind is list or kind is Entries:
            self._has_text_keys |= kind is Entries and str in map(type, value)
            self._items = self._items or Column(self._depth + 1)
            for item in value if kind is list else value.values():
                self._items.add(item, is_example=is_example)
        if isinstance(value, dict) and (fields := self.fields) is not None and not (is_example and kind is Entries):
            self._objects += 1
            for name, item in zip(map(str, value), value.values(), strict=True):
                if name not in fields:
                    fields[name] = Column(self._depth + 1)
                fields[name].add(item, is_example=is_example)
            if len(fields) > (_FIELDS_MAX if self._depth and kind is not Fields else _COLUMNS_MAX):
                self.fields = None

    def sql_type(self, usage: Usage, own_name: str = "") -> str:
        """Return the type for a query."""
        kinds, bits = self._kinds - {type(None)}, self._magnitude.bit_length()
        if not kinds:
            return '"NULL"'
        if kinds - {int} == {Decimal} and self._magnitude < 10**_DIGITS_MAX // 10**self._scale:
            return f"DECIMAL({_DIGITS_MAX},{self._scale})"
        if len(kinds) == 1 and len(self._has_zone) <= 1 and (simple := _SIMPLE.get(next(iter(kinds)))):
            return f"{simple}TZ" if True in self._has_zone else simple
        if kinds == {int} and bits <= 126:  # below 10**38
            return "BIGINT" if bits <= 63 else "DECIMAL(38,0)"
        if kinds <= {int, float} and bits <= 53:
            return "DOUBLE"
        if kinds == {str}:
            return "VARCHAR"
        if self._items and kinds in ({list}, {Entries}):
            item = self._items.sql_type(usage)
            if list in kinds:
                return f"{item}[]"
            if item != "JSON":
                return f"MAP({'VARCHAR' if self._has_text_keys else 'BIGINT'}, {item})"
        if kinds <= _OBJECTS and self.fields:
            names = {name.lower() for name in self.fields if name and name.isprintable()}  # SQL ignores case
            differ = kinds != {Fields} and any(field.count < self._objects for field in self.fields.values())
            is_selected = usage.members & names or own_name.lower() in usage.expanded
            if len(names) == len(self.fields) and (is_selected or not differ):
                if differ:
                    usage.padded.add(frozenset(self.fields))
                members = (f"{identifier(name)} {field.sql_type(usage, name)}" for name, field in self.fields.items())
                return f"STRUCT({', '.join(members)})"
        return "JSON"


def identifier(name: str) -> str:
    """Quote a name for SQL."""
    return '"' + name.replace('"', '""') + '"'
