"""The arithmetic of `Table.sum`.

Each numeric field has a column of the kind "addend": the text of its stored number, with all digits and trailing zeros. Addends are
added as decimals, without rounding, even those of floats. So a total does not depend on the order of the rows, and a commit that
repeats the query gets the same total. A stored value that is no number is `NOT_A_NUMBER`, and so is every total that includes it.
So is a field that a record lacks, unless it has a constant default: only the model could tell its value.
"""

import decimal
from collections.abc import Iterable
from decimal import Decimal
from typing import Final

from synod.framework.conversion import ClassField

from ._columns import NOT_A_NUMBER, Column, bases_of, column_value
from ._spellings import respell

type Number = int | float | Decimal

_EXACT: Final = decimal.Context(prec=decimal.MAX_PREC, Emax=decimal.MAX_EMAX, Emin=decimal.MIN_EMIN)


def number_type(field: ClassField, column: Column) -> type[Number] | None:
    """Return the type of a field's sum, or None if the field holds something other than a number."""
    bases = bases_of(field.annotation)
    if column.kind not in ("integer", "decimal", "float") or not bases <= {int, float, Decimal}:
        return None
    return Decimal if Decimal in bases else float if float in bases else int


def addend_column(field: ClassField, column: Column) -> Column:
    """Return the column of a field's addends. Unlike `column`, it tells an unknown default from a default of None."""
    defaults_to_none = field.has_default and not field.has_factory and field.default() is None
    is_unknown = column.default is None and not defaults_to_none
    return column._replace(kind="addend", default=NOT_A_NUMBER if is_unknown else column.default)


def addend_of(form: object) -> str | None:
    """Return what the JSON form of a field adds to its sum."""
    addend: str | None = column_value("addend", respell("float", form))
    return addend


def exact_sum(addends: Iterable[str | None]) -> str:
    """Return the total of some addends, which is an addend itself."""
    with decimal.localcontext(_EXACT):
        return str(sum(map(Decimal, filter(None, addends)), Decimal()))


def as_number(total: str, kind: type[Number]) -> Number | None:
    """Return a total in the type of its field, or None if it does not fit that type."""
    number = Decimal(total)
    if number.is_nan() or (kind is int and number != int(number)):
        return None
    return kind(number)
