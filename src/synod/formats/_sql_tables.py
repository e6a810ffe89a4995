"""The SQL tables that synod keeps in an application's database, and their protection from being dropped by mistake.

A tool that compares a database with the application's models, such as Alembic's `--autogenerate`, drops the tables that it does
not know. So in PostgreSQL, each table is the argument type of an empty function. `DROP TABLE` then fails without `CASCADE`, and
its error shows the function's name. A view would do that too, but programs that list tables would find the view.
"""

from collections.abc import Iterable
from typing import Final

FENCED_TABLES: Final = ("synod_fences", "synod_answers")
STATE_TABLES: Final = (
    "synod_state",
    "synod_state_calls",
    "synod_state_guards",
    "synod_state_names",
    "synod_state_responses",
    "synod_state_views",
)

_FUNCTION: Final = "synod_needs_this_table_remove_the_drop_from_your_migration"
_LOCK_ID: Final = int.from_bytes(b"synodrop")
_MAY_CREATE: Final = "has_schema_privilege(current_schema(), 'CREATE') AND has_language_privilege('plpgsql', 'USAGE')"


def is_synod_table(name: str) -> bool:
    """Return whether a table belongs to this release or to a later one. An application's `synod_members` does not."""
    return name in (*FENCED_TABLES, *STATE_TABLES) or name.startswith("synod_state_")


def needs_protection(tables: Iterable[str]) -> str:
    """Return the SQL condition that one of these tables is unprotected, and that this role can change that."""
    return f"(({' OR '.join(map(_is_unprotected, tables))}) AND {_MAY_CREATE})"


def protect(tables: Iterable[str]) -> str:
    """Return the statement that protects those of these tables that exist.

    It never waits or fails, because it can be part of the application's transaction. What it skips is left to a later process.
    """
    steps = " ".join(
        f"IF {_is_unprotected(table)} THEN CREATE FUNCTION {_FUNCTION}({table}) RETURNS void LANGUAGE sql AS ''; END IF;"
        for table in tables
    )
    return (
        f"DO $$ BEGIN IF pg_try_advisory_xact_lock({_LOCK_ID}) THEN {steps} END IF; "
        "EXCEPTION WHEN OTHERS THEN NULL; END $$"
    )


def _is_unprotected(table: str) -> str:
    """Before PostgreSQL 16, `to_regprocedure` fails if the argument's type does not exist."""
    return f"(CASE WHEN to_regclass('{table}') IS NULL THEN false ELSE to_regprocedure('{_FUNCTION}({table})') IS NULL END)"
