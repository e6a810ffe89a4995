"""Connections to PostgreSQL: bounded waits, reconnection, and errors that say whether a statement was applied.

asyncpg's own pool waits for the server to confirm a cancellation, and resets each connection with another round trip.
Here a connection whose state is in doubt is simply closed. No message or chained exception contains the password.

If the database is down, or a connection to the primary or a statement takes more than 3 seconds, the caller gets 503,
and nothing was saved. If a connection breaks during a save that cannot be verified afterward, the caller gets 502.
"""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
from collections.abc import AsyncGenerator
from typing import Any, Final

from synod.base import NotApplied, OutcomeUnknown, SynodError, UserError
from synod.client import Unavailable

from ._postgres_pooler import IS_WRITABLE, begin_script, is_direct, is_pooler_error
from ._postgres_url import DatabaseUrl

_log = logging.getLogger("synod.state")

CONNECTIONS_MAX: Final = 10
"""Per instance. PostgreSQL allows 100 connections by default."""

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

_TLS_REQUIRED: Final = re.compile("SSL|TLS|no encryption|insecure")

_SPARE_S: Final = 1.0
"""How long a spare connection to a pooler stays open. In session mode, other clients may be waiting for its server."""


class _Interrupted(Unavailable):
    """A connection became unusable before its transaction was told to commit."""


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
                "state in PostgreSQL needs the package asyncpg. Install it with: pip install asyncpg"
            ) from None
        self._driver = asyncpg
        self._statement_s = statement_s or STATEMENT_S
        self._slots = asyncio.Semaphore(min(self._url.connections_max or CONNECTIONS_MAX, CONNECTIONS_MAX))
        self._settings = {**self._url.settings, "statement_timeout": str(round(self._statement_s * 1000))}
        self._begin = begin_script(self._settings)
        self._is_pooled: bool | None = self._url.is_pooled or None  # None until the first connection shows it
        self._password: str | None = None  # overrides the URL's
        self._idle: list[Any] = []
        self._spare_timers: dict[Any, asyncio.TimerHandle] = {}
        self._is_closed = False
        self.successes = 0
        self.rejections = 0
        self.last_rejection = ""
        for warning in self._url.warnings if isinstance(url, str) else ():
            _log.warning("check the security parameters of PostgreSQL at %s: %s", self.address, warning)

    @property
    def is_pooled(self) -> bool:
        """Whether a pooler is in between. This is known after the first statement."""
        return bool(self._is_pooled)

    def with_time_limit(self, statement_s: float) -> Database:
        """Return another pool for the same database, which the caller must close."""
        return Database(self._url, statement_s)

    def close(self) -> None:
        """Close the idle connections now, and the others when their statements end."""
        self._is_closed = True
        self._drop_idle()

    async def read(self, sql: str, *values: object) -> list[Any]:
        """Return the rows of a statement that is safe to repeat. After a lost connection, it is repeated once.

        Raises:
            NotApplied: the database did not respond, or rejected the statement.
        """
        try:
            try:
                return await self.write(sql, *values)
            except (OutcomeUnknown, _Interrupted):
                return await self.write(sql, *values)
        except OutcomeUnknown as error:
            raise Unavailable(str(error)) from None

    async def write(self, sql: str, *values: object) -> list[Any]:
        """Send a statement once, and return its rows. Without values, `sql` may be a script, which is one transaction.

        Raises:
            NotApplied: the statement was not sent, or was rolled back.
            OutcomeUnknown: the connection was lost, or the response did not come in time.
        """
        connection = await self._acquire()
        is_usable, may_commit = False, not self._is_pooled
        try:
            async with asyncio.timeout(self._statement_s + _RESPONSE_MARGIN_S):
                if may_commit:
                    rows = await _run(connection, sql, values)
                else:
                    rows = await self._run_uncommitted(connection, sql, values)
                    may_commit = True
                    await connection.execute("COMMIT")
            is_usable = True
        except _Interrupted:
            raise
        except Exception as error:  # noqa: BLE001 -- a broken connection also shows as the driver's internal errors
            sqlstate = getattr(error, "sqlstate", None) or ""
            if not sqlstate or sqlstate.startswith(_UNCERTAIN):
                self._drop_idle()  # after a restart or a failover, they are all broken
                kind = OutcomeUnknown if may_commit else _Interrupted
                raise kind(self._describe("did not respond", error)) from None
            is_usable = not sqlstate.startswith("25")  # such as a primary that has become read-only
            if sqlstate.startswith(_LASTING):
                self.rejections += 1
                self.last_rejection = self._describe("rejected a statement", error)
            raise self._rejection(error, sqlstate) from None
        finally:
            self._slots.release()
            if is_usable and not self._is_closed:
                self._idle.append(connection)
                if self._is_pooled:
                    self._close_if_spare_later(connection)
            else:
                connection.terminate()
        self.successes += 1
        return rows

    async def stream(self, sql: str, *values: object, page_rows: int) -> AsyncGenerator[list[Any], None]:
        """Yield the rows of one query in pages, which all show the same moment. The time limit applies to each page.

        Raises:
            NotApplied: the database did not respond, or rejected the statement.
        """
        connection = await self._acquire()
        limit_s = self._statement_s + _RESPONSE_MARGIN_S
        try:
            if await connection.execute(self._begin, timeout=limit_s) != IS_WRITABLE:
                raise Unavailable(self._read_only())
            await connection.execute(f"DECLARE synod_rows NO SCROLL CURSOR FOR {sql}", *values, timeout=limit_s)
            while page := await connection.fetch(f"FETCH {page_rows} FROM synod_rows", timeout=limit_s):
                yield page
            await connection.execute("COMMIT", timeout=limit_s)
        except SynodError:
            raise
        except Exception as error:  # noqa: BLE001 -- as in `write`
            if not (sqlstate := getattr(error, "sqlstate", None) or "") or sqlstate.startswith(_UNCERTAIN):
                raise Unavailable(self._describe("did not respond", error)) from None
            raise self._rejection(error, sqlstate) from None
        finally:
            self._slots.release()
            connection.terminate()

    async def _run_uncommitted(self, connection: Any, sql: str, values: tuple[object, ...]) -> list[Any]:  # noqa: ANN401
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

    def _close_if_spare_later(self, connection: Any) -> None:  # noqa: ANN401
        def close() -> None:
            del self._spare_timers[connection]
            if connection in self._idle[:-1]:
                self._idle.remove(connection)
                connection.terminate()

        if (timer := self._spare_timers.get(connection)) is not None:
            timer.cancel()
        self._spare_timers[connection] = asyncio.get_running_loop().call_later(_SPARE_S, close)

    async def _acquire(self) -> Any:  # noqa: ANN401 -- asyncpg has no annotations
        try:
            async with asyncio.timeout(self._statement_s):
                await self._slots.acquire()
                try:
                    while self._idle:
                        if not (connection := self._idle.pop()).is_closed():
                            return connection
                    return await self._connect()
                except BaseException:
                    self._slots.release()
                    raise
        except self._driver.TargetServerAttributeNotMatched:
            raise Unavailable(self._read_only()) from None
        except Exception as error:  # noqa: BLE001 -- as in `write`
            raise self._connection_error(error) from None

    async def _connect(self) -> Any:  # noqa: ANN401
        """Open a connection. Some poolers reject its settings, and others accept them and do not apply them."""
        if not self._is_pooled:
            connection: Any = None
            try:
                connection = await self._open(server_settings=self._settings)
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
        return await self._open(statement_cache_size=0)

    async def _open(self, **options: object) -> Any:  # noqa: ANN401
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

    async def _log_in(self, **options: object) -> Any:  # noqa: ANN401
        options["target_session_attrs"] = "read-write"  # a standby would serve stale reads
        try:
            return await self._driver.connect(self._url.for_driver(), **options)
        except self._driver.PostgresError as error:
            # After a rejection, sslmode=prefer tries plaintext, and the driver reports only why that has failed.
            if self._url.only_prefers_tls() and _TLS_REQUIRED.search(str(error)):
                return await self._driver.connect(self._url.for_driver(), ssl="require", **options)
            raise

    def _connection_error(self, error: Exception) -> SynodError:
        if (sqlstate := getattr(error, "sqlstate", None) or "").startswith(_MISCONFIGURED):
            return self._rejection(error, sqlstate)
        roots = "Set sslrootcert to the file with the server's root certificate, or to `system` for a public authority."
        if isinstance(error, ValueError) and not isinstance(error, OSError):
            cure = roots if "root certificate" in str(error) else "Check the URL and the PG* variables."
            return UserError(f"{self._describe('has a connection parameter that is not valid', error)}. {cure}")
        sentences = [self._describe("is not available", error)]
        if isinstance(error, FileNotFoundError | PermissionError):
            sentences += [f"Cannot read {file}" for file in self._url.unreadable_files()]
        elif isinstance(error, ssl.SSLCertVerificationError):
            sentences.append(" ".join([*self._url.warnings, roots]))
        elif isinstance(error, TimeoutError) and self._is_pooled:
            sentences.append("Check that the pooler has free server connections")
        return Unavailable(". ".join(sentences))

    def _read_only(self) -> str:
        return f"PostgreSQL at {self.address} is read-only. Use the primary's address."

    def _drop_idle(self) -> None:
        while self._idle:
            self._idle.pop().terminate()

    def _rejection(self, error: Exception, sqlstate: str) -> SynodError:
        if sqlstate == "42704":  # an unknown setting
            cure = "Correct it, or remove it from the URL."
            return UserError(f"{self._describe('does not support a parameter', error)}. {cure}")
        if sqlstate.startswith(_MISCONFIGURED):
            cure = "Check the URL, the password, and the user's privileges."
            return UserError(f"{self._describe('refused access', error)}. {cure}")
        return RejectedStatement(self._describe("rejected a statement", error), sqlstate)

    def _describe(self, what: str, error: Exception) -> str:
        reason = "timeout" if isinstance(error, TimeoutError) else str(error).partition("\n")[0] or type(error).__name__
        if "statement pooling" in reason:
            reason += ". Set PgBouncer's pool_mode to transaction"
        for password in self._url.passwords:
            reason = reason.replace(password, "***")
        return f"PostgreSQL at {self.address} {what}: {reason}"


async def _run(connection: Any, sql: str, values: tuple[object, ...]) -> list[Any]:  # noqa: ANN401
    rows: list[Any] = []
    if values:
        rows = await connection.fetch(sql, *values)
    else:
        await connection.execute(sql)
    return rows
