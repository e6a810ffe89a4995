"""Parses TOML, and writes a replica's config file.

Operators read and edit these files, so the writer supports comments, which TOML libraries for plain data do not. It handles
only what a config contains: scalars, lists of scalars, and one level of tables.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
lazy import tomllib


def parse_toml(text: str, *, parse_float: Callable[[str], Any] = float) -> dict[str, Any]:
    """Parse TOML that a user has supplied.

    Raises:
        ValueError: the text is not TOML, is nested too deeply, or has an integer of thousands of digits.
    """
    try:
        document = tomllib.loads(text, parse_float=parse_float)
        repr(document)  # messages quote values, and dotted keys can nest more deeply than Python prints
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    return document


class Commented(NamedTuple):
    """A value or a table with a comment at the end of its first line."""

    value: object
    comment: str


class InlineTable(dict[str, object]):
    """A table that is written on one line, as `tls = { ca = "ca.pem" }`."""


def format_toml(document: Mapping[str, object]) -> str:
    """Format a document: first its plain keys, then each dict as `[table]` and each list of dicts as `[[table]]`.

    Keys whose value is None are omitted.
    """
    lines: list[str] = []
    tables: list[str] = []
    for key, entry in document.items():
        value, comment = _unwrap(entry)
        if _is_table(value):
            tables += ["", f"[{key}]{comment}", *_assignments(value)]
        elif isinstance(value, list) and value and _is_table(value[0]):
            for table in value:
                tables += ["", f"[[{key}]]{comment}", *_assignments(table)]
        else:
            lines += _assignments({key: entry})
    return "\n".join([*lines, *tables]) + "\n"


def _is_table(value: object) -> bool:
    return isinstance(value, dict) and not isinstance(value, InlineTable)


def _unwrap(entry: object) -> tuple[Any, str]:
    return (entry.value, f"  # {entry.comment}") if isinstance(entry, Commented) else (entry, "")


def _assignments(table: Mapping[str, object]) -> list[str]:
    entries = [(key, *_unwrap(entry)) for key, entry in table.items()]
    return [f"{key} = {_literal(value)}{comment}" for key, value, comment in entries if value is not None]


def _literal(value: object) -> str:
    if isinstance(value, dict):
        return f"{{ {', '.join(_assignments(value))} }}"
    # Strings, numbers, booleans and lists are written as in JSON. TOML also wants DEL escaped, and has no surrogate pairs.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
