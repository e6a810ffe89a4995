"""Unique values. Claiming one is a query that must find nothing, so the commit protects it like any other query."""

from __future__ import annotations

import logging
from collections.abc import Callable

from synod.base import UserError
from synod.framework.state import unsaved
from synod.framework.state.models import EMPTY, decode
from synod.framework.state.queries import Claim as Claim
from synod.framework.state.queries import unique_claims

from ._schema import Schema

_log = logging.getLogger("synod.state")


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


def warn_of_duplicate(service: str, schema: Schema, fields: tuple[str, ...], *keys: str) -> None:
    """Log that two records have become equal through a validator."""
    _log.warning(
        "%s: %.600s have the same %s since a validator of %s converts it. They remain usable. Change or delete one of them.",
        *(service, " and ".join(keys), " and ".join(fields), schema.name),
    )


def claims_of(
    schema: Schema, form_of: Callable[[str], object], *, is_new: bool = True
) -> dict[Claim, dict[str, object]]:
    """Return the unique values of a record, each with the filters that find it."""
    claims = unique_claims(schema.name, schema.spec.columns, schema.unique, form_of, is_new=is_new)
    return {claim: {f"{name}__eq": form_of(name) for name in claim[0]} for claim in claims}


def stored_claims(schema: Schema, key: str, state: bytes) -> dict[Claim, dict[str, object]]:
    """Return the unique values of a state. An old value that does not fit its field is None, so that it can be repaired."""
    return {} if state == EMPTY else claims_of(schema, schema.spec.forms(key, decode(state)), is_new=False)
