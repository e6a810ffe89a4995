"""Keep alembic's `--autogenerate` from dropping synod's tables."""

from __future__ import annotations

from typing import Final

TABLES: Final = frozenset(
    {
        "synod_fences",
        "synod_answers",
        "synod_state",
        "synod_state_calls",
        "synod_state_responses",
        "synod_state_names",
        "synod_state_views",
    }
)
"""The names of the tables that `synod.fenced` and `state="postgresql://..."` create in your database."""


def include_name(name: str | None, type_: str, parent_names: object) -> bool:  # noqa: ARG001
    """Hide synod's tables from alembic: pass this function as `context.configure(include_name=...)` in `env.py`.

    Args:
        name: The name of an object that alembic has found in the database.
        type_: The kind of the object, such as `"table"`.
        parent_names: The schema and table that contain the object; not used.

    Returns:
        False for synod's tables, and True for everything else.
    """
    return not (type_ == "table" and name in TABLES)
