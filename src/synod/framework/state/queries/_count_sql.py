"""The SQL that reads the records of a selection in any order: to count or sum them, or to estimate the cost of a path."""

# ruff: noqa: S608 -- the text of a statement comes only from the declaration, and all values are bound

from collections.abc import Collection
from typing import Final

from ._condition_sql import all_of, behind_cursor, limit_to
from ._index_search import Plan, complete_searches, index_searches
from ._paths import Path, sorted_names
from ._selection import Selection
from ._view_query import Query

_SAMPLE_ROWS: Final = 32
_BROAD_ROWS: Final = 13
"""A path is broad if it finds this many records of the sample. That is likely with half of the table, and rare with a fifth."""


def sources(query: Query, selection: Selection, plan: Plan, without: Collection[str]) -> list[str]:
    """Return what follows FROM in one or more SELECTs. Together, they have each record of a selection once."""
    return [search.from_clause() for search in complete_searches(query, selection, plan, without)]


def number_of(query: Query, selection: Selection, plan: Plan, without: Collection[str]) -> str:
    """Return the statement that counts the records of a selection."""
    counts = [f"SELECT count(*) FROM {source}" for source in sources(query, selection, plan, without)]
    if len(counts) == 1:
        return counts[0]
    return "SELECT " + " + ".join(f"({count})" for count in counts)


def size(query: Query, selection: Selection, path: Path, size_max: int) -> str:
    """Return the expression that counts the index entries that a path finds, up to `size_max`. It reads no record."""
    # The limit applies to each range and each value too, or PostgreSQL would collect all their entries first.
    limit = limit_to(query, size_max)
    if path.item is not None and (list_entries := query.dialect.lists[path.item.column].entries):
        items = ", ".join(map(query.bind, sorted(path.item.value)))
        parts = [list_entries.replace("{}", items)]
    else:
        parts = [search.from_clause("1", limit) for search in index_searches(query, selection, path)]
    entries = " UNION ALL ".join(f"SELECT 1 FROM (SELECT 1 FROM {part} {limit}) AS part" for part in parts)
    return f"(SELECT count(*) FROM ({entries} {limit}) AS sample)"


def is_broad(query: Query, selection: Selection, path: Path, *, attempts: int) -> str:
    """Return the condition that a path finds much of the table, judging by a sample. It is false if the sample is too small.

    Args:
        query: gets the parameters.
        selection: the query to which the path belongs.
        path: the path to judge.
        attempts: at how many places of the table the engine looks for a record of the sample.
    """
    before_limit, after_limit = query.dialect.around_sample
    sample = f"{before_limit}{limit_to(query, attempts)}{after_limit} LIMIT {_SAMPLE_ROWS}"
    where = all_of(query, [condition for condition in selection.conditions if condition in path.served])
    if path.sorted_columns:
        where += behind_cursor(query, selection, sorted_names(selection, path))
    matches = f"SELECT 1 FROM ({sample}) AS sample WHERE 1 = 1{where}"
    return f"EXISTS ({matches} LIMIT 1 OFFSET {_BROAD_ROWS - 1})"
