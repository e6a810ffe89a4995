"""Connections to PostgreSQL: bounded waits, reconnection, and errors that say whether a statement was applied.

asyncpg's own pool waits for the server to confirm a cancellation, and resets each connection with another round trip.
Here a connection whose state is in doubt is simply closed. No message or chained exception contains the password.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final
from urllib.parse import parse_qs, unquote, urlsplit

from synod.base import NotApplied, OutcomeUnknown, SynodError, UserError
from synod.client import Unavailable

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

_INVALID_URL: Final = (
    "the database URL is not valid. Write it as postgresql://USER@HOST:PORT/DATABASE, and percent-encode characters "
    "such as @, /, ? and # in a user name or password."
)


class RejectedStatement(NotApplied):
    """The server has rolled a statement back.

    Attributes:
        sqlstate: PostgreSQL's error code.
    """

    def __init__(self, message: str, sqlstate: str) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate


def split_url(url: str) -> tuple[str, list[str]]:
    """Return the host and database of a URL, for messages, and the passwords in it.

    Raises:
        UserError: the URL is malformed, so any part of it could belong to a password.
    """
    try:
        parts = urlsplit(url)
    except ValueError:
        raise UserError(_INVALID_URL) from None
    if parts.scheme not in ("postgresql", "postgres") or url.count("@") != min(parts.netloc.count("@"), 1):
        raise UserError(_INVALID_URL)
    query, hosts = parse_qs(parts.query), parts.netloc.rpartition("@")[2]
    ports = [host.rpartition("]")[2].partition(":")[2] for host in hosts.split(",")]
    if not all(port.isdigit() for port in ports if port):
        raise UserError(_INVALID_URL)
    passwords = [unquote(parts.password or ""), *query.get("password", ()), *query.get("sslpassword", ())]
    return f"{unquote(hosts) or query.get('host', [''])[0]}{parts.path}" or "the default address", [
        *filter(None, passwords)
    ]


class Database:
    """A pool of connections, each of which commits every statement. It belongs to one event loop.

    Args:
        url: of the database. What it omits comes from `PGPASSWORD`, `~/.pgpass` and libpq's other variables.
        statement_s: see `STATEMENT_S`.

    Attributes:
        address: the host and the database, without credentials.

    Raises:
        UserError: the URL is malformed, or the driver is not installed.
    """

    def __init__(self, url: str, statement_s: float | None = None) -> None:
        self.address, self._passwords = split_url(url)
        try:
            import asyncpg
        except ImportError:
            raise UserError(
                "state in PostgreSQL needs the package asyncpg. Install it with: pip install 'synod-cell[postgres]'"
            ) from None
        self._driver = asyncpg
        self._url = url
        self._statement_s = statement_s or STATEMENT_S
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self._idle: list[Any] = []
        self._is_closed = False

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
            except OutcomeUnknown:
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
        is_usable = False
        try:
            async with asyncio.timeout(self._statement_s + _RESPONSE_MARGIN_S):
                rows: list[Any] = []
                if values:
                    rows = await connection.fetch(sql, *values)
                else:
                    await connection.execute(sql)
            is_usable = True
        except Exception as error:  # noqa: BLE001 -- a broken connection also shows as the driver's internal errors
            sqlstate = getattr(error, "sqlstate", None) or ""
            if not sqlstate or sqlstate.startswith(_UNCERTAIN):
                self._drop_idle()  # after a restart or a failover, they are all broken
                raise OutcomeUnknown(self._describe("did not respond", error)) from None
            is_usable = not sqlstate.startswith("25")  # such as a primary that has become read-only
            raise self._rejection(error, sqlstate) from None
        finally:
            self._slots.release()
            if is_usable and not self._is_closed:
                self._idle.append(connection)
            else:
                connection.terminate()
        return rows

    async def _acquire(self) -> Any:  # noqa: ANN401 -- asyncpg has no annotations
        try:
            async with asyncio.timeout(self._statement_s):
                await self._slots.acquire()
                try:
                    while self._idle:
                        if not (connection := self._idle.pop()).is_closed():
                            return connection
                    return await self._driver.connect(
                        self._url,
                        target_session_attrs="read-write",  # a standby would serve stale reads
                        server_settings={"statement_timeout": str(round(self._statement_s * 1000))},
                    )
                except BaseException:
                    self._slots.release()
                    raise
        except self._driver.TargetServerAttributeNotMatched:
            raise Unavailable(f"PostgreSQL at {self.address} is read-only. Use the primary's address.") from None
        except Exception as error:  # noqa: BLE001 -- as in `write`
            if isinstance(error, ValueError) and not isinstance(error, OSError):  # its text may quote the URL
                raise UserError(f"{_INVALID_URL} Also check its parameters, and the PG* variables.") from None
            if (sqlstate := getattr(error, "sqlstate", None) or "").startswith(_MISCONFIGURED):
                raise self._rejection(error, sqlstate) from None
            raise Unavailable(self._describe("is not available", error)) from None

    def _drop_idle(self) -> None:
        while self._idle:
            self._idle.pop().terminate()

    def _rejection(self, error: Exception, sqlstate: str) -> SynodError:
        if sqlstate.startswith(_MISCONFIGURED):
            cure = "Check the URL, the password, and the user's privileges."
            return UserError(f"{self._describe('refused access', error)}. {cure}")
        return RejectedStatement(self._describe("rejected a statement", error), sqlstate)

    def _describe(self, what: str, error: Exception) -> str:
        reason = "timeout" if isinstance(error, TimeoutError) else str(error).partition("\n")[0] or type(error).__name__
        for password in self._passwords:
            reason = reason.replace(password, "***")
        return f"PostgreSQL at {self.address} {what}: {reason}"
