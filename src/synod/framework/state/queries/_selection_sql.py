"""Runs the queries of tables in an engine of views. Call these functions on the engine's event loop."""

# ruff: noqa: S608 -- the text of a statement comes only from the declaration, and all values are bound

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection
from itertools import groupby
from typing import Any, Final
from urllib.parse import unquote

from synod.base import SynodError, UserError
from synod.framework.state.bulk import as_text
from synod.framework.state.commit import Proof

from ._columns import NONE
from ._selection import Condition, Selection, glob_of, regex_of
from ._sums import exact_sum
from ._table_spec import TableSpec
from ._view_query import FIELDS_MAX, LIMIT_MAX, Query, Views

_log = logging.getLogger("synod.state")

GROUP_KEYS_MAX: Final = 100
"""`duplicates` returns no more keys of one group."""

_VALUES_PER_PAGE: Final = 2000

_SMALL_RECORDS: Final = 1000
_QUIET_S: Final = 60.0
"""With fewer records, a query is slow for another reason than an index. The size is checked once in this time."""

_COMPARISONS: Final = {"eq": "=", "ne": "<>", "lt": "<", "lte": "<=", "gt": ">", "gte": ">="}


async def select(
    engine: Views,
    selection: Selection,
    limit: int,
    without: Collection[str] = (),
    *,
    offset: int = 0,
    proof: Proof | None = None,
) -> list[tuple[str, bytes]]:
    """Return some keys of a selection with their states, apart from the keys `without`. A transaction passes its `proof`."""
    query = _query(engine, selection.spec, proof)
    query.limit = limit
    query.is_lookup = proof is not None and limit <= LIMIT_MAX and not (without or offset) and _fixes_index(selection)
    for name in selection.deciding_order():
        query.fields.add(name)
        selection.spec.limits.note_order(name)
    columns = query.dialect.columns
    order = ", ".join(columns[name] + " DESC" * is_descending for name, is_descending in selection.order.items())
    sql = (  # see `Query.page` for the form of the limit
        f"SELECT {query.dialect.row} FROM {_source(query, selection, without)} "
        f"ORDER BY {order} LIMIT (SELECT CAST({query.bind(limit)} AS integer))"
    )
    if offset:
        sql += f" OFFSET (SELECT CAST({query.bind(offset)} AS bigint))"
    return [(_key(key), state.encode()) for key, state in await _fetch(engine, sql, query, selection)]


async def count(
    engine: Views, selection: Selection, without: Collection[str] = (), *, proof: Proof | None = None
) -> int:
    """Count the keys of a selection, apart from the keys `without`. A transaction passes its `proof`."""
    query = _query(engine, selection.spec, proof)
    [[number]] = await _fetch(engine, f"SELECT count(*) FROM {_source(query, selection, without)}", query, selection)
    return int(number)


async def total(
    engine: Views, selection: Selection, name: str, without: Collection[str] = (), *, proof: Proof | None = None
) -> str:
    """Return the `exact_sum` of a field in a selection, apart from the keys `without`. A transaction passes its `proof`."""
    query = _query(engine, selection.spec, proof)
    column = query.dialect.columns[f"{name}+"]
    # SQLite has no exact arithmetic. It returns one row, because its thread would wait for the GIL at each row.
    addends = f"group_concat({column})" if query.dialect.mark == "?" else f"sum({column})::text"
    sql = f"SELECT coalesce({addends}, '0') FROM {_source(query, selection, without)}"
    [[text]] = await _fetch(engine, sql, query, selection)
    return exact_sum(str(text).split(","))


async def duplicates(engine: Views, spec: TableSpec, fields: tuple[str, ...], limit: int) -> list[list[str]]:
    """Return up to `limit` groups of keys that have equal values in these fields, none of which is None."""
    selection = Selection(spec, {f"{name}__ne": None for name in fields})
    fields += tuple(f"{name}." for name in fields if spec.columns[name].is_precise)
    groups: list[list[str]] = []
    rows: list[Any] = []
    while True:  # in pages, so that no statement holds up other queries or exceeds its time limit
        query = _query(engine, spec)
        query.limit, columns = _VALUES_PER_PAGE, ", ".join(query.dialect.columns[name] for name in fields)
        behind = f" AND ({columns}) > ({', '.join(map(query.bind, rows[-1][1:]))})" if rows else ""
        rows = await engine.fetch(
            f"SELECT count(*), {columns} FROM {_source(query, selection, (), behind)} GROUP BY {columns} "
            f"ORDER BY {columns} LIMIT (SELECT CAST({query.bind(query.limit)} AS integer))",
            query,
        )
        for row in [row for row in rows if row[0] > 1][: limit - len(groups)]:
            equal = Selection(spec, {})
            equal.conditions = [Condition(name, "eq", value) for name, value in zip(fields, row[1:], strict=True)]
            groups.append([key for key, _ in await select(engine, equal, GROUP_KEYS_MAX)])
        if len(groups) == limit or len(rows) < _VALUES_PER_PAGE:
            return [keys for keys in groups if len(keys) > 1]


def _fixes_index(selection: Selection) -> bool:
    """Return whether a selection only asks for one value in each field of an index, in the order of that index."""
    fixed = [condition.column for condition in selection.conditions if condition.operator == "eq"]
    if selection.sorted_by or len(fixed) < len(selection.conditions):
        return False
    return sorted(fixed) in map(sorted, selection.spec.indexes)


def _key(text: str) -> str:
    return unquote(text, errors="surrogatepass")


def _query(engine: Views, spec: TableSpec, proof: Proof | None = None) -> Query:
    if (dialect := engine.dialects.get(spec)) is None:
        raise UserError(
            f"the table {spec.shape} was declared after the first query. Declare all tables at module level."
        )
    query = Query(spec, dialect, {})
    query.proof, query.needs_whole = proof, proof is None
    return query


def _source(query: Query, selection: Selection, without: Collection[str], where: str = "") -> str:
    """Return what follows FROM. `where` has further conditions."""
    dialect, lists = query.dialect, ""
    if selection.after:  # first, because SQLite seeks to the first bound of a column
        where += f" AND {_behind_cursor(query, selection)}"
    for condition in selection.conditions:
        if condition.operator == "item" and (condition.column,) in selection.spec.indexes:
            lists += f" AND {_condition(query, condition)}"
        else:
            where += f" AND {_condition(query, condition)}"
    if without:
        where += f" AND key NOT IN {_set(query, 'text', [as_text(key) for key in without])}"
    return (lists.join(dialect.around_lists) if lists else dialect.source) + where


def _set(query: Query, kind: str, values: list[object]) -> str:
    sql_type = {int: "int8", float: "float8", str: "text"}[type(NONE[kind])]
    return query.dialect.members.format(query.bind(values), sql_type)


def _condition(query: Query, condition: Condition) -> str:
    name, operator, value = condition
    column, is_sqlite = query.dialect.columns[name], query.dialect.mark == "?"
    if operator == "item":
        return query.has_item(name, sorted(value))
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


def _behind_cursor(query: Query, selection: Selection) -> str:
    """Compare rows, one for each run of columns with the same direction.

    A column that a filter fixes to the cursor's value is left out, because an index could not seek past it.
    """
    terms = [
        (is_descending, query.dialect.columns[name], query.bind(value))
        for (name, is_descending), value in zip(selection.order.items(), selection.after, strict=True)
        if (name, "eq", value) not in selection.conditions
    ]
    sql = ""
    for is_descending, run in groupby(reversed(terms), lambda term: term[0]):
        _, columns, marks = zip(*reversed(list(run)), strict=True)
        left, right = f"({', '.join(columns)}) {'<' if is_descending else '>'}", f"({', '.join(marks)})"
        sql = f"{left}= {right} AND ({left} {right} OR {sql})" if sql else f"{left} {right}"
    return sql


async def _fetch(engine: Views, sql: str, query: Query, selection: Selection) -> list[Any]:
    query.fields.update(condition.column for condition in selection.conditions)
    try:
        return await engine.fetch(sql, query)
    finally:
        if query.is_slow:
            await _warn(engine, selection.spec, _missing_index(selection))


async def _warn(engine: Views, spec: TableSpec, index: tuple[str, ...]) -> None:
    now = asyncio.get_running_loop().time()
    if not index or index in spec.warned or now < spec.quiet_until:
        return
    spec.quiet_until, query = now + _QUIET_S, _query(engine, spec)
    query.needs_whole = False
    sql = f"SELECT count(*) FROM (SELECT 1 FROM {query.dialect.source} LIMIT {_SMALL_RECORDS}) AS sample"
    with contextlib.suppress(SynodError):  # the caller's query has its own result
        if (await engine.fetch(sql, query))[0][0] == _SMALL_RECORDS:
            spec.quiet_until = 0.0
            spec.warned.add(index)
            named = index[0] if len(index) == 1 else index
            _log.warning("a query of the table %s is slow, and no index fits it. Add %r to index=.", spec.shape, named)


def _missing_index(selection: Selection) -> tuple[str, ...]:
    """Return an index that starts with the equal fields, and continues with the order or a range, unless it exists."""
    spec = selection.spec

    def fields(*operators: str) -> list[str]:
        names = {name for name, operator, _ in selection.conditions if operator in operators}
        return sorted(name for name in names if spec.operators.get(name, ("isnull",)) != ("isnull",))

    if lists := fields("item"):
        return () if any((name,) in spec.indexes for name in lists) else (lists[0],)
    equal = fields("eq", "in")
    rest = [name for name in (*selection.sorted_by, *fields("lt", "lte", "gt", "gte")) if name not in equal]
    wanted = (*equal, *rest[:1])[:FIELDS_MAX]
    for names in map(spec.with_ids, [(), *spec.indexes]):
        if set(names[: len(wanted)]) == set(wanted) and set(names[: len(equal)]) >= set(equal[:FIELDS_MAX]):
            return ()
    return wanted
