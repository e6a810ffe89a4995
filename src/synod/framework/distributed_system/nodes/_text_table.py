"""Aligns the tables that `system.nodes` and `system.locks` print as."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from unicodedata import east_asian_width


def text_table(records: Iterable[object], attributes: Sequence[str]) -> str:
    """Return a header and a row for each record. A column whose values are all None is left out."""
    records = list(records)
    columns = []
    for attribute in attributes:
        values = [getattr(record, attribute) for record in records]
        if any(value is not None for value in values):
            texts = [attribute, *map(_text, values)]
            width = max(map(_width, texts))
            columns.append([text + " " * (width - _width(text)) for text in texts])
    return "\n".join("  ".join(row).rstrip() for row in zip(*columns, strict=True))


def _text(value: object) -> str:
    text = "-" if value is None else str(value)
    return text if text and text.isprintable() else repr(text)


def _width(text: str) -> int:
    return sum(2 if east_asian_width(character) in "WF" else 1 for character in text)
