"""Commits of several keys in PostgreSQL.

A loan names the `write_id` of the key's row. The commit locks and compares the row of every key that was used, so all that
it has read is current when it takes effect, and a late commit needs no revocation.

    the key was           its row
    --------------------  -------------------------------------------------------------------------
    changed               gets the new state
    only read             is updated without effect
    deleted, or absent    becomes an expired row, which readers ignore and the cleanup deletes

An absent row could not be locked, so two transactions could each create the key that the other found absent.

One upsert handles all keys in the order of their ids. So commits cannot deadlock with each other, and the text of the
statement is the same for any keys. A transaction with nothing to write only compares the rows in one snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from synod.framework.state import EMPTY

from ._postgres_tables import as_text, id_of

# If a row that was loaded is gone, this inserts one with an empty write id, and the division rolls the statement back.
_UPSERT: Final = """
    INSERT INTO synod_state AS stored
    SELECT $1, id, key, convert_from(coalesce(state, '{{}}'), 'UTF8')::json,
        CASE WHEN expected IS NULL THEN {write_id}::bytea ELSE '' END,
        CASE WHEN state <> '{{}}' THEN now() + make_interval(secs => ttl_s) ELSE 'epoch' END
    FROM unnest({ids}::bytea[], {keys}::text[], {expected}::bytea[], {states}::bytea[], {ttls}::float8[])
        AS used (id, key, expected, state, ttl_s)
    ORDER BY id
    ON CONFLICT (name, id) DO UPDATE SET
        value = CASE WHEN stored.id = ANY ({read}::bytea[]) THEN stored.value ELSE excluded.value END,
        write_id = CASE WHEN stored.id = ANY ({read}) THEN stored.write_id ELSE {write_id} END,
        expires_at = CASE WHEN stored.id = ANY ({read}) THEN stored.expires_at ELSE excluded.expires_at END
    WHERE CASE WHEN stored.expires_at <= now() THEN NULL ELSE stored.write_id END
        IS NOT DISTINCT FROM ({expected})[array_position({ids}, stored.id)]
    RETURNING 1 / length(write_id)
"""


class UsedKey(NamedTuple):
    """A key of a transaction.

    Attributes:
        expected: the write id that was loaded; None if the key was absent.
        state: the new state; None if the key was only read.
        ttl_s: the lifetime of the new state.
    """

    row_id: bytes
    text: str
    expected: bytes | None
    state: bytes | None
    ttl_s: float | None

    @classmethod
    def of(cls, key: str, expected: bytes | None, state: bytes | None, ttl_s: float | None) -> UsedKey:
        """Describe a key. Deleting an absent key counts as reading it."""
        return cls(id_of(key), as_text(key), expected, None if expected is None and state == EMPTY else state, ttl_s)


def upsert_of(used: Sequence[UsedKey], write_id: bytes, bind: Callable[[object], str]) -> str:
    """Return the change that writes all keys. It yields a row for each key that is still as it was loaded."""
    ids, keys, expected, states, ttls = map(bind, zip(*used, strict=True))
    read = bind([key.row_id for key in used if key.state is None and key.expected is not None])
    return _UPSERT.format(
        ids=ids, keys=keys, expected=expected, states=states, ttls=ttls, read=read, write_id=bind(write_id)
    )
