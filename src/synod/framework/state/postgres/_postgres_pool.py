"""Connections to PostgreSQL: bounded waits, reconnection, and errors that say whether a statement was applied.

asyncpg's own pool waits for the server to confirm a cancellation, and resets each connection with another round trip.
Here a connection whose state is in doubt is simply closed. A cancellation would also end a commit's wait for the synchronous
standby, and show that commit to readers. No message or chained exception contains the password.

If the database is down, or a connection to the primary or a statement takes more than 3 seconds, the caller gets 503,
and nothing was saved. If a connection breaks during a save that cannot be verified afterward, the caller gets 502.
"""

import asyncio
import logging
import os
import re
import ssl
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Final
from weakref import WeakKeyDictionary

from synod.base import NotApplied, OutcomeUnknown, SynodError, UserError
from synod.client import Unavailable

from ._postgres_connections import Connections, NearlyFull, is_full, reason_of
from ._postgres_hosts import Hosts, ReadOnly, accepts_writes
from ._postgres_plans import PLANNER_SETTINGS
from ._postgres_pooler import (
    IS_WRITABLE,
    WRONG_PREPARED_STATEMENT,
    begin_script,
    durable_commits,
    is_direct,
    is_pooler_error,
)
from ._postgres_prepared import PreparedQueries, QueryText
from ._postgres_url import Address, DatabaseUrl

_log = logging.getLogger("synod.state")

CONNECTIONS_MAX: Final = 10
"""Per instance. PostgreSQL allows 100 connections by default."""

_CONNECTIONS_ASSURED: Final = 2
_IS_NEARLY_FULL: Final = """
    SELECT 1 FROM (SELECT current_setting('max_connections')::int AS most) AS setting
    WHERE (SELECT sum(pg_stat_get_db_numbackends(oid)) FROM pg_database) > most - least(30, most * 0.3)
"""
"""A pool takes more than the assured connections only while the server has room for new instances and for other programs."""

_FULL_ADVICE: Final = "Raise the server's max_connections, lower connection_limit in the database URL, or use PgBouncer"

STATEMENT_S: Final = 3.0
"""Maximum wait for a connection, and the time after which the server rolls a statement back."""

_RESPONSE_MARGIN_S: Final = 1.0
"""How much longer the client waits, so that it hears of that rollback instead of having to guess."""

_UNCERTAIN: Final = ("08", "57P", "58", "XX")
"""Prefixes of error codes (SQLSTATE) that are about the connection or the server, and say nothing about the commit."""

_MISCONFIGURED: Final = ("28", "3D", "3F", "42")
"""Prefixes of error codes that a retry does not cure: the login, the database, the schema, tables and privileges."""

_LASTING: Final = ("25", "53", *_MISCONFIGURED)
"""Prefixes of error codes that are not about one statement's data. They add a read-only server, and a lack of resources."""

TIMEOUTS: Final = ("57014", "55P03")
"""The error codes of a statement, and of a wait for a lock, that the server has ended."""

_TLS_REQUIRED: Final = re.compile("SSL|TLS|no encryption|insecure")

_SPARE_S: Final = 1.0
"""How long a spare connection to a pooler stays open. In session mode, other clients may be waiting for its server."""


class _Interrupted(Unavailable):
    """A connection became unusable before its transaction was told to commit."""


class _Deallocated(_Interrupted):
    """A session has lost its prepared statements, as after DISCARD ALL. The server has rolled the statement back."""


class RejectedStatement(NotApplied):
    """The server has rolled a statement back.

    Attributes:
        sqlstate: PostgreSQL's error code.
    """

    def __init__(self, message: str, sqlstate: str) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate


class Database:
    """A pool of connections, each of which commits every statement. It belongs to one event loop.

    Args:
        url: of the database. What it omits comes from `PGPASSWORD`, `~/.pgpass` and libpq's other variables.
        statement_s: see `STATEMENT_S`.

    Attributes:
        address: the host and the database, without credentials.
        successes: how many statements have succeeded.
        rejections: how many statements the server has rejected for a reason that an operator must fix.
        last_rejection: the latest such reason.
        abandoned: the server processes of the latest statements whose response was not awaited. They may still be running.
        before_write: is called before each `write`, and raises `NotApplied` to prevent it.

    Raises:
        UserError: the URL is malformed, or the driver is not installed.
    """

    def __init__(self, url: str | DatabaseUrl, statement_s: float | None = None) -> None:
        self._url = DatabaseUrl(url) if isinstance(url, str) else url
        self.address = self._url.address
        try:
            import asyncpg
        except ImportError:
            raise UserError(
                "storing data in PostgreSQL needs the package asyncpg. Install it with: pip install asyncpg"
            ) from None
        self._driver = asyncpg
        self._statement_s = statement_s or STATEMENT_S
        self._connect_s = max(self._url.connect_s or self._statement_s, STATEMENT_S)
        self._connections = Connections(self._add, min(self._url.connections_max or CONNECTIONS_MAX, CONNECTIONS_MAX))
        addresses = self._url.addresses
        self._hosts = Hosts(addresses, self._connect_to_any, self._connections.drop_all) if addresses else None
        self._settings = {
            **PLANNER_SETTINGS,
            **self._url.settings,
            "statement_timeout": str(round(self._statement_s * 1000)),
            "default_transaction_isolation": "read committed",  # only there does a function get a new snapshot
        }
        self._begin = begin_script(self._settings)
        self._is_pooled: bool | None = self._url.is_pooled or None  # None until the first connection shows it
        self._password: str | None = None  # overrides the URL's
        self._unreplicated: set[Any] = set()
        self._prepared: WeakKeyDictionary[Any, PreparedQueries] = WeakKeyDictionary()  # by connection
        self._has_warned_of_limit = False
        self.abandoned: deque[int] = deque(maxlen=2 * CONNECTIONS_MAX)
        self.before_write: Callable[[], Awaitable[None]] | None = None
        self.successes = 0
        self.rejections = 0
        self.last_rejection = ""
        if isinstance(url, str):
            for warning in self._url.warnings:
                _log.warning("check the security parameters of PostgreSQL at %s: %s", self.address, warning)

    @property
    def is_pooled(self) -> bool:
        """Whether a pooler is in between. This is known after the first statement."""
        return bool(self._is_pooled)

    @property
    def interruptions(self) -> int:
        """How many times a connection was lost. The server may be another one afterward."""
        return self._connections.losses

    def with_time_limit(self, statement_s: float) -> Database:
        """Return another pool for the same database, which the caller must close."""
        return Database(self._url, statement_s)

    def close(self) -> None:
        """Close the idle connections now, and the others when their statements end."""
        self._connections.close()
        if self._hosts is not None:
            self._hosts.close()

    async def read(self, sql: str, *values: object) -> list[Any]:
        """Return the rows of a statement that is safe to repeat. After a lost connection, it is repeated once.

        Raises:
            NotApplied: the database did not respond, or rejected the statement.
        """
        try:
            try:
                return await self._send(sql, values)
            except OutcomeUnknown, _Interrupted:
                return await self._send(sql, values)
        except OutcomeUnknown as error:
            raise Unavailable(str(error)) from None

    async def write(self, sql: str, *values: object) -> list[Any]:
        """Send a statement once, and return its rows. Without values, `sql` may be a script, which is one transaction.

        Raises:
            NotApplied: the statement was not sent, or was rolled back.
            OutcomeUnknown: the connection was lost, or the response did not come in time.
        """
        if self.before_write is not None:
            await self.before_write()
        try:
            try:
                return await self._send(sql, values)
            except _Deallocated:  # the first attempt is known to have failed, so this is no duplicate
                return await self._send(sql, values)
        except RejectedStatement as error:
            if error.sqlstate in TIMEOUTS:
                self._count(
                    f"{error}. Look in pg_stat_activity for a session that holds locks on synod's tables, and end it."
                )
            raise

    def _count(self, rejection: str) -> None:
        self.rejections += 1
        self.last_rejection = rejection

    async def _send(self, sql: str, values: tuple[object, ...]) -> list[Any]:
        connection = await self._acquire()
        pid = connection.get_server_pid()
        is_usable, may_commit = False, False
        try:
            async with asyncio.timeout(self._statement_s + _RESPONSE_MARGIN_S):
                if self._is_pooled:
                    rows = await self._run_uncommitted(connection, sql, values)
                    may_commit = True
                    await connection.execute("COMMIT")
                else:
                    values = await self._prepare_queries(connection, values)
                    may_commit = True
                    rows = await _run(connection, sql, values)
            if connection in self._unreplicated:
                raise ConnectionError("the wait for the synchronous standby was canceled")
            is_usable = True
        except _Interrupted:
            self._connections.drop_idle()
            raise
        except Exception as error:  # noqa: BLE001 -- a broken connection also shows as the driver's internal errors
            sqlstate = getattr(error, "sqlstate", None) or ""
            if sqlstate in WRONG_PREPARED_STATEMENT:
                self._connections.drop_idle()
                raise _Deallocated(self._describe("has lost a prepared statement", error)) from None
            is_usable = bool(sqlstate) and not sqlstate.startswith((*_UNCERTAIN, "25"))  # 25: it has become read-only
            if not is_usable:
                self._connections.drop_idle()
            if not sqlstate or sqlstate.startswith(_UNCERTAIN):
                kind = OutcomeUnknown if may_commit else _Interrupted
                raise kind(self._describe("did not respond", error)) from None
            if sqlstate.startswith(_LASTING):
                self._count(self._describe("rejected a statement", error))
            raise self._rejection(error, sqlstate) from None
        finally:
            if not is_usable:
                connection.terminate()
                self.abandoned.append(pid)
                self._unreplicated.discard(connection)
            self._connections.give_back(connection)
        self.successes += 1
        return rows

    async def _prepare_queries(self, connection: Any, values: tuple[object, ...]) -> tuple[object, ...]:  # noqa: ANN401 -- asyncpg has no types
        """Return the parameters of a statement, with a prepared query in place of each `QueryText`."""
        if QueryText not in map(type, values):
            return values
        prepared = self._prepared.setdefault(connection, PreparedQueries())
        return tuple(
            [await prepared.command_for(connection, value) if type(value) is QueryText else value for value in values]
        )

    async def stream(self, sql: str, *values: object, page_rows: int) -> AsyncGenerator[list[Any]]:
        """Yield the rows of one query in pages, which all show the same moment. The time limit applies to each page.

        Raises:
            NotApplied: the database did not respond, or rejected the statement.
        """
        connection = await self._acquire()
        limit_s = self._statement_s + _RESPONSE_MARGIN_S
        try:
            if await connection.execute(self._begin, timeout=limit_s) != IS_WRITABLE:
                raise Unavailable(self._read_only())
            await connection.execute("SET LOCAL enable_seqscan = on", timeout=limit_s)  # the fastest way to all rows
            await connection.execute(f"DECLARE synod_rows NO SCROLL CURSOR FOR {sql}", *values, timeout=limit_s)
            while page := await connection.fetch(f"FETCH {page_rows} FROM synod_rows", timeout=limit_s):
                yield page
            await connection.execute("COMMIT", timeout=limit_s)
        except SynodError:
            raise
        except Exception as error:  # noqa: BLE001 -- as in `_send`
            if not (sqlstate := getattr(error, "sqlstate", None) or "") or sqlstate.startswith(_UNCERTAIN):
                raise Unavailable(self._describe("did not respond", error)) from None
            raise self._rejection(error, sqlstate) from None
        finally:
            connection.terminate()
            self._connections.give_back(connection)

    async def _run_uncommitted(self, connection: Any, sql: str, values: tuple[object, ...]) -> list[Any]:  # noqa: ANN401 -- asyncpg has no types
        try:
            if await connection.execute(self._begin) != IS_WRITABLE:
                raise _Interrupted(self._read_only())
            return await _run(connection, sql, values)
        except self._driver.PostgresError:
            try:
                await connection.execute("ROLLBACK")
            except Exception:  # noqa: BLE001 -- the first error has the reason
                connection.terminate()
            raise

    async def _acquire(self) -> Any:  # noqa: ANN401 -- asyncpg has no annotations
        try:
            async with asyncio.timeout(
                self._statement_s if self.successes else max(self._statement_s, self._connect_s)
            ):
                return await self._connections.take()
        except TimeoutError as error:
            cause = self._connections.obstacle or error
            if self._hosts is not None and not self._hosts.has_primary:
                cause = self._hosts.failure()
        except Exception as error:  # noqa: BLE001 -- as in `_send`
            cause = error
        failure = self._connection_error(cause)
        if is_full(cause):
            self._count(str(failure))
        raise failure from None

    async def _add(self, count: int) -> Any:  # noqa: ANN401 -- asyncpg has no types
        """Open a connection to the primary, for a pool that has so many."""
        connection: Any = None
        try:
            async with asyncio.timeout(self._connect_s):
                address = {} if self._hosts is None else (await self._hosts.primary())._asdict()
                connection = await self._connect(target_session_attrs="any", **address)
                if not await accepts_writes(connection):
                    raise ReadOnly  # a standby would serve stale reads
                if self._is_pooled:
                    self._connections.spare_s = _SPARE_S
                elif count >= _CONNECTIONS_ASSURED and await connection.execute(_IS_NEARLY_FULL) == "SELECT 1":
                    raise NearlyFull("few of its connections are free")
                else:
                    await connection.execute(f"SELECT {durable_commits(self._settings, is_local=False)}")
        except BaseException as error:
            if connection is not None:
                connection.terminate()
            if isinstance(error, self._driver.TooManyConnectionsError) and not self._has_warned_of_limit:
                self._has_warned_of_limit = True
                _log.warning(
                    "%s. %s.", self._describe("has no free connection, so statements wait", error), _FULL_ADVICE
                )
            raise
        connection.add_log_listener(self._on_notice)
        return connection

    def _on_notice(self, connection: Any, notice: Any) -> None:  # noqa: ANN401 -- asyncpg has no types
        """After `pg_cancel_backend`, a commit that the standby lacks succeeds with a mere warning."""
        if notice.server_source_function == "SyncRepWaitForLSN":
            self._unreplicated.add(connection)

    async def _connect_to_any(self, address: Address) -> Any:  # noqa: ANN401 -- asyncpg has no types
        async with asyncio.timeout(self._connect_s):
            return await self._connect(target_session_attrs="any", **address._asdict())

    async def _connect(self, **options: object) -> Any:  # noqa: ANN401 -- asyncpg has no types
        """Open a connection. Some poolers reject its settings, and others accept them and do not apply them."""
        if not self._is_pooled:
            connection: Any = None
            try:
                connection = await self._open(server_settings=self._settings, **options)
                if (self._is_pooled is False or await is_direct(connection)) and not self._is_pooled:
                    self._is_pooled = False
                    direct, connection = connection, None
                    return direct
            except self._driver.PostgresError as error:
                if not is_pooler_error(error):
                    raise
            finally:
                if connection is not None:
                    connection.terminate()
            self._is_pooled = True
        return await self._open(statement_cache_size=0, **options)

    async def _open(self, **options: object) -> Any:  # noqa: ANN401 -- asyncpg has no types
        """Log in. If the password has two readings, remember the one that the server accepts."""
        password = self._password
        try:
            return await self._log_in(password=password, **options)
        except self._driver.PostgresError as error:
            is_denied = (error.sqlstate or "").startswith("28") or "authentication failed" in str(error)  # PgBouncer
            if not is_denied or password == self._url.libpq_password:
                raise
        connection = await self._log_in(password=self._url.libpq_password, **options)
        self._password = self._url.libpq_password
        return connection

    async def _log_in(self, **options: object) -> Any:  # noqa: ANN401 -- asyncpg has no types
        try:
            return await self._driver.connect(self._url.for_driver(), **options)
        except self._driver.PostgresError as error:
            # After a rejection, sslmode=prefer tries plaintext, and the driver reports only why that has failed.
            if self._url.only_prefers_tls() and _TLS_REQUIRED.search(str(error)):
                return await self._driver.connect(self._url.for_driver(), ssl="require", **options)
            raise

    def _connection_error(self, error: Exception) -> SynodError:
        if isinstance(error, ReadOnly):
            return Unavailable(self._read_only())
        if (sqlstate := getattr(error, "sqlstate", None) or "").startswith(_MISCONFIGURED):
            return self._rejection(error, sqlstate)
        roots = "Set sslrootcert to the file with the server's root certificate, or to `system` for a public authority."
        if isinstance(error, ValueError) and not isinstance(error, OSError):
            advice = roots if "root certificate" in str(error) else "Check the URL and the PG* variables."
            return UserError(f"{self._describe('has a connection parameter that is not valid', error)}. {advice}")
        sentences = [self._describe("is not available", error)]
        files = self._url.tls_files()
        if isinstance(error, FileNotFoundError | PermissionError):
            sentences += [f"Cannot read {name}={path}" for name, path in files.items() if not os.access(path, os.R_OK)]
        elif isinstance(error, ssl.SSLError):  # OpenSSL refuses some damaged certificates, and skips others
            sentences += [f"Check that {name}={path} is undamaged" for name, path in files.items()]
            if isinstance(error, ssl.SSLCertVerificationError):
                sentences.append(" ".join([*self._url.warnings, roots]))
        elif is_full(error):
            sentences.append(_FULL_ADVICE)
        elif isinstance(error, TimeoutError) and self._is_pooled:
            sentences.append("Check that the pooler has free server connections")
        return Unavailable(". ".join(sentences))

    def _read_only(self) -> str:
        return f"PostgreSQL at {self.address} is read-only. Use the primary's address."

    def _rejection(self, error: Exception, sqlstate: str) -> SynodError:
        if sqlstate == "42704":  # an unknown setting
            advice = "Correct it, or remove it from the URL."
            return UserError(f"{self._describe('does not support a parameter', error)}. {advice}")
        if sqlstate.startswith(_MISCONFIGURED):
            advice = "Check the URL, the password, and the user's privileges."
            if sqlstate == "42501":  # a missing privilege
                advice += " If another role has created synod's tables, change their owner with ALTER TABLE."
            return UserError(f"{self._describe('refused access', error)}. {advice}")
        return RejectedStatement(self._describe("rejected a statement", error), sqlstate)

    def _describe(self, what: str, error: Exception) -> str:
        reason = reason_of(error)
        if "statement pooling" in reason:
            reason += ". Set PgBouncer's pool_mode to transaction"
        for password in self._url.passwords:
            reason = reason.replace(password, "***")
        return f"PostgreSQL at {self.address} {what}: {reason}"


async def _run(connection: Any, sql: str, values: tuple[object, ...]) -> list[Any]:  # noqa: ANN401 -- asyncpg has no types
    rows: list[Any] = []
    if values:
        rows = await connection.fetch(sql, *values)
    else:
        await connection.execute(sql)
    return rows
