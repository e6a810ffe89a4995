"""The cursors of tables and views. A cursor has the order and the exact position of a record, for any instance and any store.

A value is spelled as in the columns of 0.11.0 if that loses nothing, so that both versions continue each other's pages during
an upgrade. Any other value is its `exact_value` in a list.
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Sequence
from typing import Any

from synod.framework.state import BadQuery

from ._columns import NONE, PREVIOUS_KINDS, TEXT_KINDS, column_value, exact_value, is_long


def cursor_of(order_by: str, position: Sequence[object]) -> str:
    """Return the cursor that continues after a position, which consists of results of `cursor_value`."""
    return base64.urlsafe_b64encode(json.dumps([order_by, *position]).encode()).decode().rstrip("=")


def cursor_value(kind: str, form: object) -> object:
    """Return what a cursor has for the JSON form of a field."""
    plain, exact = column_value(PREVIOUS_KINDS.get(kind, kind), form), exact_value(kind, form)
    return plain if _exact(kind, plain) == exact else [exact]


def position_of(cursor: Any, order_by: str, kinds: list[str]) -> list[Any]:  # noqa: ANN401 -- from a request
    """Return the exact values in a cursor, or raise `BadQuery`."""
    reason = "It is not a cursor"
    with contextlib.suppress(ValueError, TypeError, RecursionError):
        order, *position = json.loads(base64.urlsafe_b64decode(cursor + "=="))
        reason = "It is from another table or view, or a release has changed the type of the sort field"
        if order != order_by:
            reason = "Its page had another order_by"
        elif None not in (values := [_exact(kind, value) for kind, value in zip(kinds, position, strict=True)]):
            return values
    raise BadQuery(f"after must be the `next` of a page of this list. {reason}. Start again from the first page.")


def _exact(kind: str, value: Any) -> object:  # noqa: ANN401 -- from a request
    """Return the exact value for a value of a cursor, or None if it is invalid."""
    if isinstance(value, list):
        [exact] = value
        return exact if kind in TEXT_KINDS and _is_valid("text", exact) else None
    if not _is_valid(plain_kind := PREVIOUS_KINDS.get(kind, kind), value):
        return None
    if kind == plain_kind:
        return None if kind == "text" and is_long(value) else value  # a hash has no place among whole texts
    if value == NONE[plain_kind]:
        return NONE[kind]
    return exact_value(kind, value[1:] if kind == "clock" else value) or None


def _is_valid(kind: str, value: Any) -> bool:  # noqa: ANN401 -- from a request
    """Return whether a database would accept a value in a column."""
    if type(value) is not type(NONE[kind]) or not value >= NONE[kind]:
        return False
    return b"\0" not in value.encode() if isinstance(value, str) else kind == "float" or value < 2**63
