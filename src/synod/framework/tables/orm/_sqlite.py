"""What a held transaction needs only in SQLite, which has one lock for all writers and reuses the IDs of rolled-back rows."""

# ruff: noqa: ANN401 -- objects of Django

import contextlib
import itertools
import re
import sys
from collections.abc import Iterator
from typing import Any, Final

from ._statements import Effect, Statement

_TIMEOUT_MS: Final = 30_000
"""Half of the default `run_s`. SQLite's 5 s assume that a lock lasts for a statement, but an attempt keeps it until its commit."""

_PROBE: Final = "synod_probe"
"""The name of the SQL function of `has_violations`, and the attribute in which a connection keeps that function's calls."""

_TABLES: Final = (
    "CREATE TEMP TABLE IF NOT EXISTS synod_parent (id PRIMARY KEY) WITHOUT ROWID",
    (
        f"CREATE TEMP TABLE IF NOT EXISTS synod_child (id PRIMARY KEY, parent AS ({_PROBE}(id)) "
        "REFERENCES synod_parent DEFERRABLE INITIALLY DEFERRED) WITHOUT ROWID"
    ),
    "INSERT OR IGNORE INTO synod_child VALUES (1)",
    "CREATE TEMP TABLE IF NOT EXISTS synod_witness (id PRIMARY KEY, token) WITHOUT ROWID",
)

_DEFAULT_TIMEOUT_MS: Final = 5000

_ROLLBACK: Final = re.compile(r"\b(CONFLICT\s+|OR\s+|RAISE\s*\(\s*)ROLLBACK\b", re.IGNORECASE)


def prepare_sqlite(connection: Any) -> None:
    """Set up a new connection. Any connection may have to wait for the lock of an attempt."""
    driver, settings = connection.connection, connection.settings_dict
    options = settings["OPTIONS"]
    has_timeout = "timeout" in options or "busy_timeout" in options.get("init_command", "").lower()
    if not has_timeout and driver.execute("PRAGMA busy_timeout").fetchall() == [(_DEFAULT_TIMEOUT_MS,)]:
        driver.execute(f"PRAGMA busy_timeout = {_TIMEOUT_MS}")
    # A deferred block that reads first would fail at its first write, instead of waiting. With `ATOMIC_REQUESTS`, a view
    # holds its lock for as long without synod, and most blocks never write.
    if not ("transaction_mode" in options or settings["ATOMIC_REQUESTS"] or connection.is_in_memory_db()):
        connection.transaction_mode = "IMMEDIATE"
    # A rollback that undoes a new table would also end the open queries, so the tables are made in advance.
    with contextlib.suppress(connection.Database.Error):  # as with `PRAGMA query_only`
        add_tables(connection)


def add_tables(connection: Any) -> None:
    """Create the temporary tables of `has_violations` and of `HeldTransaction`, unless they exist."""
    driver = connection.connection
    if getattr(connection, _PROBE, (None,))[0] is not driver:
        calls: list[object] = []
        driver.create_function(_PROBE, 1, calls.append, deterministic=True)
        setattr(connection, _PROBE, (driver, calls))
    for statement in _TABLES:
        driver.execute(statement)


def has_violations(connection: Any) -> bool:
    """Return whether a foreign key would fail the commit of the open transaction. This needs `add_tables`.

    SQLite counts the open violations, but Python cannot read that counter. A new parent row may resolve one, so SQLite looks for
    its children if, and only if, the counter is not zero. The probe's only child row reports when its key is read.
    """
    driver, calls = getattr(connection, _PROBE)
    calls.clear()
    driver.execute("INSERT INTO temp.synod_parent VALUES (1)")
    has_looked = bool(calls)
    driver.execute("DELETE FROM temp.synod_parent")
    return has_looked


class Rollbacks:
    """The tables of one database that have a constraint or a trigger whose error rolls back the whole transaction."""

    _tables: set[str] | None = None

    def effects_of(self, statement: Statement, connection: Any) -> Effect:
        """Return the effects of a statement, with those of the tables that it names."""
        if Effect.WRITES not in statement.effects:
            return statement.effects
        if self._tables is None:
            with connection.cursor() as cursor:
                cursor.execute("SELECT lower(tbl_name), sql FROM sqlite_master WHERE sql LIKE '%rollback%'")
                self._tables = {name for name, sql in cursor.fetchall() if _ROLLBACK.search(sql)}
        names = {name.removesuffix("(").lower() for name in statement.names}
        return statement.effects | Effect.BEGINS if names & self._tables else statement.effects


class FetchedCursor:
    """Stands for a cursor, and has all of its rows. SQLite refuses a savepoint while a write has rows left to return."""

    def __init__(self, cursor: Any) -> None:
        self._cursor = cursor
        self._rows: Iterator[Any] = iter(cursor.fetchall())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def __iter__(self) -> Iterator[Any]:
        return self._rows

    def __next__(self) -> Any:
        return next(self._rows)

    def fetchone(self) -> Any:
        """Return the next row, or None."""
        return next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return the next rows."""
        return [*itertools.islice(self._rows, self._cursor.arraysize if size is None else size)]

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""
        return [*self._rows]


@contextlib.contextmanager
def keeping_sequences(connection: Any) -> Iterator[None]:
    """Keep the IDs that were given out reserved across a rollback to a savepoint, as other databases do.

    An object that outlives the attempt keeps its ID. If another row got that ID, the object's next `save` would overwrite the row.
    """
    sequences = []
    if connection.vendor == "sqlite":
        with connection.cursor() as cursor, contextlib.suppress(sys.modules["django.db"].OperationalError):
            sequences = cursor.execute("SELECT name, seq FROM sqlite_sequence").fetchall()  # made on its first use
    yield
    if sequences:
        with connection.cursor() as cursor:
            cursor.execute("DELETE FROM sqlite_sequence")
            cursor.executemany("INSERT INTO sqlite_sequence VALUES (%s, %s)", sequences)
