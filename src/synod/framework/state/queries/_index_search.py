"""Turns a path (see `_paths`) into *searches*: the pieces of SQL that read one range of an index each.

`_page_sql` and `_count_sql` build their statements from these pieces. Every path gives the same records, and only the cost differs.
So an engine must take the path that `_planner` has chosen. SQLite is told the index by name. PostgreSQL has no such hints, so a
search leaves it no better choice:

- It would use the index of another filter. So that filter is `hidden` inside an expression that no index serves.
- It would join a list of values with the whole table. So a LATERAL subquery searches the index once for each value.
- It would read both sides of `__ne` before it returns a row. So each side is a range with a search of its own.

For `author__in=["ann", "bob"], stars__gt=3` and an index on `author`, PostgreSQL's search is roughly:

    unnest($1) AS wanted_0 CROSS JOIN LATERAL (SELECT * FROM posts WHERE author = wanted_0 AND stars > $2 OFFSET 0) AS found

Start with `complete_searches`.
"""

# ruff: noqa: S608 -- the text of a statement comes only from the declaration, and all values are bound

from collections.abc import Collection
from typing import NamedTuple

from ._condition_sql import all_of, apart_from, behind_cursor, hidden, sql_type
from ._paths import Path, sorted_names
from ._selection import Condition, Selection
from ._view_query import Query


class Plan(NamedTuple):
    """How a statement finds its records.

    Attributes:
        path: None leaves the choice to the engine.
        rivals: the conditions that other paths serve. The engine must not use their indexes.
    """

    path: Path | None = None
    rivals: frozenset[Condition] = frozenset()


class IndexSearch(NamedTuple):
    """The SQL that reads one range of an index.

    Attributes:
        source: a table and its WHERE clause, so that further conditions can be appended with AND.
        value_lists: the items of FROM that give `source` each value of an `__in` filter in turn. They end with CROSS JOIN.
            This is empty in SQLite, and if the path has no such filter.
    """

    source: str
    value_lists: str = ""

    def from_clause(self, columns: str = "*", end: str = "OFFSET 0") -> str:
        """Return what follows FROM.

        Args:
            columns: what the subquery for one value selects, if there are `value_lists`.
            end: how that subquery ends. OFFSET 0 skips nothing, but keeps PostgreSQL from merging it into the outer query.
        """
        if not self.value_lists:
            return self.source
        return f"{self.value_lists} LATERAL (SELECT {columns} FROM {self.source} {end}) AS found"


def complete_searches(query: Query, selection: Selection, plan: Plan, without: Collection[str]) -> list[IndexSearch]:
    """Return searches that together find each record of a selection once, except for the keys in `without`."""
    path = plan.path
    if path is None:
        cursor = behind_cursor(
            query, selection, selection.order
        )  # first, because SQLite seeks to a column's first bound
        where = cursor + all_of(query, selection.conditions) + apart_from(query, without)
        return [IndexSearch(query.dialect.source + where)]

    unserved = [condition for condition in selection.conditions if condition not in path.served]
    to_hide = [condition for condition in unserved if condition in plan.rivals or path.item is not None]
    where = all_of(query, [condition for condition in unserved if condition not in to_hide])
    where += hidden(all_of(query, to_hide) + unserved_cursor(query, selection, path))
    where += apart_from(query, without)
    return [search._replace(source=search.source + where) for search in index_searches(query, selection, path)]


def index_searches(query: Query, selection: Selection, path: Path) -> list[IndexSearch]:
    """Return a search for each range of a path, with only the conditions that its index serves."""
    dialect = query.dialect
    source = dialect.indexed.get(path.index, dialect.source)
    value_lists = ""
    if path.sorted_columns:
        source += behind_cursor(query, selection, sorted_names(selection, path))
    for number, condition in enumerate(path.fixed):
        name, operator, value = condition
        if operator == "item":
            source += f" AND {query.has_item(dialect.lists[name].found, sorted(value))}"
        elif operator == "in" and not dialect.is_sqlite:
            array = f"{query.bind(list(value))}::{sql_type(query.spec.kind(name))}[]"
            array_of_unknown_length = f"(SELECT {array})"  # for a long list, PostgreSQL would read the whole table
            value_lists += f"unnest({array_of_unknown_length}) AS wanted_{number} CROSS JOIN "
            source += f" AND {dialect.columns[name]} = wanted_{number}"
        else:
            source += all_of(query, [condition])
    return [IndexSearch(source + all_of(query, bounds), value_lists) for bounds in path.ranges]


def unserved_cursor(query: Query, selection: Selection, path: Path) -> str:
    """Return the condition of the cursor, or nothing if the path's index finds exactly the records behind the cursor."""
    if path.is_walk and path.sorted_columns == len(selection.order):
        return ""
    return behind_cursor(query, selection, selection.order)
