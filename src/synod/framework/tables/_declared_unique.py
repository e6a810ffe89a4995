"""Reads the unique fields that a model declares itself, as the classes of SQLModel and SQLAlchemy do."""

# ruff: noqa: ANN401 -- objects of pydantic and SQLAlchemy

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


def declared_unique(model: Any) -> list[tuple[str, ...]]:
    """Return the groups of fields with `Field(unique=True)`, a unique column, a `UniqueConstraint` or a unique `Index`."""
    groups = [(name,) for name, field in getattr(model, "model_fields", {}).items() if has_option(field, "unique")]
    is_mapped = hasattr(model, "__table__") and hasattr(model, "__mapper__")
    return list(dict.fromkeys((*groups, *(sorted(_of_sql_table(model)) if is_mapped else ()))))


def has_option(field: Any, option: str) -> bool:
    """Return whether a field has an option of SQLModel's `Field`. pydantic's own `Field` keeps it as an extra."""
    if isinstance(extra := field.json_schema_extra, dict) and extra.get(option) is True:
        return True
    return any(getattr(part, option, None) is True for part in (field, *field.metadata))


def _of_sql_table(model: Any) -> Iterator[tuple[str, ...]]:
    """An index with a condition or an expression has another meaning than `unique=`, and is left out."""
    import sqlalchemy

    table, names = model.__table__, {column: name for name, column in model.__mapper__.columns.items()}
    groups = [[*rule.columns] for rule in table.constraints if isinstance(rule, sqlalchemy.UniqueConstraint)]
    for index in table.indexes:
        conditions = [value for name, value in index.dialect_kwargs.items() if name.endswith("_where")]
        if index.unique and all(condition is None for condition in conditions):
            groups.append([*index.expressions])
    for columns in groups:
        if all(column in names for column in columns):
            yield tuple(names[column] for column in columns)
