"""What a held transaction needs only in SQLite, which has one lock for all writers and reuses the IDs of rolled-back rows."""

# ruff: noqa: ANN401 -- objects of Django

import contextlib
import sys
from collections.abc import Iterator
from typing import Any, Final

_TIMEOUT_MS: Final = 30_000
"""Half of the default `run_s`. SQLite's 5 s assume that a lock lasts for a statement, but an attempt keeps it until its commit."""

_PROBE: Final = "synod_probe"
"""The attribute of a connection that has the probe of `may_have_violations`, and the name of the probe's SQL function."""

_PROBE_TABLES: Final = (
    "CREATE TEMP TABLE IF NOT EXISTS synod_parent (id PRIMARY KEY) WITHOUT ROWID",
    (
        f"CREATE TEMP TABLE IF NOT EXISTS synod_child (id PRIMARY KEY, parent AS ({_PROBE}(id)) "
        "REFERENCES synod_parent DEFERRABLE INITIALLY DEFERRED) WITHOUT ROWID"
    ),
    "INSERT OR IGNORE INTO synod_child VALUES (1)",
)


def prepare_sqlite(connection: Any) -> None:
    """Set up a new connection. Any connection may have to wait for the lock of an attempt."""
    driver, settings = connection.connection, connection.settings_dict
    if "timeout" not in settings["OPTIONS"]:
        driver.execute(f"PRAGMA busy_timeout = {_TIMEOUT_MS}")
    # A deferred block that reads first would fail at its first write, instead of waiting. With `ATOMIC_REQUESTS`, a view
    # holds its lock for as long without synod, and most blocks never write.
    if not ("transaction_mode" in settings["OPTIONS"] or settings["ATOMIC_REQUESTS"] or connection.is_in_memory_db()):
        connection.transaction_mode = "IMMEDIATE"
    calls: list[object] = []
    setattr(connection, _PROBE, None)
    with contextlib.suppress(connection.Database.Error):  # as with `PRAGMA query_only`
        driver.create_function(_PROBE, 1, calls.append, deterministic=True)
        for statement in _PROBE_TABLES:
            driver.execute(statement)
        setattr(connection, _PROBE, calls)


def may_have_violations(connection: Any) -> bool:
    """Return False if the open transaction certainly violates no foreign key, without reading any of its tables.

    SQLite counts the open violations, but Python cannot read that counter. A new parent row may resolve one, so SQLite looks for
    its children if, and only if, the counter is not zero. The probe's only child row reports when its key is read.
    """
    if (calls := getattr(connection, _PROBE, None)) is None:
        return True
    calls.clear()
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO temp.synod_parent VALUES (1)")
        has_looked = bool(calls)
        cursor.execute("DELETE FROM temp.synod_parent")
    return has_looked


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
