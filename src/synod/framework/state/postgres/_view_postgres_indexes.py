"""Builds and drops the indexes of views, while the service keeps writing.

Several releases of a service can run at once, so no instance knows which indexes are needed. Instead, each instance
records in `synod_state_views`, every `RENEWAL_S`, that it uses its own. An index that nobody has used for `UNUSED_S` is
dropped, so a rollback within that time finds its indexes. Queries are correct without an index, and each renewal
rebuilds what is missing.

A concurrent build waits for all older transactions of the database, such as the cursor from which a script reads its input. So a
script builds in the ordinary way while the table is small. That waits only for the table's writers, and blocks them for a moment.

Two concurrent builds on one table can deadlock, so an advisory lock admits one session at a time. The lock and the
statements need a session of their own, which a pooler does not provide. There, the statements are only logged.
"""

import contextlib
import logging
from collections.abc import Mapping
from typing import Final

from synod.base import SynodError, UserError

from ._postgres_pool import Database, RejectedStatement

_log = logging.getLogger("synod.state")

INDEX_PREFIX: Final = "synod_state_view_"

RENEWAL_S: Final = 60.0
UNUSED_S: Final = 86_400.0

_BUILD_S: Final = 6 * 3600.0
_DROP_S: Final = 20.0
"""Both statements wait for older transactions. A drop that runs out of time is finished by the next one."""

_SMALL_BYTES: Final = 4 * 2**20
_BRIEFLY: Final = "SET LOCAL lock_timeout = '200ms'; SET LOCAL statement_timeout = '1s'"

_LOCK: Final = int.from_bytes(b"synodv")
_UNLOCK: Final = "SELECT pg_advisory_unlock_all()"
"""The end of the session also releases the lock, but only once the server has noticed it."""

CREATE_TABLE: Final = """
    CREATE TABLE IF NOT EXISTS synod_state_views (
        name text NOT NULL, index text NOT NULL, used_at timestamptz NOT NULL, PRIMARY KEY (name, index)
    );
"""

_EXISTING: Final = f"""
    SELECT relname, indisvalid, indexrelid::regclass::text FROM pg_index JOIN pg_class ON oid = indexrelid
    WHERE indrelid = 'synod_state'::regclass AND relname = ANY ($1::name[]) AND starts_with(relname, '{INDEX_PREFIX}')
"""  # noqa: S608 -- only constants

_IS_UNUSED: Final = "name = $1 AND used_at <= now() - make_interval(secs => $2)"


async def renew(database: Database, name: str, indexes: Mapping[str, str]) -> None:
    """Record that a service uses these indexes."""
    await database.read(
        "INSERT INTO synod_state_views SELECT $1, unnest($2::text[]), now() "
        "ON CONFLICT (name, index) DO UPDATE SET used_at = excluded.used_at",
        name,
        sorted(indexes),  # the same order of locks in every instance
    )


async def count_idle(database: Database, name: str, indexes: Mapping[str, str]) -> int:
    """Return how many indexes a service has, beside these, that no running process renews."""
    sql = f"SELECT count(*) FROM synod_state_views WHERE {_IS_UNUSED} AND index <> ALL ($3)"  # noqa: S608 -- a constant
    [[count]] = await database.read(sql, name, 2 * RENEWAL_S, list(indexes))
    return int(count)


async def build(database: Database, indexes: Mapping[str, str], *, is_script: bool = False) -> bool:
    """Create the missing indexes, given their names and statements. Return False if another session has the turn.

    Raises:
        UserError: an operator must run the statements.
    """
    if not (statements := await _repairs(database, indexes)):
        return True
    if obstacle := await _obstacle(database):
        raise UserError(f"{obstacle}: {'; '.join(statements)};")
    with contextlib.closing(database.with_time_limit(_BUILD_S)) as session:
        if not await _try_lock(session):
            return False
        _log.info("building the indexes for queries in PostgreSQL at %s", database.address)
        if is_script:
            await _build_if_small(session, indexes)
        for statement in await _repairs(session, indexes):
            await session.write(statement)
        await session.read(_UNLOCK)
    return True


async def _build_if_small(session: Database, indexes: Mapping[str, str]) -> None:
    [[is_small]] = await session.read("SELECT pg_table_size('synod_state') <= $1", _SMALL_BYTES)
    if is_small:
        with contextlib.suppress(RejectedStatement):  # a concurrent build does the rest
            for statement in await _repairs(session, indexes):
                await session.write(f"{_BRIEFLY}; {statement.replace(' CONCURRENTLY', '', 1)}")


async def drop_unused(database: Database, name: str, unused_s: float = UNUSED_S) -> None:
    """Drop the indexes of a service that no instance has used for so long. A failure is only logged."""
    try:
        [[has_table]] = await database.read(
            "SELECT coalesce(has_table_privilege(to_regclass($1), 'SELECT'), false)", "synod_state_views"
        )
        if has_table:
            await _drop_unused(database, name, unused_s)
    except SynodError as error:
        _log.warning("unused indexes of %s, if any, could not be dropped yet: %s", name, error)


async def _drop_unused(database: Database, name: str, unused_s: float) -> None:
    found = await database.read(f"SELECT index FROM synod_state_views WHERE {_IS_UNUSED}", name, unused_s)  # noqa: S608 -- a constant
    if not (unused := [index for [index] in found]):
        return
    if statements := [_drop(qualified) for _, _, qualified in await database.read(_EXISTING, unused)]:
        if obstacle := await _obstacle(database):
            raise UserError(f"{obstacle}: {'; '.join(statements)};")
        with contextlib.closing(database.with_time_limit(_DROP_S)) as session:
            if not await _try_lock(session):
                raise UserError(f"another index is being changed. Afterward, you can run: {'; '.join(statements)};")
            for statement in statements:
                await session.write(statement)
            await session.read(_UNLOCK)
    await database.read(
        f"DELETE FROM synod_state_views WHERE {_IS_UNUSED} AND index = ANY ($3)",  # noqa: S608 -- a constant
        name,
        unused_s,
        unused,
    )


async def _repairs(database: Database, indexes: Mapping[str, str]) -> list[str]:
    """Return the statements that make all indexes valid. An interrupted build leaves an invalid index."""
    found = await database.read(_EXISTING, list(indexes))
    valid = {index for index, is_valid, _ in found if is_valid}
    drops = [_drop(qualified) for _, is_valid, qualified in found if not is_valid]
    return drops + [create for index, create in indexes.items() if index not in valid]


def _drop(index: str) -> str:
    return f"DROP INDEX CONCURRENTLY IF EXISTS {index}"


async def _obstacle(database: Database) -> str | None:
    """Return why this process cannot change indexes, with the start of the cure."""
    [[is_allowed]] = await database.read(
        "SELECT pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE') FROM pg_class "
        "WHERE oid = to_regclass($1)",
        "synod_state",
    )
    if not is_allowed:
        return "this role cannot change indexes. As the owner of the table synod_state, run"
    if database.is_pooled:
        return "indexes cannot be changed through a connection pooler. On a direct connection, run"
    return None


async def _try_lock(session: Database) -> bool:
    """Take the lock if it is free. A statement that waited for it would deadlock with the holder's build."""
    [[is_taken]] = await session.read("SELECT pg_try_advisory_lock($1)", _LOCK)
    return bool(is_taken)
