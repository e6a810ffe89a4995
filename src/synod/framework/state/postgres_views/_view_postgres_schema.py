"""Creates what queries need in the database: SQL functions, indexes, and the table `synod_state_views`.

Each process that maintains indexes records in `synod_state_views` which of them it uses, so that other processes do not drop them.

## Who owns these objects

They are created either by an instance of the service, or by a *script*: any other program that uses the state, possibly with
an administrator's role. A script must not create anything that the service's role cannot use:

- Every role may call the functions, so it does not matter who creates them.
- An index always belongs to the owner of its table, `synod_state`.
- `synod_state_views` would belong to its creator. So a script first switches to the role that owns `synod_state`.

## The upgrade from 0.11.0

The indexes of 0.11.0 have other columns for integers, Decimals and times of day (`queries._columns.PREVIOUS_KINDS`). The current
columns need the functions `synod_v4_*`, and indexes with other names. Building those can take hours, or need an operator.

Without indexes, the queries of a large table would time out. So an instance keeps using the previous columns and their indexes
until the new ones are complete, except for fields with values that those would misplace (`_misjudged_values`). A small table
needs no index. A script always uses the current columns, because it may be slow.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from contextvars import Context
from typing import Final, NamedTuple

from synod.base import UserError
from synod.framework.state.postgres import CREATE_TABLE, PostgresRows, build, count_idle, renew
from synod.framework.state.queries import Index, ViewSpec

from ._misjudged_values import MisjudgedValues
from ._view_postgres_sql import CREATE_FUNCTIONS, index_of, indexes_of

_VERSION_MIN: Final = 14
"""Earlier versions of PostgreSQL compute seconds since 1970 as floating-point numbers, which lose microseconds."""

_BUILD_RETRY_S: Final = 0.5
"""The pause between two attempts to build indexes, while another session is building."""

_IDLE_INDEXES_MAX: Final = 20
"""A script builds no index if the service already has this many indexes that no process uses.

The definition of an index contains the defaults of its fields. For a default that varies, such as `datetime.now()`, instances
agree on one value (`service.instance._varying_defaults`), but each run of a script has its own value. Without this limit, each run
could add an index, and every index slows down all writes.
"""

_SCANNED_BYTES_MAX: Final = 2 * 2**20
"""Up to this size of `synod_state`, which holds some thousand records, queries are fast enough without indexes."""

_INSTALL_LOCK_ID: Final = int.from_bytes(b"synod")
"""The advisory lock that lets only one transaction at a time create the functions or the table."""

# Each set of functions is created in one transaction, so the set exists if its last function does. The check reads `pg_proc`
# because, unlike `to_regproc`, such a query sees what was committed while the session waited for the lock.
_CREATE_MISSING_FUNCTIONS: Final = ";".join(
    f"DO $do$ BEGIN IF NOT EXISTS (SELECT FROM pg_proc WHERE proname = '{last_function}' "
    f"AND pg_function_is_visible(oid)) THEN {statements} END IF; END $do$"
    for last_function, statements in CREATE_FUNCTIONS.items()
)
_INSTALL_FUNCTIONS: Final = f"SELECT pg_advisory_xact_lock({_INSTALL_LOCK_ID}); {_CREATE_MISSING_FUNCTIONS}"
_INSTALL_FUNCTIONS_AND_TABLE: Final = f"{_INSTALL_FUNCTIONS}; {CREATE_TABLE}"

# The `true` in `set_config` limits the change of role to this transaction.
_INSTALL_TABLE_AS_OWNER: Final = f"""
    SELECT pg_advisory_xact_lock({_INSTALL_LOCK_ID});
    SELECT set_config('role', pg_get_userbyid(relowner), true) FROM pg_class WHERE oid = 'synod_state'::regclass;
    {CREATE_TABLE}
"""  # noqa: S608 -- only constants


class _Catalog(NamedTuple):
    """What exists in the database. The fields are the columns of `_READ_CATALOG`."""

    major_version: int
    encoding: str
    has_views_table: bool
    has_previous_functions: bool
    has_functions: bool
    table_bytes: int
    valid_index_names: list[str]  # an index is invalid while it is being built, and after a failed build


# $1, $2 and $3 are the names of the last functions of v1, v2 and v4.
_READ_CATALOG: Final = """
    SELECT current_setting('server_version_num')::int / 10000, current_setting('server_encoding'),
        to_regclass('synod_state_views') IS NOT NULL, to_regproc($1) IS NOT NULL AND to_regproc($2) IS NOT NULL,
        to_regproc($3) IS NOT NULL, coalesce(pg_table_size(to_regclass('synod_state')), 0),
        ARRAY(SELECT relname::text FROM pg_index JOIN pg_class ON oid = indexrelid
            WHERE indrelid = to_regclass('synod_state') AND indisvalid)
"""


class _Privileges(NamedTuple):
    """What the current role may do. The fields are the columns of `_READ_PRIVILEGES`."""

    # The role has the privileges of the owner of `synod_state`, and that owner has CREATE on the schema.
    acts_as_owner: bool
    has_views_table: bool
    may_write_views_table: bool | None  # None if the table does not exist


# $1 is the name of the table `synod_state_views`. DELETE is not checked, because only dropping an unused index needs it.
_READ_PRIVILEGES: Final = """
    SELECT pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relowner, relnamespace, 'CREATE'),
        to_regclass($1) IS NOT NULL,
        (SELECT bool_and(has_table_privilege(to_regclass($1), one)) FROM unnest('{SELECT,INSERT,UPDATE}'::text[]) AS one)
    FROM pg_class WHERE oid = 'synod_state'::regclass
"""


class QuerySchema:
    """The functions and indexes of one service's views, as this process has last seen them.

    A *view* is the declaration of the records and fields that queries use (`ViewSpec`). It is not an SQL view.

    Attributes:
        name: the service's name in the database.
        is_installed: whether queries work. They may still be slow, because indexes are missing.
        is_upgrading: whether queries use the columns and indexes of 0.11.0.
        lacks_functions: whether the functions of the current columns could not be created.
        has_indexes: whether all current indexes are valid.
    """

    def __init__(self, specs: Sequence[ViewSpec], rows: PostgresRows, *, is_script: bool) -> None:
        self._database, self._specs, self._is_script = rows.database, specs, is_script
        self.name = rows.name
        previous = [spec.previous for spec in specs]
        self._needs_v4_functions = any(spec.columns != spec.previous.columns for spec in specs)

        # The indexes of all views: the name of each, with its CREATE INDEX statement.
        self._current_indexes = _index_statements(specs, self.name)
        self._previous_indexes = _index_statements(previous, self.name)
        # For each view: the fields of each index, with its name.
        self._index_names = {spec: _index_names(spec, self.name) for spec in [*specs, *previous]}

        self._misjudged_values = MisjudgedValues(specs, rows)
        self._search: asyncio.Task[None] | None = None
        self._valid_index_names: set[str] = set()
        self.is_installed = self.is_upgrading = self.lacks_functions = self.has_indexes = False

    def valid_indexes(self, spec: ViewSpec) -> list[Index]:
        """Return the indexes that the queries of a view can use."""
        return [fields for fields, name in self._index_names[spec].items() if name in self._valid_index_names]

    async def _set_upgrading(self, specs: Sequence[ViewSpec]) -> None:
        """Let the queries of these views use their previous columns, and those of all others their current ones."""
        if not self.is_upgrading:
            await self._misjudged_values.search_page(specs)  # it finds common values before any query relies on that
        self.is_upgrading = bool(specs)
        for spec in self._specs:
            spec.is_upgrading = spec in specs
        if specs and (self._search is None or self._search.done()):
            self._search = asyncio.create_task(self._misjudged_values.run(self._specs), context=Context())

    def end_upgrade(self) -> None:
        """Let all queries use the current columns."""
        self.is_upgrading = False
        for spec in self._specs:
            spec.is_upgrading = False
        if self._search is not None:
            self._search.cancel()
            self._search = None

    async def install(self, *, is_minimal: bool = False) -> UserError | None:
        """Create the functions and `synod_state_views` if they are missing, and note which indexes are valid.

        Args:
            is_minimal: create only what a query cannot do without. That means no table, and nothing at all if the
                functions exist.

        Returns:
            The error, if an instance cannot create the v4 functions. Its queries then use the previous columns. Otherwise None.

        Raises:
            UserError: queries cannot work with this database or this role.
        """
        [row] = await self._database.read(_READ_CATALOG, *CREATE_FUNCTIONS.keys())
        catalog = _Catalog(*row)
        self._check_server(catalog)

        lacks_v4_functions = self._needs_v4_functions and not catalog.has_functions
        lacks_essentials = not catalog.has_previous_functions or not (is_minimal or catalog.has_views_table)
        creation_error = None
        if lacks_essentials or lacks_v4_functions:
            creation_error = await self._try_to_create(
                _INSTALL_FUNCTIONS if is_minimal else _INSTALL_FUNCTIONS_AND_TABLE
            )
            if creation_error is not None and (lacks_essentials or self._is_script):
                raise creation_error

        self._valid_index_names = set(catalog.valid_index_names)
        self.has_indexes = self._valid_index_names.issuperset(self._current_indexes)
        self.lacks_functions = creation_error is not None
        if self.lacks_functions:
            await self._set_upgrading(self._specs)
        elif catalog.table_bytes > _SCANNED_BYTES_MAX and not self._is_script:
            await self._set_upgrading([*filter(self._lacks_replacement, self._specs)])
        else:
            self.end_upgrade()
        self.is_installed = True
        return creation_error

    def _check_server(self, catalog: _Catalog) -> None:
        """Raise `UserError` if queries do not support the version or the encoding of the database."""
        server = f"PostgreSQL at {self._database.address}"
        if catalog.major_version < _VERSION_MIN:
            raise UserError(
                f"{server} has version {catalog.major_version}. Upgrade it: queries need version {_VERSION_MIN} or later."
            )
        if catalog.encoding != "UTF8":
            raise UserError(
                f"{server} has the encoding {catalog.encoding}. Queries need a database with the encoding UTF8."
            )

    async def _try_to_create(self, sql: str) -> UserError | None:
        """Run one of the `_INSTALL` statements. If the database refuses it, return an error that says what to do."""
        try:
            await self._database.read(sql)  # `read` is for any statement that is safe to repeat
        except UserError as error:
            return UserError(
                f"{error} Queries need SQL functions and the table synod_state_views. Grant this role CREATE on the "
                "schema, or start one instance as the owner of the table synod_state."
            )
        return None

    def _lacks_replacement(self, spec: ViewSpec) -> bool:
        """Return whether a view has an index that is valid only with the previous columns."""
        return not {*self.valid_indexes(spec.previous)} <= {*self.valid_indexes(spec)}

    async def maintain(self) -> None:
        """Create the missing functions, table and indexes, and record that the indexes are in use.

        Raises:
            UserError: an operator must act.
        """
        if (error := await self.install()) is not None:
            # The current indexes need the v4 functions. Keep the queries fast with the previous ones, and then report the error.
            with contextlib.suppress(UserError):
                await self._build_indexes(self._previous_indexes)
            raise error
        await self._build_indexes(self._current_indexes)
        self.end_upgrade()
        self.has_indexes = True

    async def _build_indexes(self, indexes: dict[str, str]) -> None:
        """Build those of the indexes that are missing. Only one session may build at a time, so this may wait long."""
        while True:
            await self._record_use(indexes)  # in every attempt, so that no index is dropped as unused during the wait
            is_complete = await build(self._database, indexes, is_script=self._is_script)
            if is_complete:
                break
            await asyncio.sleep(_BUILD_RETRY_S)
        self._valid_index_names.update(indexes.keys())

    async def _record_use(self, indexes: dict[str, str]) -> None:
        """Record in `synod_state_views` that these indexes are in use, and also the previous ones while queries use those."""
        if self.is_upgrading:
            indexes = indexes | self._previous_indexes
        try:
            await renew(self._database, self.name, indexes)
        except UserError as error:
            raise UserError(
                f"{error} This role needs SELECT, INSERT, UPDATE and DELETE on synod_state_views."
            ) from None

    async def maintain_for_script(self) -> None:
        """Like `maintain`, for a script, whose role may differ from that of the service."""
        # A full installation would create the table with the script's role as its owner.
        await self.install(is_minimal=True)

        [row] = await self._database.read(_READ_PRIVILEGES, "synod_state_views")
        privileges = _Privileges(*row)
        if not (privileges.acts_as_owner or privileges.may_write_views_table):
            raise UserError(
                "this role cannot create indexes. Run this script as the owner of the table synod_state, who also needs "
                "CREATE on the schema."
            )
        if not privileges.has_views_table:
            await self._database.read(_INSTALL_TABLE_AS_OWNER)

        if not self.has_indexes:
            idle_count = await count_idle(self._database, self.name, self._current_indexes)
            if idle_count >= _IDLE_INDEXES_MAX:
                raise UserError(
                    "the service has too many unused indexes for a script to add more. Start an instance that queries the "
                    "same tables. If the default of an indexed field differs between runs, use a default_factory."
                )
        await self.maintain()


def _index_statements(specs: Sequence[ViewSpec], service: str) -> dict[str, str]:
    """Return the name of each index of these views, with the statement that creates it."""
    statements: dict[str, str] = {}
    for spec in specs:
        statements.update(indexes_of(spec, service))
    return statements


def _index_names(spec: ViewSpec, service: str) -> dict[Index, str]:
    """Return the fields of each index of a view, with the name of that index in the database."""
    id_index: Index = ()  # every view has an index without declared fields, which orders its records by their IDs
    names = {}
    for fields in [id_index, *spec.indexes]:
        name, _statement = index_of(spec, service, fields)
        names[fields] = name
    return names
