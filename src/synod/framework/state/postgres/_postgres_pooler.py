"""Statements behind a connection pooler, such as PgBouncer.

A pooler may give each transaction another server connection, which other applications use too. So nothing may outlive a
transaction: statements are prepared without a name, and settings are local. Each statement gets a transaction that
applies the settings, and checks that the server is still the primary.

A process that pauses before its COMMIT holds its row locks, so the server ends a transaction that stays idle.

A script with inlined values would need only one round trip, but would put state into the server's log.

A pooler is detected automatically, and `pgbouncer=true` in the URL skips the detection. A statement then takes four
round trips instead of one, and an instance that pauses during a save blocks that key for up to 3 seconds. In session
mode, each busy instance occupies up to 10 of the pooler's server connections, and requests get 503 when none is free.
The cure is transaction mode, a larger pool, or a lower `connection_limit` in the URL.
"""

from collections.abc import Mapping
from typing import Any, Final

WRONG_PREPARED_STATEMENT: Final = ("26000", "42P05")
"""The error codes of a prepared statement that is missing, and of one that exists already."""

IS_WRITABLE: Final = "SELECT 1"
"""The status of `begin_script` on a primary."""


def durable_commits(settings: Mapping[str, str], *, is_local: bool) -> str:
    """Return the expression that makes commits wait for the disk and for synchronous standbys, unless the URL decides.

    `remote_apply` is stronger than `on`, and stays. Setting even the same value keeps a reload of the server's configuration from
    weakening an open connection.
    """
    level = "CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END"
    is_chosen = "synchronous_commit" in map(str.lower, settings)
    return "NULL" if is_chosen else f"set_config('synchronous_commit', {level}, {is_local})"


def is_pooler_error(error: Exception) -> bool:
    """Return whether a connection has failed because it treated a pooler as a server."""
    return "startup parameter" in str(error) or getattr(error, "sqlstate", None) in WRONG_PREPARED_STATEMENT


async def is_direct(connection: Any) -> bool:  # noqa: ANN401 -- asyncpg has no annotations
    """Return whether a connection has its own server process. A pooler announces a process id that it has made up."""
    status: str = await connection.execute(f"SELECT 1 WHERE pg_backend_pid() = {connection.get_server_pid():d}")
    return status == "SELECT 1"


def begin_script(settings: Mapping[str, str]) -> str:
    """Return the script that starts a transaction with these settings, which include `statement_timeout`."""
    local = {**settings, "idle_in_transaction_session_timeout": settings["statement_timeout"]}
    calls = ", ".join(f"set_config({literal(name)}, {literal(value)}, true)" for name, value in local.items())
    return (
        f"BEGIN ISOLATION LEVEL READ COMMITTED; SELECT {calls}, {durable_commits(settings, is_local=True)}; "
        "SELECT 1 WHERE "
        "'on' NOT IN (current_setting('transaction_read_only'), current_setting('default_transaction_read_only'))"
    )


def literal(text: str) -> str:
    """Quote text for a statement that cannot have parameters."""
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"
