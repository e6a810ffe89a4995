"""Writes and reads the *cursors* of tables and views: the `next` of one page, which the caller passes as `after` to get the next page.

A cursor is a JSON list in base64. The list has the query's order, and then the *position* of the page's last record, which is the
value of each sort field and finally the key. So any instance can continue the list, with any store.

    ["price", 5, ".sku-17"]       in the order by price, continue after the price 5 and the key "sku-17"

These terms come from `_columns`:

    kind          the type of a field for queries, such as "text", "integer", "decimal" or "clock" (a time of day)
    form          the field's value as it is stored in JSON
    exact value   what queries compare in place of the form. For the `TEXT_KINDS`, it is a text that starts with a dot.

A cursor spells each value in one of two ways:

    plain         as the indexes of 0.11.0 have it: an integer of 64 bits, the nearest float, or a text of limited length
    wrapped       as the exact value, in a list with one item

The plain spelling is shorter, and is used whenever it loses nothing. The cursors that users still hold from 0.11.0 have no other.

A cursor comes back in a request, so it may contain anything. `position_of` checks each value before a database gets it.
"""

import base64
import json
import math
from collections.abc import Sequence
from typing import Any, Final

from synod.framework.state import BadQuery

from ._columns import NONE, PREVIOUS_KINDS, TEXT_KINDS, column_value, exact_value, is_long

_UNREADABLE: Final = (ValueError, TypeError, RecursionError)
"""The errors from invalid base64, JSON or Unicode, and from JSON of the wrong shape."""


def cursor_of(order_by: str, position: Sequence[object]) -> str:
    """Return the cursor that continues after a position, which consists of results of `cursor_value`."""
    text = json.dumps([order_by, *position])
    return base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")  # a URL would have to escape the padding


def cursor_value(kind: str, form: object) -> object:
    """Return the spelling of a field's value in a cursor: plain if that loses nothing, and otherwise wrapped."""
    plain = column_value(PREVIOUS_KINDS.get(kind, kind), form)
    exact = exact_value(kind, form)
    if _read_plain(kind, plain) == exact:
        return plain
    return [exact]


def position_of(cursor: Any, order_by: str, kinds: list[str]) -> list[Any]:  # noqa: ANN401 -- from a request
    """Return the exact values of the position in a cursor. `kinds` has the kind of each value.

    Raises:
        BadQuery: the cursor does not come from a query with this order and these kinds.
    """
    try:
        order, *position = json.loads(base64.urlsafe_b64decode(cursor + "=="))  # surplus padding is ignored
    except _UNREADABLE:
        raise _bad_cursor("It is not a cursor") from None
    if order != order_by:
        raise _bad_cursor("Its page had another order_by")
    try:
        exact_values = [
            _read_wrapped(kind, value) if isinstance(value, list) else _read_plain(kind, value)
            for kind, value in zip(kinds, position, strict=True)
        ]
    except _UNREADABLE:
        exact_values = None
    if exact_values is None or None in exact_values:
        raise _bad_cursor("It is from another table or view, or a release has changed the type of the sort field")
    return exact_values


def _bad_cursor(reason: str) -> BadQuery:
    return BadQuery(f"after must be the `next` of a page of this list. {reason}. Start again from the first page.")


def _read_wrapped(kind: str, wrapped: list[Any]) -> object:
    """Return the exact value for a wrapped spelling, or None if it does not fit the kind."""
    [exact] = wrapped
    if kind in TEXT_KINDS and _fits_column("text", exact):  # the other kinds are always plain
        return exact
    return None


def _read_plain(kind: str, plain: Any) -> object:  # noqa: ANN401 -- from a request
    """Return the exact value for a plain spelling, or None if it does not fit the kind."""
    plain_kind = PREVIOUS_KINDS.get(kind, kind)
    if not _fits_column(plain_kind, plain):
        return None
    if kind == "text" and is_long(plain):  # its end was replaced with a hash, so its place in the order is unknown
        return None
    if kind == plain_kind:  # the plain value is exact
        return plain
    if plain == NONE[plain_kind]:  # the field is None
        return NONE[kind]
    form = plain[1:] if kind == "clock" else plain  # a plain time of day is a text, so it starts with a dot
    exact = exact_value(kind, form)
    if exact == NONE[kind]:  # the form is no value of this kind
        return None
    return exact


def _fits_column(kind: str, value: Any) -> bool:  # noqa: ANN401 -- from a request
    """Return whether a database would accept a value in a column of this kind."""
    lowest = NONE[kind]
    if type(value) is not type(lowest):
        return False
    if isinstance(value, str):
        return b"\0" not in value.encode()  # PostgreSQL refuses NUL. `encode` raises an error for invalid Unicode.
    if isinstance(value, float):
        return not math.isnan(value)
    return bool(lowest <= value < 2**63)
