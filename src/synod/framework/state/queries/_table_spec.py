"""What the engines of views know of a table. Every field is a column, and the ID fields come from the key."""

import datetime as dt
import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, Final, get_origin
from urllib.parse import quote

from synod.base import UserError
from synod.formats.state import unescape_id
from synod.framework.conversion import (
    ClassField,
    allows_bytes,
    alternatives,
    dump,
    is_model,
    load,
    stored_bytes,
    stored_fields,
)
from synod.framework.state.models import EMPTY, decode

from ._columns import Column, bases_of, column_of, plain_column
from ._spellings import respell, respell_text
from ._sums import Number, addend_column, addend_of, as_number, number_type
from ._unique_values import unique_value
from ._view_query import ViewSpec

_EQUALITY: Final = ("eq", "ne", "in", "isnull")
_RANGES: Final = ("lt", "lte", "gt", "gte")
_SEARCHES: Final = ("contains", "icontains")

_EMPTY_FACTORIES: Final = (list, set, frozenset, tuple, dict, frozendict)
_TEXT_MODULES: Final = ("pathlib", "ipaddress", "pydantic.networks", "pydantic_core")
"""Their classes are stored as text, whose order is not theirs."""

_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_INTEGER: Final = re.compile(r"-?[0-9]{1,4000}(?:[.]0)?")
"""Python refuses to convert many more digits."""


def escape_id(text: str) -> str:
    """Return the segment of a key for the text of an ID. Different texts have different segments."""
    return re.sub("%(?=(?:25)*2F)", "%25", text).replace("/", "%2F") if "/" in text or "%" in text else text


def _is_nested(option: object) -> bool:
    base = get_origin(option) or option
    if not isinstance(base, type) or getattr(base, "__pydantic_root_model__", False):
        return False
    return is_model(base) or (
        issubclass(base, Mapping | Sequence | set | frozenset) and not issubclass(base, str | bytes | bytearray)
    )


def described(model: type, field: ClassField) -> tuple[Column, tuple[str, ...]]:
    """Return the column of a field, and its operators. Those with a range can also be sorted."""
    if field.factory in _EMPTY_FACTORIES:
        field = field._replace(has_factory=False)
    if column := column_of(field):
        if column.kind == "list":
            return column, ("contains", "isnull")
        return column, _EQUALITY + _RANGES + _SEARCHES * (bases_of(field.annotation) == {str})
    options = [option for option in alternatives(field.annotation) if option is not type(None)]

    def normalized(given: object) -> object:
        return dump(load(dump(given), options[0]))

    if options == [dt.timedelta]:
        column = plain_column(field, "float")._replace(spelling="duration")
        return column._replace(parse=lambda given: respell_text("duration", dump(given))), _EQUALITY + _RANGES
    if options == [dt.time]:
        return plain_column(field, "clock")._replace(parse=normalized, spelling="time"), _EQUALITY + _RANGES
    if len(options) == 1 and getattr(options[0], "__module__", "").startswith(_TEXT_MODULES):
        return plain_column(field, "text")._replace(parse=normalized), _EQUALITY + _SEARCHES
    column = plain_column(field, "any")
    if allows_bytes(field.annotation):
        column = column._replace(
            parse=lambda given: respell("bytes", stored_bytes(model, field.name, given)), spelling="bytes"
        )
    if Any in options or object in options:
        column = column._replace(allows_none=True)
    return column, ("isnull",) if all(map(_is_nested, options)) else _EQUALITY


class TableSpec(ViewSpec):
    """What `Service.table` declares.

    Args:
        shape: of its keys, such as "/orgs/{}/users/{}" or "/files/{path}".
        ids: the field of each parameter in the shape.
        model: of its records.
        index: as for a view.

    Attributes:
        operators: the suffixes that the filters of each field may have.
        numbers: the fields that have a sum, each with the type of that sum.
        warned: the indexes that a warning has named.
        quiet_until: the loop's time before which slow queries are ignored, because the table was small.

    Raises:
        UserError: the model, an ID field or an index is invalid.
    """

    def __init__(self, shape: str, ids: tuple[str, ...], model: type, index: Sequence[str | Sequence[str]]) -> None:
        self.ids = ids
        self.warned: set[tuple[str, ...]] = set()
        self.quiet_until = 0.0
        self._described = {field.name: described(model, field) for field in stored_fields(model)}
        super().__init__(shape, model, index)
        self.is_lazy = not self.indexes
        self.columns = {name: column for name, (column, _) in self._described.items()}
        self.operators = {name: operators for name, (_, operators) in self._described.items()}
        places = [(number, part) for number, part in enumerate(shape.split("/")) if part in ("{}", "{path}")]
        for name, (number, part) in zip(ids, places, strict=True):
            if "eq" not in self.operators[name]:
                raise UserError(f"{model.__name__}.{name} cannot be an ID, because it is a list, a dict or a model")
            kind = "text" if self.kind(name) == "any" else self.kind(name)
            self.columns[name] = self.columns[name]._replace(
                kind=kind, segment=number, is_path=part == "{path}", spelling=""
            )
        self.stored = dict(self.columns)
        for name, column in self.columns.items():
            if "contains" in self.operators[name]:
                self.stored[f"{name}."] = column._replace(kind="any" if column.kind == "list" else "whole")
        self.numbers: dict[str, type[Number]] = {}
        for field in stored_fields(model):
            if (result := number_type(field, self.columns[field.name])) is not None:
                self.numbers[field.name] = result
                self.stored[f"{field.name}+"] = addend_column(field, self.columns[field.name])

    def indexable(self, field: ClassField) -> Column | None:
        """Return the column of a field, unless it is a dict or a model."""
        column, operators = self._described[field.name]
        return None if operators == ("isnull",) else column

    def id_texts(self, key: str) -> dict[str, str]:
        """Return the text of each ID field in a key of this table."""
        return {name: _id_text(self.columns[name], key) for name in self.ids}

    def forms(self, key: str, state: dict[str, Any]) -> Callable[[str], object]:
        """Return a function that gives the JSON form of each field of a stored record."""

        def form_of(name: str) -> object:
            column = self.columns[name]
            return _id_form(column, key) if column.segment else column.form(state)

        return form_of

    def add_ids(self, keys: Sequence[str], states: list[dict[str, Any]]) -> None:
        """Put the IDs of their keys into states."""
        for name in self.ids:
            column = self.columns[name]
            for key, state in zip(keys, states, strict=True):
                state[column.names[0]] = _id_form(column, key)

    def note_saved(self, key: str, state: bytes) -> None:
        """Add to `misjudged` at once what this process has saved."""
        if self.is_upgrading and state != EMPTY:
            form_of = self.forms(key, decode(state))
            self.misjudged.update(name for name, column in self.columns.items() if column.is_misjudged(form_of(name)))

    def value(self, name: str, form: object, *, is_new: bool = True) -> Hashable | None:
        """Return `unique_value` for a field of a record."""
        return unique_value(self.model.__name__, name, self.columns[name], form, is_new=is_new)

    def check_summable(self, name: object) -> None:
        """Raise `UserError` unless this is the name of a field that has a sum."""
        if not isinstance(name, str) or name not in self.numbers:
            raise UserError(
                f"cannot sum {name!r:.60}: it must be the name of a field whose type is int, float or Decimal. "
                f"{self.model.__name__} has {', '.join(self.numbers) or 'no such field'}."
            )

    def stored_addend(self, name: str, key: str, state: dict[str, Any]) -> str | None:
        """Return what a stored record adds to the sum of a field."""
        column = self.stored[f"{name}+"]
        return addend_of(_id_form(column, key) if column.segment else column.form(state))

    def object_addend(self, name: str, key: str, form: object) -> str | None:
        """Return what the field of a transaction's object adds to its sum, or raise `UserError`."""
        if (addend := addend_of(form)) is not None and as_number(addend, self.numbers[name]) is None:
            raise UserError(
                f"cannot sum {self.model.__name__}.{name}, because its value in this transaction's record {key} is not "
                f"a finite {self.numbers[name].__name__}. Assign a value of that type."
            )
        return addend

    def sum_of(self, name: str, total: str) -> Number:
        """Return the total of a field's addends in the type of that field, or raise `UserError`."""
        if (number := as_number(total, self.numbers[name])) is None:
            raise UserError(
                f"cannot sum {self.model.__name__}.{name}, because a matching record was stored without that field, or "
                f"with a value that is not a finite {self.numbers[name].__name__}. Repair the records with Table.migrate."
            )
        return number


def _id_text(column: Column, key: str) -> str:
    if column.is_path:
        return "".join(key.split("/", column.segment)[column.segment :])
    return unescape_id(key.split("/")[column.segment])


def _id_form(column: Column, key: str) -> object:
    """Return an ID as JSON. No database takes a lone surrogate, so it stays as `as_text` spells it."""
    text = _id_text(column, key)
    if column.kind == "integer" and _INTEGER.fullmatch(text):
        return int(text.removesuffix(".0"))
    return text if text.isascii() else _SURROGATE.sub(lambda found: quote(found[0], errors="surrogatepass"), text)
