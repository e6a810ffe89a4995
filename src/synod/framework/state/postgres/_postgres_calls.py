"""The stored calls of a service in PostgreSQL: the table `synod_state_calls`, which an existing database may lack."""

from collections.abc import Sequence
from typing import Final

from synod.base import STATE_BUCKETS, NotApplied, UserError
from synod.client import Unavailable
from synod.formats.state import StoredCall
from synod.framework.state import unsaved
from synod.framework.state.commit import NEVER_MS

from ._postgres_plans import rows_among
from ._postgres_pool import Database

CREATE_CALLS: Final = (
    'CREATE TABLE IF NOT EXISTS synod_state_calls (name text NOT NULL, call text COLLATE "C" NOT NULL, '
    "value bytea NOT NULL, PRIMARY KEY (name, call))"
)

_READ: Final = f"SELECT call, value FROM {rows_among('synod_state_calls', 'call', '$2::text[]')} ORDER BY call"
_IS_OPEN: Final = "EXISTS (SELECT FROM synod_state_names WHERE name = $1 AND is_open)"


class PostgresCalls:
    """A `CallTable` in PostgreSQL. `name` is that of `PostgresRows`."""

    def __init__(self, database: Database, name: str) -> None:
        self._database = database
        self._name = name
        self._exists = False

    async def exists(self) -> bool:
        """Return whether the database has the table."""
        if not self._exists:
            [[self._exists]] = await self._database.read("SELECT to_regclass($1) IS NOT NULL", "synod_state_calls")
        return self._exists

    async def prepare(self) -> None:
        """Create the table, unless it exists.

        Raises:
            UserError: this role cannot create it.
        """
        if await self.exists():
            return
        try:
            await self._database.read(f"SELECT pg_advisory_xact_lock({int.from_bytes(b'synod')}); {CREATE_CALLS}")
        except Unavailable:
            raise
        except NotApplied as error:
            raise unsaved(
                UserError,
                f"tasks need the table synod_state_calls, which could not be created ({error})",
                f"Have an administrator run `{CREATE_CALLS}`, and grant the same privileges as on synod_state.",
            ) from None

    async def names(
        self, buckets: Sequence[str] = STATE_BUCKETS, *, before_ms: int = NEVER_MS, limit: int | None = None
    ) -> list[str]:
        """Return the names of the earliest calls, in order."""
        if not await self.exists():
            return []
        found = await self._database.read(
            "SELECT call FROM synod_state_calls WHERE name = $1 AND call < $2 AND substr(call, 15, 2) = ANY ($3) "
            "ORDER BY call LIMIT $4",
            self._name,
            StoredCall.name_of(before_ms),
            buckets,
            limit,
        )
        return [name for [name] in found if StoredCall.is_name(name)]

    async def catch_up(self) -> None:
        """Do nothing, because every read is current."""

    async def read(self, names: Sequence[str]) -> list[StoredCall]:
        """Return those of the calls that are still stored."""
        return [StoredCall(*row) for row in await self._database.read(_READ, self._name, [*{*names}])] if names else []

    async def replace(self, name: str, new: StoredCall | None) -> bool:
        """Replace or delete a call, and return whether it was still stored. A state that is being moved has no calls."""
        change = "UPDATE synod_state_calls SET call = $3, value = $4" if new else "DELETE FROM synod_state_calls"
        sql = f"{change} WHERE name = $1 AND call = $2 AND {_IS_OPEN} RETURNING 1"
        return bool(await self._database.write(sql, self._name, name, *(new or ())))
