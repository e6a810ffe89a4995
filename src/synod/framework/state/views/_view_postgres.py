"""Views of state in PostgreSQL: queries on the state's own table, with partial indexes on expressions.

A query is one statement on the primary, so it sees one snapshot, with every acknowledged write. Whatever is wrong with
the views, the instance starts and saves state: without indexes, queries are slow, and without functions, they fail.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any, Final

from synod.base import SynodError, UserError
from synod.client import Unavailable
from synod.framework.state import Store
from synod.framework.state.location import LocatedStore, StateReader
from synod.framework.state.postgres import CREATE_TABLE, RENEWAL_S, PostgresStore, RejectedStatement, build, renew

from ._view_postgres_sql import CREATE_FUNCTIONS, LAST_FUNCTION, dialect_of, indexes_of
from ._view_query import LIMIT_MAX, Query, ViewSpec

_log = logging.getLogger("synod.state")

_VERSION_MIN: Final = 14
"""Earlier versions compute seconds since 1970 as floating-point numbers, which lose microseconds."""

_TURN_S: Final = 0.5
"""Time between two attempts to build, while another session is building."""

_SLOW_S: Final = 0.05
"""About the time in which a query without an index reads some thousand rows."""

_DIVISION_BY_ZERO: Final = "22012"
_TIMEOUT: Final = "57014"

# Unlike `to_regproc`, this query sees what was committed while the session waited for the lock.
_INSTALL: Final = f"""
    SELECT pg_advisory_xact_lock({int.from_bytes(b"synod")});
    {CREATE_TABLE}
    DO $do$ BEGIN IF NOT EXISTS (SELECT FROM pg_proc WHERE proname = '{LAST_FUNCTION}' AND pg_function_is_visible(oid))
    THEN {CREATE_FUNCTIONS} END IF; END $do$
"""  # noqa: S608 -- only constants


class PostgresViews:
    """The `Views` of state in PostgreSQL.

    Args:
        specs: the views.
        store: of their state. With a reader, nothing is created.
    """

    def __init__(self, specs: Sequence[ViewSpec], store: Store | StateReader) -> None:
        is_reader = isinstance(store, StateReader)
        located = store.located if isinstance(store, StateReader) else store
        assert isinstance(located, LocatedStore)
        assert isinstance(located.store, PostgresStore)
        self._located, self._store, self._is_reader = located, located.store, is_reader
        self._database, self._name = located.store.rows.database, located.store.rows.name
        self._indexes = {index: sql for spec in specs for index, sql in indexes_of(spec, self._name).items()}
        self._is_installed = False
        self.dialects = {spec: dialect_of(spec, self._name, "(SELECT one FROM here) = 1") for spec in specs}
        self.is_loaded = asyncio.Event()

    async def run(self) -> None:
        """Keep the functions and indexes in place. `is_loaded` is set after the first attempt, even if it has failed."""
        warned = ""
        while not self._is_reader:
            try:
                await self._maintain()
                warned = ""
            except SynodError as error:
                if str(error) != warned:
                    effect = "are slow without their indexes" if self._is_installed else "do not work yet"
                    _log.warning("the views of %s %s: %s", self._name, effect, warned := str(error))
            self.is_loaded.set()
            await asyncio.sleep(RENEWAL_S)
        self.is_loaded.set()

    async def _maintain(self) -> None:
        await self._install()
        while True:
            try:
                await renew(self._database, self._name, self._indexes)
            except UserError as error:
                raise UserError(
                    f"{error} This role needs SELECT, INSERT, UPDATE and DELETE on synod_state_views."
                ) from None
            if await build(self._database, self._indexes):
                return
            await asyncio.sleep(_TURN_S)

    async def _install(self) -> None:
        """Create the functions and the table, unless they exist. Raise `UserError` if views cannot work here."""
        [[version, encoding, exists]] = await self._database.read(
            "SELECT current_setting('server_version_num')::int / 10000, current_setting('server_encoding'), "
            "to_regproc($1) IS NOT NULL AND to_regclass('synod_state_views') IS NOT NULL",
            LAST_FUNCTION,
        )
        where = f"PostgreSQL at {self._database.address}"
        if version < _VERSION_MIN:
            raise UserError(f"{where} has version {version}. Upgrade it: views need version {_VERSION_MIN} or later.")
        if encoding != "UTF8":
            raise UserError(f"{where} has the encoding {encoding}. Views need a database with the encoding UTF8.")
        if not exists and self._is_reader:
            raise UserError(f"{where} is not prepared for views. Start an instance that declares a view first.")
        if not exists:
            try:
                await self._database.read(_INSTALL)
            except UserError as error:
                raise UserError(
                    f"{error} Views need SQL functions and the table synod_state_views. Grant this role CREATE on the "
                    "schema, or start one instance as the owner of the table synod_state."
                ) from None
        self._is_installed = True

    async def fetch(self, sql: str, query: Query) -> list[Any]:
        """Run a statement on a snapshot in which the state has not moved."""
        if self._is_reader and not await self._located.check():
            return [] if query.limit else [(0,)]  # the service has never started
        if not self._is_installed:
            await self._install()
        now = asyncio.get_running_loop().time
        began = now()
        try:
            rows = await self._database.read(_checked(sql, query), *query.values, self._name, self._store.state_id)
        except RejectedStatement as error:
            query.is_slow = error.sqlstate == _TIMEOUT
            if error.sqlstate == _DIVISION_BY_ZERO:
                raise self._store.moved() from None
            cure = "Add an index that fits it, or wait until it is built" if error.sqlstate == _TIMEOUT else "Try again"
            raise Unavailable(f"a query of a view of {self._name} has failed. {cure}. ({error})") from None
        query.is_slow = now() - began > _SLOW_S
        return rows


def _checked(sql: str, query: Query) -> str:
    """Define `here`, which divides by zero if the state has moved. Its two parameters follow those of the query.

    The outer limit removes no row. It keeps the estimated cost low, at which PostgreSQL does not start its JIT compiler.
    """
    number = len(query.values)
    here = f"SELECT 1 / count(*) AS one FROM synod_state_names WHERE name = ${number + 1} AND id = ${number + 2} AND is_open"  # noqa: S608 -- only numbers
    return f"WITH here AS ({here}) SELECT * FROM ({sql}) AS result LIMIT {max(LIMIT_MAX, query.limit) + 1}"  # noqa: S608 -- see `Query`
