"""The SQL that makes an engine take a given path. Every path gives the same records, and only their cost differs.

SQLite is told the index. PostgreSQL has no hints, so the statement leaves it no better choice:

PostgreSQL would                                     unless
---------------------------------------------------  --------------------------------------------------------
use the index of another filter                      that filter is `hidden`
walk the index of the order                          OFFSET 0 ends the subquery that finds the records
sort all records if the index has part of the order  a subquery with only that part ends with the page's ties
join a list of values with the whole table           a LATERAL subquery searches the index for each value
read both sides of `__ne` before the first row       each range has a SELECT of its own
"""

# ruff: noqa: S608 -- the text of a statement comes only from the declaration, and all values are bound

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from ._columns import HIGHEST, NONE
from ._condition_sql import all_of, apart_from, behind_cursor, hidden, limit_to, order_by, sql_type
from ._paths import Path, order_in, sorted_names
from ._selection import Condition, Selection
from ._view_query import Query

_ROWS_MAX: Final = 2**40
"""More than any table has, and small enough that its multiples fit into 64 bits."""

_PAGE_ROWS_MAX: Final = 10_000

_SAMPLE_ROWS: Final = 32
_BROAD_ROWS: Final = 13
"""A path is broad if it finds this many records of the sample. That is likely with half of the table, and rare with a fifth."""


class Plan(NamedTuple):
    """How a statement finds its records.

    Attributes:
        path: None leaves the choice to the engine.
        rivals: the conditions that other paths serve.
    """

    path: Path | None = None
    rivals: frozenset[Condition] = frozenset()


class Window(NamedTuple):
    """The part of the sorted records that a statement returns."""

    limit: int
    offset: int

    @property
    def is_page(self) -> bool:
        """Whether it is short. A query with a large limit wants all matches."""
        return self.limit <= _PAGE_ROWS_MAX

    @property
    def rows(self) -> int:
        """The number of records up to its end."""
        return min(self.offset + self.limit, _ROWS_MAX)

    def clause(self, query: Query) -> str:
        """Return the end of the statement."""
        offset = f" OFFSET (SELECT CAST({query.bind(self.offset)} AS bigint))" if self.offset else ""
        return limit_to(query, self.limit) + offset


class _Search(NamedTuple):
    """The reading of one range of an index.

    Attributes:
        source: what follows FROM. It ends with a condition.
        values: in PostgreSQL, the items of FROM that give `source` each value of the path's lists, if it has any.
    """

    source: str
    values: str = ""

    def rows(self, columns: str = "*", end: str = "OFFSET 0") -> str:
        """Return what follows FROM. If there are lists of values, `columns` and `end` apply to each search."""
        if not self.values:
            return self.source
        return f"{self.values} LATERAL (SELECT {columns} FROM {self.source} {end}) AS found"


def sources(query: Query, selection: Selection, plan: Plan, without: Collection[str]) -> list[str]:
    """Return what follows FROM in one or more SELECTs. Together, they have each record of a selection once."""
    return [search.rows() for search in _complete_searches(query, selection, plan, without)]


def number_of(query: Query, selection: Selection, plan: Plan, without: Collection[str]) -> str:
    """Return the statement that counts the records of a selection."""
    counts = [f"SELECT count(*) FROM {source}" for source in sources(query, selection, plan, without)]
    return counts[0] if len(counts) == 1 else f"SELECT ({') + ('.join(counts)})"


def records(query: Query, selection: Selection, plan: Plan, without: Collection[str], window: Window) -> str:
    """Return the statement for some records of a selection, in order."""
    path, dialect = plan.path, query.dialect
    order = selection.order if path is None else order_in(selection, path.index)
    searches = _complete_searches(query, selection, plan, without)
    sorting = order_by(dialect.columns, order)
    if path is not None and path.is_walk and path.sorted_columns < len(selection.order) and not dialect.is_sqlite:
        stepping = order_by(dialect.columns, _sorted_part(selection, path))
        limit = f"FETCH FIRST (SELECT CAST({query.bind(window.rows)} AS bigint)) ROWS WITH TIES"
        return _select(query, f"(SELECT * FROM {searches[0].source} {stepping} {limit}) AS tied {sorting}", window)
    if path is None or path.is_walk:
        return _select(query, f"{searches[0].source} {sorting}", window)
    if dialect.is_sqlite:  # it merges by itself
        columns, sorting = _sort_keys(query, order)
        found = " UNION ALL ".join(f"SELECT {columns} FROM {search.source}" for search in searches)
        return _select_by_id(query, selection, f"({found}) {sorting}", window)
    if path.sorted_columns:
        return _select(query, _merge(query, path, searches[0], order, window.rows), window)
    found = " UNION ALL ".join(f"SELECT * FROM {search.rows()}" for search in searches)
    return _select(query, f"({found} OFFSET 0) AS gathered {sorting}", window)


def short_walk(
    query: Query, selection: Selection, path: Path, without: Collection[str], window: Window, *, steps: int
) -> str:
    """Like `records`, but the statement ends after some entries of an index. It can lack the last records."""
    [search] = _searches(query, selection, path)
    columns, sorting = _sort_keys(query, order_in(selection, path.index))
    _, stepping = _sort_keys(query, _sorted_part(selection, path))
    others = all_of(query, [condition for condition in selection.conditions if condition not in path.served])
    is_match = f"(1 = 1{others}{_rest_of_cursor(query, selection, path)}{apart_from(query, without)})"
    walk = f"SELECT {columns}, {is_match} AS is_match FROM {search.source} {stepping} {limit_to(query, steps)}"
    if stepping == sorting:
        source = f"({walk}) AS walk WHERE is_match {sorting}"
    else:  # The walk may have seen only some of its last ties, so these do not count.
        shares = f"SELECT *, cume_dist() OVER ({stepping}) AS share FROM ({walk}) AS walk"
        source = f"({shares}) AS shares WHERE is_match AND share < 1 {sorting}"
    if query.dialect.is_sqlite:
        return _select_by_id(query, selection, source, window)
    return _select(query, source, window)


def size(query: Query, selection: Selection, path: Path, size_max: int) -> str:
    """Return the expression that counts the records that a path finds. It reads no state, and ends at a limit."""
    # The limit applies to each range and each value too, or PostgreSQL would collect all their entries first.
    limit = limit_to(query, size_max)
    if path.item is not None and (entries := query.dialect.lists[path.item.column].entries):
        found = [entries.replace("{}", ", ".join(map(query.bind, sorted(path.item.value))))]
    else:
        found = [search.rows("1", limit) for search in _searches(query, selection, path)]
    rows = " UNION ALL ".join(f"SELECT 1 FROM (SELECT 1 FROM {source} {limit}) AS part" for source in found)
    return f"(SELECT count(*) FROM ({rows} {limit}) AS sample)"


def is_broad(query: Query, selection: Selection, path: Path, *, attempts: int) -> str:
    """Return the condition that a path finds much of the table, judging by a sample. It is false if the sample is too small."""
    start, end = query.dialect.around_sample
    sample = f"{start}{limit_to(query, attempts)}{end} LIMIT {_SAMPLE_ROWS}"
    where = all_of(query, [condition for condition in selection.conditions if condition in path.served])
    if path.sorted_columns:
        where += behind_cursor(query, selection, sorted_names(selection, path))
    return f"EXISTS (SELECT 1 FROM ({sample}) AS sample WHERE 1 = 1{where} LIMIT 1 OFFSET {_BROAD_ROWS - 1})"


def _select(query: Query, source: str, window: Window) -> str:
    return f"SELECT {query.dialect.row} FROM {source} {window.clause(query)}"


def _select_by_id(query: Query, selection: Selection, source: str, window: Window) -> str:
    """Return SQLite's statement for a source of IDs. It copies each row that it sorts, so the states come last."""
    by_id, _ = query.dialect.around_lists
    ids = f"SELECT id FROM {source} {window.clause(query)}"
    return (
        f"SELECT {query.dialect.row} FROM {by_id} AND id IN ({ids}) {order_by(query.dialect.columns, selection.order)}"
    )


def _merge(query: Query, path: Path, search: _Search, order: dict[str, bool], rows: int) -> str:
    """Return what follows FROM in PostgreSQL's merge. It parses each record that it sorts, so it sorts few.

    With more values than rows, it begins with the first record of each value. The best of these *heads* would fill the page.
    So only their values are searched again, and only as far as the last of them.
    """
    columns, sorting = _sort_keys(query, order)
    page = f"{sorting} {limit_to(query, rows)}"
    if path.searches <= rows:
        return f"{search.rows(columns, page)} {sorting}"
    constant = {condition.column for condition in path.fixed if condition.operator == "eq"}
    number, name = next((number, name) for number, name in enumerate(order) if name not in constant)
    kind = query.spec.kind(name) if name else "text"
    comparison, last, end = (">=", "min", NONE[kind]) if order[name] else ("<=", "max", HIGHEST[kind])
    bound = f"CASE WHEN count(*) = {query.bind(rows)} THEN {last}(sort_{number}) ELSE {query.bind(end)} END"
    is_near = f"{query.dialect.columns[name]} {comparison} (SELECT {bound} FROM heads)"
    again = _Search(f"{search.source} AND {is_near}", "heads CROSS JOIN")
    heads = f"SELECT * FROM {search.rows(columns, f'{sorting} LIMIT 1')} {page}"
    return f"(WITH heads AS ({heads}) SELECT found.* FROM {again.rows(columns, page)}) AS merged {sorting}"


def _sorted_part(selection: Selection, path: Path) -> dict[str, bool]:
    """Return the start of `order_in` that a path delivers."""
    names = sorted_names(selection, path)
    return {name: is_descending for name, is_descending in order_in(selection, path.index).items() if name in names}


def _sort_keys(query: Query, order: dict[str, bool]) -> tuple[str, str]:
    """Return the columns of a record with its sort keys, and the order by their names. PostgreSQL then computes each key only once."""
    names = {name: f"sort_{number}" for number, name in enumerate(order)}
    keys = ", ".join(f"{query.dialect.columns[name]} AS {alias}" for name, alias in names.items())
    return f"{'id' if query.dialect.is_sqlite else '*'}, {keys}", order_by(names, order)


def _complete_searches(query: Query, selection: Selection, plan: Plan, without: Collection[str]) -> list[_Search]:
    """Return the searches of a plan, each with all conditions of the selection."""
    path = plan.path
    if path is None:  # the cursor comes first, because SQLite seeks to the first bound of a column
        where = behind_cursor(query, selection, selection.order) + all_of(query, selection.conditions)
        return [_Search(query.dialect.source + where + apart_from(query, without))]
    others = [condition for condition in selection.conditions if condition not in path.served]
    rivals = [condition for condition in others if condition in plan.rivals or path.item is not None]
    where = all_of(query, [condition for condition in others if condition not in rivals])
    where += hidden(all_of(query, rivals) + _rest_of_cursor(query, selection, path))
    where += apart_from(query, without)
    return [search._replace(source=search.source + where) for search in _searches(query, selection, path)]


def _rest_of_cursor(query: Query, selection: Selection, path: Path) -> str:
    """Return the condition of the cursor, unless the index of a path finds exactly the records behind it."""
    is_exact = path.is_walk and path.sorted_columns == len(selection.order)
    return "" if is_exact else behind_cursor(query, selection, selection.order)


def _searches(query: Query, selection: Selection, path: Path) -> list[_Search]:
    """Return the searches of a path, with only the conditions that its index finds."""
    source, values = query.dialect.indexed.get(path.index, query.dialect.source), ""
    if path.sorted_columns:
        source += behind_cursor(query, selection, sorted_names(selection, path))
    for number, condition in enumerate(path.fixed):
        name, operator, value = condition
        if operator == "item":
            source += f" AND {query.has_item(query.dialect.lists[name].found, sorted(value))}"
        elif operator == "in" and not query.dialect.is_sqlite:  # the subquery hides the length from the planner
            array = f"{query.bind(list(value))}::{sql_type(query.spec.kind(name))}[]"
            values += f"unnest((SELECT {array})) AS wanted_{number} CROSS JOIN "
            source += f" AND {query.dialect.columns[name]} = wanted_{number}"
        else:
            source += all_of(query, [condition])
    return [_Search(source + all_of(query, bounds), values) for bounds in path.ranges]
