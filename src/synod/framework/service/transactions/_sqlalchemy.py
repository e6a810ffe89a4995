"""Passes the commits of SQLAlchemy to `before_effect`, through its public events. A commit that follows only reads is no effect."""

# ruff: noqa: ANN401 -- objects of SQLAlchemy

import contextlib
import importlib
import re
import weakref
from typing import Any, Final

from synod.base import UserError
from synod.framework._effects import before_effect, open_attempts
from synod.framework.runs import run_if_any
from synod.framework.tables.orm import Effect, parse
from synod.runtime.imports import when_imported

_BEGINS_IN_SQLITE: Final = re.compile(r"(?>\s|--.*|/\*[\s\S]*?\*/)*(INSERT|UPDATE|DELETE|REPLACE)\b", re.IGNORECASE)
"""The statements before which Python's driver begins a transaction, if it has an isolation level."""

_written: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""The connections whose open transactions may have written."""

_in_savepoint: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""The connections to SQLite whose transaction has begun with a savepoint. Its release commits, without an event."""


def guard_sqlalchemy() -> None:
    """Listen to all engines of the process, now or once the program imports SQLAlchemy."""
    when_imported("sqlalchemy", _listen)


def _listen() -> None:
    library = importlib.import_module("sqlalchemy")
    listeners = {
        "before_cursor_execute": _execute,
        "commit": _commit,
        "prepare_twophase": _before_commit,
        "rollback": _roll_back,
        "rollback_twophase": _roll_back,
    }
    for name, listener in listeners.items():
        if not library.event.contains(library.Engine, name, listener):
            library.event.listen(library.Engine, name, listener)


def _execute(connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
    if run_if_any() is None and not open_attempts():
        return
    if connection.dialect.name == "sqlite" and not connection.connection.driver_connection.in_transaction:
        _in_savepoint.discard(connection)
        command = statement.lstrip().upper()
        if command.startswith("SAVEPOINT"):
            _in_savepoint.add(connection)
        if command.startswith("BEGIN"):
            return
    effects = parse(statement, connection.dialect.name).effects
    if re.fullmatch(r"\s*(COMMIT|END)[\s\w]*;?\s*", statement, re.IGNORECASE):
        _commit(connection)
    elif Effect.WRITES not in effects:
        return
    elif Effect.COMMITS in effects:  # a script
        _written.add(connection)
        _commit(connection)
    elif connection in _in_savepoint or _commits_at_once(connection, statement):
        before_effect("a write of SQLAlchemy that commits by itself")
    else:
        _written.add(connection)


def _commits_at_once(connection: Any, statement: str) -> bool:
    """SQLAlchemy knows the mode only if it has set it, and a program may also pass `autocommit` to the driver."""
    driver = connection.connection.dbapi_connection
    mode = getattr(driver, "autocommit", None)
    if callable(mode):  # the drivers of MySQL
        return bool(getattr(driver, "get_autocommit", bool)())
    if connection.dialect.name == "sqlite" and mode is not False:
        begins = mode is not True and driver.isolation_level is not None and _BEGINS_IN_SQLITE.match(statement)
        return not begins and not connection.connection.driver_connection.in_transaction
    return mode is True


def _roll_back(connection: Any, *_rest: Any) -> None:
    _written.discard(connection)


def _commit(connection: Any) -> None:
    try:
        _before_commit(connection)
    except UserError:
        connection.connection.rollback()  # SQLAlchemy would return it to its pool with the write pending
        raise


def _before_commit(connection: Any, *_rest: Any) -> None:
    has_written = connection in _written
    _written.discard(connection)
    run = run_if_any()
    if run is not None and any(block.is_open for block in run.unsettled_blocks):
        return  # `synod.fenced` notes whether its commit was applied
    if has_written or (connection.dialect.name == "postgresql" and open_attempts() and _has_written(connection)):
        before_effect("a commit of SQLAlchemy")


def _has_written(connection: Any) -> bool:
    """Ask PostgreSQL, because a `SELECT` can call a function that writes."""
    try:
        with contextlib.closing(connection.connection.cursor()) as cursor:
            cursor.execute("SELECT txid_current_if_assigned() IS NOT NULL")
            return bool(cursor.fetchone()[0])
    except connection.dialect.loaded_dbapi.Error:  # a transaction that has failed commits nothing
        return False
