"""The columns of a table as its published schema implies them, for programs that do not import the application."""

import datetime as dt
import functools
import operator
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from synod.formats.state import ModelSchema, plain_parts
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
    fields = model.fields()
    columns = {}
    for name in (name for names in model.unique for name in names):
        column, _ = described(object, ClassField(name, (name,), _annotation(fields.get(name, {}), model.schema)))
        columns[name] = column._replace(parse=dump, spelling="bytes") if column.kind == "any" else column
    return columns


def _annotation(field: dict[str, Any], root: dict[str, Any]) -> Any:  # noqa: ANN401 -- a type or a union
    """Return a type whose values are compared like those of a field's schema."""
    return functools.reduce(operator.or_, map(_type_of, plain_parts(field, root) or [{}]))


def _type_of(part: dict[str, Any]) -> type:
    spelled = str(part.get("format")).rstrip("0123456789")  # as in "uuid4"
    return _FORMATS.get(spelled) or _TYPES.get(str(part.get("type")), object)
