"""What queries need in the database: SQL functions, indexes, and the table that records which indexes are in use.

Every role may call the functions, so it does not matter who creates them. An index always belongs to the owner of its table. But
the table `synod_state_views` would belong to its creator, and an administrator's script must not lock the service out of it. So a
script creates that table in the role of the owner of `synod_state`.

A database that 0.5.0 has prepared lacks the functions of `queries._spellings`, and their indexes. Building those can take hours, or
need an operator. Until then, queries use the old functions and indexes, so that an upgrade makes no list slow.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from synod.base import UserError
from synod.framework.state.postgres import CREATE_TABLE, PostgresRows, build, count_idle, renew
from synod.framework.state.queries import Index, ViewSpec

from ._view_postgres_sql import CREATE_FUNCTIONS, index_of, indexes_of

_VERSION_MIN: Final = 14
"""Earlier versions compute seconds since 1970 as floating-point numbers, which lose microseconds."""

_TURN_S: Final = 0.5
"""Time between two attempts to build, while another session is building."""

_IDLE_INDEXES_MAX: Final = 20
"""A script builds nothing beside so many indexes that no process uses. An index contains the defaults of its fields, and
only instances agree on a default such as `datetime.now()`. So each run of a script could add an index, and slow down all writes."""

# Unlike `to_regproc`, this query sees what was committed while the session waited for the lock.
_CREATE_MISSING: Final = ";".join(
    f"DO $do$ BEGIN IF NOT EXISTS (SELECT FROM pg_proc WHERE proname = '{last}' AND pg_function_is_visible(oid)) "
    f"THEN {statements} END IF; END $do$"
    for last, statements in CREATE_FUNCTIONS.items()
)
_INSTALL_FUNCTIONS: Final = f"SELECT pg_advisory_xact_lock({int.from_bytes(b'synod')}); {_CREATE_MISSING}"
_INSTALL: Final = f"{_INSTALL_FUNCTIONS}; {CREATE_TABLE}"
_INSTALL_TABLE_AS_OWNER: Final = f"""
    SELECT pg_advisory_xact_lock({int.from_bytes(b"synod")});
    SELECT set_config('role', pg_get_userbyid(relowner), true) FROM pg_class WHERE oid = 'synod_state'::regclass;
    {CREATE_TABLE}
"""  # noqa: S608 -- only constants

_INSPECT: Final = """
    SELECT current_setting('server_version_num')::int / 10000, current_setting('server_encoding'),
        to_regclass('synod_state_views') IS NOT NULL, to_regproc($1) IS NOT NULL, to_regproc($2) IS NOT NULL,
        ARRAY(SELECT relname::text FROM pg_index JOIN pg_class ON oid = indexrelid
            WHERE indrelid = to_regclass('synod_state') AND indisvalid)
"""

_PRIVILEGES: Final = """
    SELECT pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relowner, relnamespace, 'CREATE'),
        to_regclass($1) IS NOT NULL,
        (SELECT bool_and(has_table_privilege(to_regclass($1), one)) FROM unnest('{SELECT,INSERT,UPDATE}'::text[]) AS one)
    FROM pg_class WHERE oid = 'synod_state'::regclass
"""


class QuerySchema:
    """The functions and indexes of one service's views, as this process has last seen them.

    Attributes:
        is_installed: whether queries work.
        reads_v1: whether they must use the functions and indexes of 0.5.0.
        has_indexes: whether all indexes are valid.
    """

    def __init__(self, specs: Sequence[ViewSpec], rows: PostgresRows) -> None:
        self._database, self.name = rows.database, rows.name
        self._indexes = {index: sql for spec in specs for index, sql in indexes_of(spec, self.name).items()}
        self._v1_indexes = {
            index: sql for spec in specs for index, sql in indexes_of(spec, self.name, is_v1=True).items()
        }
        self._needs_v2 = any(column.spelling for spec in specs for column in spec.stored.values())
        self._names = {  # of each declared index, for each value of `reads_v1`
            (spec, is_v1): {index: index_of(spec, self.name, index, is_v1=is_v1)[0] for index in [(), *spec.indexes]}
            for spec in specs
            for is_v1 in (False, True)
        }
        self._valid: set[str] = set()
        self.is_installed = self.reads_v1 = self.has_indexes = False

    def valid_indexes(self, spec: ViewSpec) -> list[Index]:
        """Return the indexes that the queries of a view can use."""
        return [index for index, name in self._names[spec, self.reads_v1].items() if name in self._valid]

    async def install(self, *, is_minimal: bool = False) -> UserError | None:
        """Create the functions and the table, unless they exist. Return the error if only the old functions do.

        Args:
            is_minimal: create only what a query cannot do without: no table, and no functions beside those of 0.5.0.

        Raises:
            UserError: views cannot work here.
        """
        [[version, encoding, has_table, has_v1, has_v2, valid]] = await self._database.read(_INSPECT, *CREATE_FUNCTIONS)
        exists = has_v1 and (has_table or is_minimal)
        lacks_v2, refusal = self._needs_v2 and not has_v2, None
        where = f"PostgreSQL at {self._database.address}"
        if version < _VERSION_MIN:
            raise UserError(f"{where} has version {version}. Upgrade it: queries need version {_VERSION_MIN} or later.")
        if encoding != "UTF8":
            raise UserError(f"{where} has the encoding {encoding}. Queries need a database with the encoding UTF8.")
        if not exists or (lacks_v2 and not is_minimal):
            try:
                await self._database.read(_INSTALL_FUNCTIONS if is_minimal else _INSTALL)
                lacks_v2 = False
            except UserError as error:
                refusal = UserError(
                    f"{error} Queries need SQL functions and the table synod_state_views. Grant this role CREATE on the "
                    "schema, or start one instance as the owner of the table synod_state."
                )
        if refusal and not exists:
            raise refusal
        old, new = self._v1_indexes.keys() - self._indexes.keys(), self._indexes.keys() - self._v1_indexes.keys()
        self.reads_v1 = lacks_v2 or not (old.isdisjoint(valid) or new.issubset(valid))
        self._valid = set(valid)
        self.has_indexes = self._indexes.keys() <= self._valid
        self.is_installed = True
        return refusal

    async def maintain(self, *, is_script: bool = False) -> None:
        """Create what is missing, and record that the indexes are in use.

        Raises:
            UserError: an operator must act.
        """
        refusal = await self.install()
        indexes = self._v1_indexes if refusal else self._indexes
        while True:
            try:
                await renew(self._database, self.name, indexes | self._v1_indexes if self.reads_v1 else indexes)
            except UserError as error:
                raise UserError(
                    f"{error} This role needs SELECT, INSERT, UPDATE and DELETE on synod_state_views."
                ) from None
            if await build(self._database, indexes, is_script=is_script):
                break
            await asyncio.sleep(_TURN_S)
        self._valid |= indexes.keys()
        if refusal:
            raise refusal
        self.reads_v1, self.has_indexes = False, True

    async def maintain_for_script(self) -> None:
        """Like `maintain`, for a process whose role may differ from that of the service."""
        await self.install(is_minimal=True)
        [[acts_as_owner, has_table, may_renew]] = await self._database.read(_PRIVILEGES, "synod_state_views")
        if not (acts_as_owner or may_renew):
            raise UserError(
                "this role cannot create indexes. Run this script as the owner of the table synod_state, who also needs "
                "CREATE on the schema."
            )
        if not has_table:
            await self._database.read(_INSTALL_TABLE_AS_OWNER)
        if not self.has_indexes and await count_idle(self._database, self.name, self._indexes) >= _IDLE_INDEXES_MAX:
            raise UserError(
                "the service has too many unused indexes for a script to add more. Start an instance that queries the "
                "same tables. If the default of an indexed field differs between runs, use a default_factory."
            )
        await self.maintain(is_script=True)
