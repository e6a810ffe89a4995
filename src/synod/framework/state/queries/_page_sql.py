"""The SQL that returns some records of a selection in order, along a given path.

`_paths` explains the three kinds of path: a *walk*, a *merge* and a *gather*. `_index_search` writes the SQL that reads the index.
This module adds the sorting and the limit, in a form from which the engine cannot stray to another path:

path                                  SQLite                  PostgreSQL
------------------------------------  ----------------------  ----------------------
none, so the engine chooses           `_walk`                 `_walk`
a walk that has the whole order       `_walk`                 `_walk`
a walk that has a part of the order   `_walk`                 `_walk_with_ties`
a merge                               `_sqlite_union`         `_postgres_merge`
a gather                              `_sqlite_union`         `_postgres_gather`

*Ties* are records that are equal in the part of the order that an index has. The engine must sort them.

Start with `records`. `short_walk` is a trial, with which `_planner` finds out whether a walk fills the page soon.
"""

# ruff: noqa: S608 -- the text of a statement comes only from the declaration, and all values are bound

from collections.abc import Collection
from typing import Final, NamedTuple

from ._columns import HIGHEST, NONE
from ._condition_sql import all_of, apart_from, limit_to, order_by
from ._index_search import IndexSearch, Plan, complete_searches, index_searches, unserved_cursor
from ._paths import Path, order_in, sorted_names
from ._selection import Selection
from ._view_query import Query

type _Order = dict[str, bool]
"""The columns to sort by, each with whether it descends."""

_ROWS_MAX: Final = 2**40
"""More than any table has, and small enough that its multiples fit into 64 bits."""

_PAGE_ROWS_MAX: Final = 10_000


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
        """Return the LIMIT and the OFFSET."""
        offset = f" OFFSET (SELECT CAST({query.bind(self.offset)} AS bigint))" if self.offset else ""
        return limit_to(query, self.limit) + offset


def records(query: Query, selection: Selection, plan: Plan, without: Collection[str], window: Window) -> str:
    """Return the statement for the records of a selection that lie in a window. It leaves out the keys in `without`."""
    path, is_sqlite = plan.path, query.dialect.is_sqlite
    searches = complete_searches(query, selection, plan, without)
    if path is None:
        return _select(query, _walk(query, searches[0], selection.order), window)

    order = order_in(selection, path.index)
    if path.is_walk and (is_sqlite or path.sorted_columns >= len(selection.order)):
        source = _walk(query, searches[0], order)
    elif path.is_walk:
        source = _walk_with_ties(query, searches[0], order, _order_of_index(selection, path), window.rows)
    elif is_sqlite:
        return _select_by_id(query, selection, _sqlite_union(query, searches, order), window)
    elif path.sorted_columns:
        source = _postgres_merge(query, path, searches[0], order, window.rows)
    else:
        source = _postgres_gather(query, searches, order)
    return _select(query, source, window)


def short_walk(
    query: Query, selection: Selection, path: Path, without: Collection[str], window: Window, *, steps: int
) -> str:
    """Like `records`, but the walk ends after `steps` entries of the index. So the result can lack its last records.

    The filters must not be in the walk's WHERE clause, or the limit would count matches instead of steps. So the walk computes a
    column `is_match`, and the outer query filters by that column.
    """
    [search] = index_searches(query, selection, path)
    columns, sorting = _sort_keys(query, order_in(selection, path.index))
    _, index_sorting = _sort_keys(query, _order_of_index(selection, path))
    filters = all_of(query, [condition for condition in selection.conditions if condition not in path.served])
    filters += unserved_cursor(query, selection, path) + apart_from(query, without)
    end = f"{index_sorting} {limit_to(query, steps)}"
    walk = f"SELECT {columns}, (1 = 1{filters}) AS is_match FROM {search.source} {end}"

    if index_sorting == sorting:
        source = f"({walk}) AS walk WHERE is_match {sorting}"
    else:
        # The walk may have seen only some of its last ties, so these do not count. Only they have a cumulative share of 1.
        shares = f"SELECT *, cume_dist() OVER ({index_sorting}) AS share FROM ({walk}) AS walk"
        source = f"({shares}) AS shares WHERE is_match AND share < 1 {sorting}"

    if query.dialect.is_sqlite:
        return _select_by_id(query, selection, source, window)
    return _select(query, source, window)


# Each of the next functions returns what follows FROM, up to and including ORDER BY.


def _walk(query: Query, search: IndexSearch, order: _Order) -> str:
    """Leave it to the engine to read in order, and to stop when the window is full."""
    return f"{search.source} {order_by(query.dialect.columns, order)}"


def _walk_with_ties(query: Query, search: IndexSearch, order: _Order, index_order: _Order, rows: int) -> str:
    """Read `rows` records and the ties of the last one, and sort only these. PostgreSQL would otherwise sort all matches."""
    columns = query.dialect.columns
    limit = f"FETCH FIRST (SELECT CAST({query.bind(rows)} AS bigint)) ROWS WITH TIES"
    first_records = f"SELECT * FROM {search.source} {order_by(columns, index_order)} {limit}"
    return f"({first_records}) AS tied {order_by(columns, order)}"


def _sqlite_union(query: Query, searches: list[IndexSearch], order: _Order) -> str:
    """Sort the IDs that all searches find. SQLite decides by itself whether it can merge them."""
    columns, sorting = _sort_keys(query, order)
    found = " UNION ALL ".join(f"SELECT {columns} FROM {search.source}" for search in searches)
    return f"({found}) {sorting}"


def _postgres_gather(query: Query, searches: list[IndexSearch], order: _Order) -> str:
    """Find all matches, and then sort them. Without OFFSET 0, PostgreSQL would walk the index of the order instead."""
    found = " UNION ALL ".join(f"SELECT * FROM {search.from_clause()}" for search in searches)
    return f"({found} OFFSET 0) AS gathered {order_by(query.dialect.columns, order)}"


def _postgres_merge(query: Query, path: Path, search: IndexSearch, order: _Order, rows: int) -> str:
    """Read the first `rows` records of each value of an `__in` filter, and sort these.

    With 1,000 values and 20 rows, that would be 20,000 records, and PostgreSQL parses each record that it sorts. So if there are
    more values than rows, the merge takes two steps:

    1. Read only the first record of each value, and keep the best 20. These are the *heads*.
    2. The heads alone would fill the page. So search again only for their values, and only as far as the last head.
    """
    columns, sorting = _sort_keys(query, order)
    first_rows = f"{sorting} {limit_to(query, rows)}"
    if path.searches <= rows:
        return f"{search.from_clause(columns, first_rows)} {sorting}"

    first_of_each_value = search.from_clause(columns, f"{sorting} LIMIT 1")
    heads = f"SELECT * FROM {first_of_each_value} {first_rows}"
    second_search = IndexSearch(f"{search.source} AND {_up_to_last_head(query, path, order, rows)}", "heads CROSS JOIN")
    found = f"SELECT found.* FROM {second_search.from_clause(columns, first_rows)}"
    return f"(WITH heads AS ({heads}) {found}) AS merged {sorting}"


def _up_to_last_head(query: Query, path: Path, order: _Order, rows: int) -> str:
    """Return the condition that a record does not lie behind the last head, in the first column of the order that varies.

    If there are fewer heads than `rows`, they do not fill the page, and every record passes.
    """
    constant = {condition.column for condition in path.fixed if condition.operator == "eq"}
    position, name = next((position, name) for position, name in enumerate(order) if name not in constant)
    kind = query.spec.kind(name) if name else "text"  # the column without a name is the record's key
    is_descending = order[name]
    if is_descending:
        comparison, last_head, no_bound = ">=", f"min(sort_{position})", NONE[kind]
    else:
        comparison, last_head, no_bound = "<=", f"max(sort_{position})", HIGHEST[kind]
    bound = f"CASE WHEN count(*) = {query.bind(rows)} THEN {last_head} ELSE {query.bind(no_bound)} END"
    return f"{query.dialect.columns[name]} {comparison} (SELECT {bound} FROM heads)"


def _select(query: Query, source: str, window: Window) -> str:
    """Return the statement for a sorted source of records."""
    return f"SELECT {query.dialect.row} FROM {source} {window.clause(query)}"


def _select_by_id(query: Query, selection: Selection, source: str, window: Window) -> str:
    """Return SQLite's statement for a sorted source of IDs.

    SQLite copies each row that it sorts. So it sorts only IDs, and then reads the records of the window.
    """
    table, _ = query.dialect.around_lists
    ids = f"SELECT id FROM {source} {window.clause(query)}"
    sorting = order_by(query.dialect.columns, selection.order)
    return f"SELECT {query.dialect.row} FROM {table} AND id IN ({ids}) {sorting}"


def _order_of_index(selection: Selection, path: Path) -> _Order:
    """Return the first columns of the order, as far as the path's index delivers them."""
    names = sorted_names(selection, path)
    return {name: is_descending for name, is_descending in order_in(selection, path.index).items() if name in names}


def _sort_keys(query: Query, order: _Order) -> tuple[str, str]:
    """Return the columns to select, which include `sort_0`, `sort_1` and so on, and the ORDER BY clause that names these.

    PostgreSQL then computes each sort key only once.
    """
    aliases = {name: f"sort_{position}" for position, name in enumerate(order)}
    keys = ", ".join(f"{query.dialect.columns[name]} AS {alias}" for name, alias in aliases.items())
    record = "id" if query.dialect.is_sqlite else "*"
    return f"{record}, {keys}", order_by(aliases, order)
