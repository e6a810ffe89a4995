"""Reads the unique fields that a model declares itself, as the classes of SQLModel and SQLAlchemy do."""

# ruff: noqa: ANN401 -- objects of pydantic and SQLAlchemy

import contextlib
import copy
from collections.abc import Iterable, Iterator, Mapping
from typing import Any


def declared_unique(model: Any) -> list[tuple[str, ...]]:
    """Return the groups of fields with `Field(unique=True)`, a unique column, a `UniqueConstraint` or a unique `Index`."""
    groups = [(name,) for name, field in getattr(model, "model_fields", {}).items() if _is_unique(field)]
    return list(dict.fromkeys((*groups, *sorted(_of_sql_rules(model)))))


def _is_unique(field: Any) -> bool:
    """Without `table=True`, SQLModel makes no table of these columns."""
    return has_option(field, "unique") or any(
        getattr(getattr(part, "sa_column", None), "unique", None) is True
        or (isinstance(options := getattr(part, "sa_column_kwargs", None), Mapping) and options.get("unique") is True)
        for part in (field, *field.metadata)
    )


def has_option(field: Any, option: str) -> bool:
    """Return whether a field has an option of SQLModel's `Field`. pydantic's own `Field` keeps it as an extra."""
    if isinstance(extra := field.json_schema_extra, dict) and extra.get(option) is True:
        return True
    return any(getattr(part, option, None) is True for part in (field, *field.metadata))


def _of_sql_rules(model: Any) -> Iterator[tuple[str, ...]]:
    if hasattr(model, "__table__") and hasattr(model, "__mapper__"):
        names = {column.key: name for name, column in model.__mapper__.columns.items()}
        rules = [*model.__table__.constraints, *model.__table__.indexes]
    elif hasattr(model, "model_fields") and isinstance(arguments := getattr(model, "__table_args__", None), tuple):
        names = {name: name for name in model.model_fields}
        rules = [_with_columns(rule, names) for rule in arguments]
    else:
        return
    for columns in map(_unique_columns, rules):
        if columns and all(column in names for column in columns):
            yield tuple(names[column] for column in columns)


def _with_columns(rule: Any, names: Iterable[str]) -> Any:
    """A rule shows its columns only once it is in a table. That is done with a copy, because a subclass may need the rule."""
    import sqlalchemy

    if isinstance(rule, sqlalchemy.UniqueConstraint | sqlalchemy.Index) and not rule.columns:
        with contextlib.suppress(sqlalchemy.exc.SQLAlchemyError):  # it names a column of a subclass
            columns, duplicate = [sqlalchemy.Column(name, sqlalchemy.String) for name in names], copy.deepcopy(rule)
            sqlalchemy.Table("rules", sqlalchemy.MetaData(), *columns, duplicate)
            return duplicate
    return rule


def _unique_columns(rule: Any) -> list[str]:
    """An index with a condition or an expression has another meaning than `unique=`, and is left out."""
    import sqlalchemy

    if isinstance(rule, sqlalchemy.UniqueConstraint):
        return [column.key for column in rule.columns]
    if not isinstance(rule, sqlalchemy.Index) or not rule.unique:
        return []
    if any(name.endswith("_where") and value is not None for name, value in rule.dialect_kwargs.items()):
        return []
    keys = [part.key for part in rule.expressions if isinstance(part, sqlalchemy.Column)]
    return keys if len(keys) == len(rule.expressions) else []
