"""The SQL of a selection's conditions, cursor and order. Each function binds its values in the query that it is given."""

from collections.abc import Collection, Iterable, Mapping
from itertools import groupby
from typing import Final

from synod.framework.state.bulk import as_text

from ._columns import NONE
from ._selection import Condition, Selection, glob_of, regex_of
from ._view_query import Query

_COMPARISONS: Final = {"eq": "=", "ne": "<>", "lt": "<", "lte": "<=", "gt": ">", "gte": ">="}
_SQL_TYPES: Final = {int: "int8", float: "float8", str: "text"}


def sql_type(kind: str) -> str:
    """Return PostgreSQL's type for a kind of column."""
    return _SQL_TYPES[type(NONE[kind])]


def all_of(query: Query, conditions: Iterable[Condition]) -> str:
    """Return each condition behind an AND."""
    return "".join(f" AND {_condition(query, condition)}" for condition in conditions)


def hidden(conditions: str) -> str:
    """Return a result of `all_of` in a form for which the planner uses no index."""
    return f" AND coalesce(1 = 1{conditions}, 1 = 0)" if conditions else ""


def apart_from(query: Query, keys: Collection[str]) -> str:
    """Return the condition that leaves out some keys, behind an AND."""
    return f" AND key NOT IN {_set(query, 'text', [as_text(key) for key in keys])}" if keys else ""


def behind_cursor(query: Query, selection: Selection, names: Collection[str]) -> str:
    """Return the condition of a cursor, behind an AND. It compares rows, one for each run of columns with the same direction.

    A column that a filter fixes to the cursor's value is left out, because an index could not seek past it.

    Args:
        query: the statement.
        selection: its cursor and order.
        names: the columns to compare, from the start of the order. If some are missing, the cursor's ties pass too.
    """
    if not selection.after:
        return ""
    or_equal = "=" * (len(names) < len(selection.order))
    terms = [
        (is_descending, query.dialect.columns[name], query.bind(value))
        for (name, is_descending), value in zip(selection.order.items(), selection.after, strict=True)
        if name in names and (name, "eq", value) not in selection.conditions
    ]
    sql = ""
    for is_descending, run in groupby(reversed(terms), lambda term: term[0]):
        _, columns, marks = zip(*reversed(list(run)), strict=True)
        left, right = f"({', '.join(columns)}) {'<' if is_descending else '>'}", f"({', '.join(marks)})"
        sql = f"{left}= {right} AND ({left} {right} OR {sql})" if sql else f"{left}{or_equal} {right}"
    return f" AND {sql}"


def order_by(columns: Mapping[str, str], order: Mapping[str, bool]) -> str:
    """Return the clause for an order, given the expression of each of its columns."""
    return "ORDER BY " + ", ".join(columns[name] + " DESC" * is_descending for name, is_descending in order.items())


def limit_to(query: Query, rows: int) -> str:
    """Return the clause for a limit. See `Query.page` for its form."""
    return f"LIMIT (SELECT CAST({query.bind(rows)} AS bigint))"


def _set(query: Query, kind: str, values: list[object]) -> str:
    return query.dialect.members.format(query.bind(values), sql_type(kind))


def _condition(query: Query, condition: Condition) -> str:
    name, operator, value = condition
    column, is_sqlite = query.dialect.columns[name], query.dialect.is_sqlite
    if operator == "item":
        return query.has_item(query.dialect.lists[name].tested, sorted(value))
    if operator == "in":
        return f"{column} IN {_set(query, query.spec.stored[name].kind, list(value))}"
    query.is_search |= operator in ("contains", "icontains")
    if operator == "contains":
        return f"{'instr' if is_sqlite else 'strpos'}({column}, {query.bind(value)}) > 0"
    if operator == "icontains":
        return (
            f"{column} GLOB {query.bind(glob_of(value))}" if is_sqlite else f"{column} ~ {query.bind(regex_of(value))}"
        )
    return f"{column} {_COMPARISONS[operator]} {query.bind(value)}"
