"""The guards of tables in PostgreSQL.

A guard is `SLOTS` rows of the table `synod_state_guards`. A writer advances only the row of its process, so that writers rarely
wait for each other. It holds that row until its write is visible. So whoever locks all rows has no write to the table in flight.

An advisory lock could not replace the rows, because it cannot be compared with an earlier moment. A query would need an
open transaction around it, in which a paused process blocks others.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

SLOTS: Final = 8
"""The rows are stored, so this must never change."""

CREATE_GUARDS: Final = (
    "CREATE TABLE IF NOT EXISTS synod_state_guards (name text NOT NULL, id integer NOT NULL, version bigint NOT NULL, "
    "PRIMARY KEY (name, id))"
)
HAS_GUARDS: Final = "coalesce(has_table_privilege(to_regclass('synod_state_guards'), 'UPDATE'), false)"
"""Another service in the same schema may have created the table, with another role."""

SERVER: Final = "extract(epoch FROM pg_postmaster_start_time())::float8"
"""Tells a server from its standby, and from itself before a restart."""


class Version(NamedTuple):
    """The version of a guard. A database that has lost commits counts the same numbers again, so those alone prove nothing.

    Attributes:
        rows: the version of each row, by its id.
        server: the value of `SERVER` where they were read. The commit compares it, because it may be the first to reach another.
        epoch: how many connections this process had lost by then, and how many losses of commits it had noticed.
    """

    rows: Mapping[int, int]
    server: float
    epoch: int


def rows_of(guard: int) -> range:
    """Return the ids of the rows of a guard."""
    return range(guard * SLOTS, (guard + 1) * SLOTS)


def version_of(guard: int, found: Mapping[int, int], server: float, epoch: int) -> Version:
    """Return the version of a guard, given the rows that exist."""
    return Version({row_id: found.get(row_id, 0) for row_id in rows_of(guard)}, server, epoch)
