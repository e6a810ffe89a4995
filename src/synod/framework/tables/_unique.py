"""Unique values. Claiming one is a query that must find nothing, so the commit protects it like any other query."""

from __future__ import annotations

from collections.abc import Callable, Hashable

from synod.base import UserError
from synod.framework.state import EMPTY, BadQuery, decode, unsaved

from ._schema import Schema

Claim = tuple[tuple[str, ...], tuple[Hashable, ...]]
"""Unique fields, and their values as the view compares them."""


class Taken(UserError):
    """Another record has the same ID or the same unique value. Unless you catch this error, the response is a 409.

    Example:
        ```python
        try:
            await users.add(user)
        except synod.Taken as taken:
            return {"error": f"this {taken.fields[0]} is in use"}
        ```

    Attributes:
        fields: The names of the ID's fields, or of the fields of the entry in `unique`.
    """

    fields: tuple[str, ...] = ()


def taken(schema: Schema, fields: tuple[str, ...], *keys: str) -> Taken:
    """Return the error. It omits the values, which may be personal data."""
    error = unsaved(Taken, f"another {schema.name} has this {' and '.join(fields) or 'key'}")
    error.fields = fields
    if keys:
        error.add_note(f"{' and '.join(keys)} would have the same value.")
    return error


def claims_of(schema: Schema, form_of: Callable[[str], object]) -> dict[Claim, dict[str, object]]:
    """Return the unique values of a record, each with the filters that find it. None is never taken."""
    claims = {}
    for fields in schema.unique:
        forms = [*map(form_of, fields)]
        values = tuple(map(schema.spec.value, fields, forms))
        if None not in values:
            claims[fields, values] = {f"{name}__eq": form for name, form in zip(fields, forms, strict=True)}
    return claims


def stored_claims(schema: Schema, key: str, state: bytes) -> dict[Claim, dict[str, object]]:
    """Return the unique values of a state. An old value that does not fit its field is None, so that it can be repaired."""
    if state == EMPTY:
        return {}
    form_of = schema.spec.forms(key, decode(state))

    def comparable(name: str) -> object:
        try:
            schema.spec.value(name, form := form_of(name))
        except BadQuery:
            return None
        return form

    return claims_of(schema, comparable)
