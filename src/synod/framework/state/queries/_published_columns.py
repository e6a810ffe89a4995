"""The columns of a table as its published schema implies them, for programs that do not import the application."""

from __future__ import annotations

import datetime as dt
import functools
import operator
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from synod.formats.state import ModelSchema
from synod.framework.conversion import ClassField, dump

from ._columns import Column
from ._table_spec import described

_TYPES: Final[dict[str, type]] = {"string": str, "integer": int, "number": float, "boolean": bool, "null": type(None)}
_FORMATS: Final[dict[str, type]] = {
    "uuid": UUID,
    "decimal": Decimal,
    "date-time": dt.datetime,
    "binary": object,
    "date": dt.date,
    "time": dt.time,
    "duration": dt.timedelta,
}


def published_columns(model: ModelSchema) -> dict[str, Column]:
    """Return the columns of a table's unique fields, by their stored names. They have no defaults."""
    fields, definitions = model.fields(), model.schema.get("$defs", {})
    columns = {}
    for name in (name for names in model.unique for name in names):
        column, _ = described(object, ClassField(name, (name,), _annotation(fields.get(name, {}), definitions)))
        columns[name] = column._replace(parse=dump, spelling="bytes") if column.kind == "any" else column
    return columns


def _annotation(field: dict[str, Any], definitions: dict[str, Any]) -> Any:  # noqa: ANN401 -- a type or a union
    """Return a type whose values are compared like those of a field's schema."""
    if name := str(field.get("$ref", "")).rpartition("/")[2]:
        others = {other: one for other, one in definitions.items() if other != name}  # a type may contain itself
        return _annotation(definitions.get(name, {}), others)
    if options := field.get("anyOf") or field.get("oneOf") or field.get("allOf"):
        return functools.reduce(operator.or_, (_annotation(option, definitions) for option in options))
    spelled = str(field.get("format")).rstrip("0123456789")  # as in "uuid4"
    return _FORMATS.get(spelled) or _TYPES.get(str(field.get("type")), object)
