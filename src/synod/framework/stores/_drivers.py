"""The drivers for plain database libraries, and the choice of a driver for a connection.

A connection is recognized by the names of its classes, so no library is imported here: an application that has a
connection has imported its library.
"""

import functools
import sys
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from synod.base import UserError
from synod.framework.stores import _sqlalchemy
from synod.runtime.libraries import require, warn_unsupported

from ._django import Django
from ._driver import NAME, Driver, Found, Rows, Values, percent
from ._sql import POSTGRES, SQLITE


async def _done[T](step: T | Awaitable[T]) -> T:
    """Return the result of a call, which has to be awaited if the library is one for asyncio."""
    return await step if isinstance(step, Awaitable) else step


@functools.cache
def _numbered(statement: str) -> tuple[str, tuple[str, ...]]:
    """Return a statement with `$1`, `$2` for its values, and their names in that order."""
    names = tuple(dict.fromkeys(NAME.findall(statement)))
    return NAME.sub(lambda found: f"${names.index(found[1]) + 1}", statement), names


class _Sqlite(Driver):
    """`sqlite3` and `aiosqlite`."""

    sql = SQLITE

    def __init__(self, connection: object, *, is_async: bool) -> None:
        self.is_async = is_async
        self.connection: Any = connection
        self.is_always_open = False  # with autocommit=False, sqlite3 begins the next transaction as soon as one ends

    async def find(self) -> Found:
        if self.connection.in_transaction:
            self.is_always_open = await self._autocommit() is False
        return Found.FOREIGN if self.connection.in_transaction and not self.is_always_open else Found.NONE

    async def _autocommit(self) -> object:
        """Return the connection's attribute of that name."""
        if not self.is_async:
            return getattr(self.connection, "autocommit", None)
        # aiosqlite does not show it, and sqlite3 does so only in the thread of the connection.
        require("aiosqlite", self.connection, "_conn", "_execute")
        inner = self.connection._conn  # noqa: SLF001
        return await self.connection._execute(getattr, inner, "autocommit", None)  # noqa: SLF001

    async def begin(self) -> None:
        if not self.is_always_open:
            await _done(self.connection.execute("BEGIN IMMEDIATE"))

    async def run(self, statement: str, values: Values) -> Rows:
        cursor = await _done(self.connection.cursor())
        cursor.row_factory = None  # the program may have set another one for its own rows
        await _done(cursor.execute(statement, values))
        rows: Rows = await _done(cursor.fetchall())
        return rows

    async def commit(self) -> None:
        await self._end("COMMIT", self.connection.commit)

    async def rollback(self) -> None:
        if self.connection.in_transaction:
            await self._end("ROLLBACK", self.connection.rollback)
        elif self.is_always_open:
            await _done(self.connection.execute("BEGIN"))  # the body has ended the transaction by a statement

    async def _end(self, statement: str, method: Callable[[], object]) -> None:
        # With autocommit=True the methods do nothing, and with autocommit=False only they begin the next transaction.
        await _done(method() if self.is_always_open else self.connection.execute(statement))


class _Psycopg(Driver):
    """`psycopg` 3."""

    sql = POSTGRES

    def __init__(self, connection: object, *, is_async: bool) -> None:
        self.is_async = is_async
        self.connection: Any = connection

    async def find(self) -> Found:
        status = self.connection.info.transaction_status.name
        if status not in ("ACTIVE", "INTRANS", "INERROR"):
            return Found.NONE
        if status != "INTRANS" or self.connection.autocommit:
            return Found.FOREIGN
        # psycopg has no public way to tell whether the application is inside `connection.transaction()`.
        explicit_count = getattr(self.connection, "_num_transactions", None)
        if explicit_count is None:
            effect = "synod.fenced refuses every open transaction, so commit or roll back before the block."
            warn_unsupported("psycopg", "Connection._num_transactions", effect=effect)
        return Found.JOINABLE if explicit_count == 0 else Found.FOREIGN

    async def begin(self) -> None:
        connection = self.connection
        if not connection.autocommit:
            return  # the first statement begins the transaction
        words = ["BEGIN"]
        if connection.isolation_level is not None:
            words.append("ISOLATION LEVEL " + connection.isolation_level.name.replace("_", " "))
        if connection.read_only is not None:
            words.append("READ ONLY" if connection.read_only else "READ WRITE")
        if connection.deferrable is not None:
            words.append("DEFERRABLE" if connection.deferrable else "NOT DEFERRABLE")
        await self.run(" ".join(words), {})

    async def run(self, statement: str, values: Values) -> Rows:
        # The program may have set other kinds of cursors and rows for its own statements.
        library: Any = sys.modules["psycopg"]
        kind = library.AsyncCursor if self.is_async else library.Cursor
        cursor = kind(self.connection, row_factory=library.rows.tuple_row)
        await _done(cursor.execute(percent(statement), values))
        rows: Rows = await _done(cursor.fetchall()) if cursor.description else ()
        return rows

    async def commit(self) -> None:
        await _done(self.connection.commit())

    async def rollback(self) -> None:
        await _done(self.connection.rollback())


class _Asyncpg(Driver):
    """`asyncpg`."""

    sql = POSTGRES
    is_async = True

    def __init__(self, connection: object) -> None:
        self.connection: Any = connection
        self._transaction: Any = None

    async def find(self) -> Found:
        return Found.FOREIGN if self.connection.is_in_transaction() else Found.NONE

    async def begin(self) -> None:
        # Its own object, so that `connection.transaction()` in the body begins a savepoint.
        self._transaction = self.connection.transaction()
        await self._transaction.start()

    async def run(self, statement: str, values: Values) -> Rows:
        text, names = _numbered(statement)
        rows: Rows = await self.connection.fetch(text, *(values[name] for name in names))
        return rows

    async def commit(self) -> None:
        transaction, self._transaction = self._transaction, None
        await transaction.commit()

    async def rollback(self) -> None:
        transaction, self._transaction = self._transaction, None
        if transaction is not None:
            await transaction.rollback()


_KINDS: Final[Mapping[tuple[str, str], Callable[[Any], Driver]]] = {
    ("sqlite3", "Connection"): lambda connection: _Sqlite(connection, is_async=False),
    ("aiosqlite", "Connection"): lambda connection: _Sqlite(connection, is_async=True),
    ("psycopg", "Connection"): lambda connection: _Psycopg(connection, is_async=False),
    ("psycopg", "AsyncConnection"): lambda connection: _Psycopg(connection, is_async=True),
    ("asyncpg", "Connection"): _Asyncpg,
    ("asyncpg", "PoolConnectionProxy"): _Asyncpg,
    ("sqlalchemy", "Connection"): _sqlalchemy.Connection,
    ("sqlalchemy", "Session"): _sqlalchemy.of_session,
    ("sqlalchemy", "scoped_session"): lambda registry: _sqlalchemy.of_session(registry()),
    ("sqlalchemy", "AsyncConnection"): _sqlalchemy.Async,
    ("sqlalchemy", "AsyncSession"): _sqlalchemy.Async,
    ("sqlalchemy", "async_scoped_session"): lambda registry: _sqlalchemy.Async(registry()),
    ("django", "ConnectionProxy"): lambda proxy: Django(sys.modules["django.db"].connections[proxy.alias]),
    ("django", "BaseDatabaseWrapper"): Django,
}


def driver_of(connection: object) -> Driver:
    """Return the driver for a connection.

    Raises:
        UserError: it is none of the known kinds.
    """
    # Tracing libraries wrap connections in proxies, whose `__class__` is the class of the wrapped object.
    for kind in (*type(connection).__mro__, *connection.__class__.__mro__):
        make = _KINDS.get((kind.__module__.partition(".")[0], kind.__name__))
        if make is not None:
            return make(connection)
    raise UserError(
        f"synod.fenced does not support {type(connection).__module__}.{type(connection).__qualname__}. Nothing was "
        "written. Pass a connection of sqlite3, aiosqlite, psycopg (version 3), asyncpg or Django, or a Connection, "
        "Session, AsyncConnection or AsyncSession of SQLAlchemy."
    )
