"""Warns when queries meet a value that its column holds only approximately. Stored indexes depend on the columns.

    value                                  its column holds              misjudged by
    -------------------------------------  ----------------------------  -----------------------
    an integer from 2**63, or a Decimal    None                          every filter, and order
      beyond the range of a float
    a Decimal with more than 15 digits     the nearest float             ranges and order
    a text with more than 100 characters   these characters, and a hash  order, and such a bound
    a time of day with an offset           its text                      every filter, and order

The first row gets its warning at once. The others are common in fields that no query compares, so they get it only when a
query does. The values are seen by the SQLite copy, which has them all, or in PostgreSQL by commits and by a sample.
"""

from __future__ import annotations

import enum
import logging
import re
from collections.abc import Mapping
from typing import Any, Final

from ._columns import NONE, TEXT_MAX, Column, column_value, is_rounded

_log = logging.getLogger("synod.state")

DIGITS_MAX: Final = 15
_SHORT_NUMBER: Final = re.compile(f"-?[0-9.]{{1,{DIGITS_MAX}}}")

_AS_TEXT: Final = (
    "store it in a str field too, shifted to be positive and padded with zeros to a fixed width, and query that field"
)


class Limit(enum.Enum):
    """What is wrong with a field, and the remedy."""

    SIZE = (
        "a number that is too large or too small for queries, which treat it as None. An integer must be below 2**63 "
        f"in size. Declare such an integer as a Decimal, which equality compares exactly. For exact ranges and order, {_AS_TEXT}"
    )
    DIGITS = (
        f"a number with more than {DIGITS_MAX} digits. Ranges and order_by round it, so they can omit or misplace records. "
        f"Round the values with quantize(), or {_AS_TEXT}"
    )
    LENGTH = (
        f"a text with more than {TEXT_MAX} characters. Ranges and order_by put texts that share their first {TEXT_MAX} "
        "characters in an arbitrary order. Store the part that decides the order in a field of its own, and query that field"
    )
    OFFSET = (
        "a time of day with an offset. Queries compare it as text, without applying the offset. Convert the values to UTC, "
        "or use a datetime"
    )


def limit_of(column: Column, form: object) -> Limit | None:
    """Return the limit that the JSON form of a field exceeds, if any."""
    if not isinstance(form, str | int):
        return None
    if column.spelling == "time":
        return Limit.OFFSET if re.search("[+-](?!00:00$)", str(form)) else None
    if column.kind == "text":
        return Limit.LENGTH if len(str(form)) > TEXT_MAX else None
    if (column.kind != "int" and not column.is_precise) or _SHORT_NUMBER.fullmatch(str(form)):
        return None
    if column_value(column.kind, form) == NONE[column.kind]:
        is_number = re.fullmatch(r"-?[0-9]+" if column.kind == "int" else r"-?[0-9.]+([eE][+-]?[0-9]+)?", str(form))
        return Limit.SIZE if is_number else None
    return Limit.DIGITS if column.is_precise and is_rounded(form) else None


def _suspects(column: Column, states: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the states whose value may exceed a limit. This costs a fraction of `limit_of`."""
    stored = zip(states, [state.get(column.names[0]) for state in states], strict=True)
    if column.spelling == "time":
        return states
    if column.kind == "text":
        return [state for state, value in stored if type(value) is not str or len(value) > TEXT_MAX]
    if column.kind == "int":
        return [state for state, value in stored if type(value) is not int or abs(value) >= 2**63]
    return [state for state, value in stored if type(value) is not str or not _SHORT_NUMBER.fullmatch(value)]


def has_limits(column: Column) -> bool:
    """Return whether a column can have such a value."""
    is_text = column.kind == "text" and column.spelling in ("", "time") and not column.choices
    return is_text or column.is_precise or (column.kind == "int" and not column.choices)


class Limits:
    """What one process knows of such values in one table or view. Each warning is logged once, and omits the value.

    Args:
        owner: how a warning names the model.
        columns: the fields that queries may use.

    Attributes:
        is_watching: whether a query has depended on a limit other than `Limit.SIZE`.
    """

    def __init__(self, owner: str, columns: Mapping[str, Column]) -> None:
        self._owner, self._columns = owner, columns
        self._names = [name for name, column in columns.items() if has_limits(column)]
        self._seen: set[tuple[str, Limit]] = set()
        self._relevant = {(name, Limit.SIZE) for name in self._names}
        self._warned: set[tuple[str, Limit]] = set()
        self.is_watching = False

    def note_states(self, states: list[dict[str, Any]]) -> None:
        """Look at the values of stored states, which include their IDs."""
        for name in self._names:
            column = self._columns[name]
            for state in _suspects(column, states):
                if (limit := limit_of(column, column.form(state))) is not None:
                    self._seen.add((name, limit))
                    self._warn_if_met(name, limit)

    def note_comparison(self, name: str, bound: object) -> None:
        """Note that a filter compares a field with this JSON form, by the approximate column alone."""
        column = self._columns[name]
        if column.spelling == "time" or column.is_precise:
            self.note_order(name)
        if (limit := limit_of(column, bound)) is not None:
            self._warn(name, limit)

    def note_order(self, name: str) -> None:
        """Note that a query depends on the order of a field's values."""
        if name in self._names and self._columns[name].kind != "int":
            self.is_watching = True
            for limit in Limit:
                self._relevant.add((name, limit))
                self._warn_if_met(name, limit)

    def may_misjudge(self, name: str) -> bool:
        """Return whether a value in this field could get a warning now."""
        return (name, Limit.LENGTH) in self._relevant or (name in self._names and self._columns[name].kind != "text")

    def _warn_if_met(self, name: str, limit: Limit) -> None:
        if (name, limit) in self._seen and (name, limit) in self._relevant:
            self._warn(name, limit)

    def _warn(self, name: str, limit: Limit) -> None:
        if (name, limit) not in self._warned:
            self._warned.add((name, limit))
            _log.warning("queries of %s.%s meet %s.", self._owner, name, limit.value)
