"""Turns stored states into the rows of the State tab, and filters them.

A cell is the JSON text of a field as it is stored, because parsing would round its numbers. A field that a record lacks
has the value that the model would give it: an ID from the key, or the default.
"""

import json
import operator
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any, Final

from synod.formats.state import ModelSchema, field_names

from ._authorized_view import Document

type Cell = tuple[str, str]
"""A text, and its kind: `text` for a string, `json` for any other value, `default`, or `missing`."""

WHOLE: Final = ""
"""Names the one column of keys without a model, which has the whole state."""

_NAME: Final = re.compile(r'\s*[{,]\s*("(?:[^"\\]|\\.)*")\s*:\s*')
_NUMBER: Final = re.compile(r"[-+]?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]{1,4})?")
_GROUPED_NUMBER: Final = re.compile(r"[-+]?[1-9][0-9]{0,2}(,[0-9]{3})+(\.[0-9]+)?")
_COMPARISON: Final = re.compile(r"(!=|<=|>=|[<>=])\s*(.*)", re.DOTALL)
_OPERATORS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "=": operator.eq,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_DECODER: Final = json.JSONDecoder(parse_int=str)  # a long integer would be slow, or an error


class Columns:
    """The columns of a table or view, or of keys without either."""

    def __init__(self, model: ModelSchema | None) -> None:
        self._model = model
        self._fields = {} if model is None else model.fields()

    def described(self) -> list[Document]:
        """Return the name of each column, and whether it is an ID or a part of a unique value."""
        ids, unique = (self._model.ids, sum(self._model.unique, ())) if self._model else ((), ())
        return [{"name": name, "is_id": name in ids, "is_unique": name in unique} for name in self._fields or [WHOLE]]

    def cells(self, key: str, state: str) -> dict[str, Cell]:
        """Return the cells of a record by column."""
        if self._model is None or not self._fields:
            return {WHOLE: (state, "json")}
        stored, ids, cells = _stored_cells(state), self._model.id_texts(key), {}
        for name, field in self._fields.items():
            found = [stored[one] for one in field_names(name, field) if one in stored]
            if name in ids:
                cells[name] = ids[name], "text"
            elif found:
                cells[name] = found[0]
            elif "default" in field:
                default = field["default"]
                cells[name] = (
                    default if isinstance(default, str) else json.dumps(default, ensure_ascii=False),
                    "default",
                )
            else:
                cells[name] = "", "missing"
        return cells


def _stored_cells(state: str) -> dict[str, Cell]:
    """Return the top-level fields of a JSON object, as far as it is valid."""
    cells, end = {}, 0
    try:
        while name := _NAME.match(state, end):
            value, end = _DECODER.raw_decode(state, name.end())
            written = state[name.end() : end]
            cells[_DECODER.raw_decode(name[1])[0]] = (value, "text") if written[0] == '"' else (written, "json")
    except ValueError, RecursionError:
        pass
    return cells


def passes(cells: Mapping[str, Cell], filters: Mapping[str, str]) -> bool:
    """Whether each filtered cell contains its filter, ignoring case, or fulfills a comparison such as `>=5` or `=ann`."""
    return all(name in cells and _fits(cells[name], wanted) for name, wanted in filters.items())


def _fits(cell: Cell, wanted: str) -> bool:
    text, kind = cell
    if (comparison := _COMPARISON.fullmatch(wanted)) is None:
        return _as_stored(wanted, text).casefold() in text.casefold()
    sign, bound = comparison[1], _as_stored(comparison[2], text)
    if sign == "!=":
        return not _fits(cell, f"={bound}")
    if _NUMBER.fullmatch(text) and _NUMBER.fullmatch(bound):
        return _OPERATORS[sign](Decimal(text), Decimal(bound))
    is_ordered = kind != "json" and text != "null" and not _NUMBER.fullmatch(bound)  # such as a date
    return kind != "missing" and (sign == "=" or is_ordered) and _OPERATORS[sign](text, bound)


def _as_stored(wanted: str, text: str) -> str:
    """Remove the commas of a number such as `1,000`, unless the cell's text is not a number."""
    return wanted.replace(",", "") if _GROUPED_NUMBER.fullmatch(wanted) and _NUMBER.fullmatch(text) else wanted
