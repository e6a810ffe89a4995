"""Format tables, durations and lists for the output of commands."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final
from unicodedata import east_asian_width

_UNITS: Final = (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1))


def format_table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table whose columns are left-aligned, and as wide as their widest cell."""
    widths = [max(map(_width, column)) for column in zip(*rows, strict=True)]
    return [
        "  ".join(cell + " " * (width - _width(cell)) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in rows
    ]


def _width(text: str) -> int:
    """Return the number of terminal columns that a string takes. A Chinese character takes two."""
    return sum(2 if east_asian_width(letter) in "WF" else 1 for letter in text)


def format_duration(seconds: float, *, units: int = 1) -> str:
    """Return a duration in its largest units, rounded down: `2 h`, or with two units `2 h 5 min`."""
    left = max(0, int(seconds))
    parts: list[str] = []
    for unit, size in _UNITS:
        if left >= size:
            parts.append(f"{left // size} {unit}")
            left %= size
    return " ".join(parts[:units]) or "0 s"


def format_option_duration(seconds: float, *, rounded: bool = False) -> str:
    """Return a duration in the syntax of options such as `--within`: `90m`, or rounded `2h` for 100 minutes."""
    fitting = ((unit, size) for unit, size in _UNITS if (seconds > 1.5 * size if rounded else seconds % size == 0))
    unit, size = next(fitting, _UNITS[-1])
    return f"{seconds / size:{'.0f' if rounded else 'g'}}{unit[0]}"


def format_list(items: Iterable[object]) -> str:
    """Join items as in a sentence: `a, b and c`."""
    *first, last = map(str, items)
    return f"{', '.join(first)} and {last}" if first else last
