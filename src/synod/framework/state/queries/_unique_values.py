"""The one comparison of unique values: at a commit, across the batches of an import, and while no instance runs.

An instance has the columns of its model. Without an instance, `_published_columns` derives them from the published schema.
"""

import contextlib
from collections.abc import Callable, Hashable, Iterable, Mapping

from synod.framework.state import BadQuery

from ._columns import NESTED, NONE, Column, column_value
from ._spellings import Base64

type Claim = tuple[tuple[str, ...], tuple[Hashable, ...]]
"""Unique fields, and their values as equality compares them."""


def unique_value(model: str, name: str, column: Column, form: object, *, is_new: bool) -> Hashable | None:
    """Return what equality compares in place of a field's JSON form, or None for null.

    Raises:
        BadQuery: with `is_new`, queries cannot tell this value from others. An old value then counts as None, so that it
            can be repaired.
    """
    if form is not None and column.kind != "list":
        with contextlib.suppress(ValueError):
            if column.spelling == "bytes" and not isinstance(form, Base64):
                form = column.parse(form)  # it comes from an object, whose field may encode it
            value: Hashable = column_value(column.kind, form)
            if value not in (NONE[column.kind], NESTED):
                return value + 0.0 if isinstance(value, float) else value  # -0.0 gets the spelling of 0.0
    if form is None or not is_new:
        return None
    raise BadQuery(
        f"the value of {model}.{name} cannot be compared. It must fit the field's type, and cannot be a list or a dict."
    )


def unique_claims(
    model: str,
    columns: Mapping[str, Column],
    groups: Iterable[tuple[str, ...]],
    form_of: Callable[[str], object],
    *,
    is_new: bool,
) -> list[Claim]:
    """Return the unique values of a record, as `unique_value` gives them. None is never taken."""
    claims = []
    for fields in groups:
        values = tuple(unique_value(model, name, columns[name], form_of(name), is_new=is_new) for name in fields)
        if None not in values:
            claims.append((fields, values))
    return claims
