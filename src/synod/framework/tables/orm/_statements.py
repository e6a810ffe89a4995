"""Recognizes the statements that write, and checks their deferred constraints, which a savepoint would leave to the commit."""

# ruff: noqa: ANN401 -- objects of Django

import contextlib
import re
import sys
from collections.abc import Collection
from contextvars import Context
from typing import Any, Final, NamedTuple

from ._sqlite import may_have_violations

_TEXTS: Final = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|--[^\n]*|/\*.*?\*/""", re.DOTALL)
"""Strings, quoted names and comments."""

_WRITE: Final = re.compile(r"(?:^|[;()])\s*(?:INSERT|UPDATE|DELETE|REPLACE|MERGE|TRUNCATE)\s+(?![\s(])", re.IGNORECASE)
"""Also matches in and behind `WITH`, but neither `FOR UPDATE` nor the function `REPLACE`."""

_TARGET: Final = re.compile(
    r"""\s*(?:(INSERT)(?: OR IGNORE)? INTO|UPDATE|DELETE FROM) "?(?!OR\b)(\w+)"?(?:\s|\(|$)""", re.IGNORECASE
)

_CHILDREN: Final = (
    "SELECT child.name FROM sqlite_master AS child, pragma_foreign_key_list(child.name) AS reference "
    """WHERE child.type = 'table' AND reference."table" = %s COLLATE NOCASE"""
)


class Write(NamedTuple):
    """What a statement changes. `table` is None if that is unknown."""

    table: str | None
    is_insert: bool


def write_of(sql: object) -> Write | None:
    """Return None for a statement that only reads."""
    text = str(sql)
    if (target := _TARGET.match(text)) is not None:
        return Write(target[2], is_insert=bool(target[1]))
    return Write(None, is_insert=False) if _WRITE.search(_TEXTS.sub(" ", text)) else None


def is_deadlock(error: Exception) -> bool:
    """Return whether PostgreSQL has refused a statement to resolve a deadlock. The attributes are those of psycopg 3 and 2."""
    return "40P01" in (getattr(error.__cause__, "sqlstate", None), getattr(error.__cause__, "pgcode", None))


def check_constraints(connection: Any, writes: Collection[Write]) -> None:
    """Raise the `IntegrityError` that a commit of these writes would raise. Django defers its foreign keys."""
    if connection.vendor == "postgresql":
        connection.check_constraints()
    elif connection.vendor == "sqlite" and may_have_violations(connection):
        violations = _violations(connection, writes)
        if (
            violations and not connection.is_in_memory_db()
        ):  # a commit tolerates the violations that were stored earlier
            violations -= Context().run(_committed_violations, connection, writes)  # outside the attempt
        if violations:
            raise sys.modules["django.db"].IntegrityError("FOREIGN KEY constraint failed")


def _committed_violations(connection: Any, writes: Collection[Write]) -> set[tuple[object, ...]]:
    with contextlib.closing(connection.copy()) as reader:
        return _violations(reader, writes)


def _violations(connection: Any, writes: Collection[Write]) -> set[tuple[object, ...]]:
    """SQLite can only check whole tables."""
    with connection.cursor() as cursor:
        tables = {write.table for write in writes}
        if None in tables:
            return set(cursor.execute("PRAGMA foreign_key_check").fetchall())
        for write in writes:
            if not write.is_insert:
                tables.update(name for (name,) in cursor.execute(_CHILDREN, [write.table]).fetchall())
        check = "SELECT * FROM pragma_foreign_key_check(%s)"
        return {row for table in tables for row in cursor.execute(check, [table]).fetchall()}
