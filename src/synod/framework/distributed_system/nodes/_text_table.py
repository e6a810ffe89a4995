"""Aligns the tables that `system.nodes` and `system.locks` print as."""

from collections.abc import Iterable, Sequence

from synod.base._internal import format_table


def text_table(records: Iterable[object], attributes: Sequence[str]) -> str:
    """Return a header and a row for each record. A column whose values are all None is left out."""
    records = list(records)
    columns = []
    for attribute in attributes:
        values = [getattr(record, attribute) for record in records]
        if any(value is not None for value in values):
            columns.append([attribute, *map(_text, values)])
    return "\n".join(format_table(list(zip(*columns, strict=True))))


def _text(value: object) -> str:
    text = "-" if value is None else str(value)
    return text if text and text.isprintable() else repr(text)
