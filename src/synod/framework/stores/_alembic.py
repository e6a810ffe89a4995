"""Keep alembic's `--autogenerate` from dropping synod's tables."""

from typing import Final

from synod.formats import FENCED_TABLES, STATE_TABLES, is_synod_table

TABLES: Final = frozenset({*FENCED_TABLES, *STATE_TABLES})
"""The names of the tables that `synod.fenced` and `state="postgresql://..."` create in your database."""


def include_name(name: str | None, type_: str, parent_names: object) -> bool:  # noqa: ARG001
    """Hide synod's tables from alembic: pass this function as `context.configure(include_name=...)` in `env.py`.

    Alembic 1.18 and later need no such function, because they load synod's plugin.

    Args:
        name: The name of an object that alembic has found in the database.
        type_: The kind of the object, such as `"table"`.
        parent_names: The schema and table that contain the object; not used.

    Returns:
        False for synod's tables, and True for everything else.
    """
    return not (type_ == "table" and is_synod_table(name or ""))
