"""Computes a column for many records. Values that are spelled as synod stores them take a shortcut.

`Column.of` defines each column. A shortcut returns the same result, or None to leave the value to `Column.of`.
"""

import datetime as dt
import math
import re
from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final

from ._columns import TEXT_MAX, Column
from ._sort_keys import key_of_int, key_of_number

_EPOCH: Final = dt.datetime.fromtimestamp(0, dt.UTC)
_NAIVE_EPOCH: Final = _EPOCH.replace(tzinfo=None)

_DAY: Final = "[0-9]{4}-[0-9]{2}-[0-9]{2}"
_MINUTE: Final = "(?:[01][0-9]|2[0-3]):[0-5][0-9]"
_DATE: Final = re.compile(_DAY)
_DATETIME: Final = re.compile(f"{_DAY}T{_MINUTE}:[0-5][0-9](?:[.][0-9]{{6}})?(?:Z|[+-]{_MINUTE})?")
_UUID: Final = re.compile("[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_DECIMAL: Final = re.compile("-?(?:0|[1-9][0-9]{0,19})(?:[.][0-9]{1,20})?")


def _integer(stored: object) -> str | None:
    return f".{key_of_int(stored)}" if type(stored) is int and abs(stored) < 2**63 else None


def _text(stored: object) -> str | None:
    return f".{stored}" if type(stored) is str and len(stored) <= TEXT_MAX and "\0" not in stored else None


def _whole(stored: object) -> str | None:
    return stored if type(stored) is str and "\0" not in stored else None


def _bool(stored: object) -> str | None:
    return ".true" if stored is True else ".false" if stored is False else None


def _uuid(stored: object) -> str | None:
    return f".{stored}" if type(stored) is str and _UUID.fullmatch(stored) else None


def _float(stored: object) -> float | None:
    if type(stored) is float:
        return stored if math.isfinite(stored) else None
    return float(stored) if type(stored) is str and _DECIMAL.fullmatch(stored) else None


def _decimal(stored: object) -> str | None:
    return f".{key_of_number(stored)}" if type(stored) is str and _DECIMAL.fullmatch(stored) else None


def _int_addend(stored: object) -> str | None:
    return str(stored) if type(stored) is int and abs(stored) < 2**63 else None


def _real_addend(stored: object) -> str | None:
    if type(stored) is float:
        return str(Decimal(repr(stored))) if math.isfinite(stored) else None
    return str(Decimal(stored)) if type(stored) is str and _DECIMAL.fullmatch(stored) else None


def _microseconds(text: str) -> int | None:
    try:
        time = dt.datetime.fromisoformat(text)
    except ValueError:
        return None
    return (time - (_EPOCH if time.tzinfo else _NAIVE_EPOCH)) // dt.timedelta.resolution


def _datetime(stored: object) -> int | None:
    return _microseconds(stored) if type(stored) is str and _DATETIME.fullmatch(stored) else None


def _date(stored: object) -> int | None:
    return _microseconds(stored) if type(stored) is str and _DATE.fullmatch(stored) else None


SHORTCUTS: Final[dict[tuple[str, str], Callable[[object], object]]] = {
    ("integer", "int"): _integer,
    ("integer", ""): _integer,
    ("text", ""): _text,
    ("whole", ""): _whole,
    ("text", "bool"): _bool,
    ("text", "uuid"): _uuid,
    ("float", "float"): _float,
    ("decimal", "float"): _decimal,
    ("addend", "int"): _int_addend,
    ("addend", ""): _int_addend,
    ("addend", "float"): _real_addend,
    ("time", "datetime"): _datetime,
    ("time", "date"): _date,
}
"""By the kind and the spelling of a column."""


def column_values(column: Column, states: list[dict[str, Any]]) -> list[Any]:
    """Return `column.of` each state."""
    if (shortcut := SHORTCUTS.get((column.kind, column.spelling))) is None:
        return [*map(column.of, states)]
    name = column.names[0]
    return [column.of(state) if (value := shortcut(state.get(name))) is None else value for state in states]
