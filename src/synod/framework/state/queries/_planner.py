"""Chooses among the paths of a query. Neither database has statistics for that choice.

If several paths can be the cheapest, a *probe* counts the records that each finds, but only up to a limit. The path with the
fewest wins. If all reach the limit, a page tries a short walk. Each further round is four times as long, so all rounds together
cost a small multiple of the best path, however large the table is.

A filter that no index serves, such as a text search, can make a walk long, and the rounds would repeat most of it. So a probe can
also test a sample of the table. If all other paths are *broad*, even a walk through the whole table costs only a small multiple
of theirs, and the rounds end.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from ._count_sql import is_broad, size
from ._index_search import Plan
from ._paths import Path
from ._selection import Selection
from ._view_query import Query, Views

_STEPS_MIN: Final = 16
_STEPS_PER_ROW: Final = 2
"""The length of the first walk."""

_RECORDS_PER_STEP: Final = 2
"""A walk is tried if each other path has so many records for each of its steps. A walk that falls short is wasted."""

_GROWTH: Final = 4

_LONG_STEPS: Final = 500
"""Beside a walk of this length, the cost of a sample is negligible. A text search also takes a sample in its first round."""

type Trial = Callable[[Path, int], Awaitable[bool]]
"""Walks a path for some steps, and returns whether that has filled the page."""


async def choose(
    engine: Views, selection: Selection, paths: Sequence[Path], *, rows: int = 0, try_walk: Trial | None = None
) -> Plan:
    """Return the plan of a query. For a page, pass the number of rows up to its end, and a way to try a walk."""
    if len(paths) <= 1:
        return Plan(paths[0] if paths else None)
    served = frozenset(condition for path in paths for condition in path.served)
    walk = next((path for path in paths if path.is_walk), None) if try_walk else None
    bounded = [path for path in paths if path.served or selection.after]  # any other path has all records
    unserved = {condition.operator for condition in selection.conditions if condition not in served}
    rivals = [path for path in paths if path is not walk] if walk is not None and unserved else []
    is_search = "contains" in unserved or "icontains" in unserved
    steps = first_steps = max(_STEPS_MIN, _STEPS_PER_ROW * rows)
    while True:
        size_max = _RECORDS_PER_STEP * steps
        for path in paths:
            if rows and _merge_cost(selection, path, rows) < _GROWTH * size_max:  # a failed round would end here
                return Plan(path, served)
        takes_sample = steps >= _LONG_STEPS or (is_search and steps == first_steps)
        sizes, are_broad = await _probe(engine, selection, bounded, size_max, sampled=rivals if takes_sample else [])
        if min(sizes) < size_max:
            return Plan(bounded[sizes.index(min(sizes))], served)
        if are_broad:
            return Plan(walk, served)
        if walk is not None and try_walk is not None and await try_walk(walk, steps):
            return Plan(walk, served)
        steps *= _GROWTH


def _merge_cost(selection: Selection, path: Path, rows: int) -> float:
    """Return about how many records a merge reads. That needs no probe if its index has the order and all conditions."""
    if path.sorted_columns < len(selection.order) or not path.served.issuperset(selection.conditions):
        return math.inf
    return path.searches * rows if path.searches <= rows else path.searches + rows


async def _probe(
    engine: Views, selection: Selection, paths: Sequence[Path], size_max: int, *, sampled: Sequence[Path]
) -> tuple[list[int], bool]:
    """Return the size of each path, and whether the `sampled` paths are broad. If a size is below the limit, no sample is read."""
    query = Query(selection.spec, engine.dialects[selection.spec], {})
    query.is_estimate, query.needs_whole = True, False
    sizes = {f"size_{number}": size(query, selection, path, size_max) for number, path in enumerate(paths)}
    sql = "SELECT " + ", ".join(f"{expression} AS {name}" for name, expression in sizes.items())
    if sampled:
        tests = [f"{name} >= {query.bind(size_max)}" for name in sizes]
        tests += [is_broad(query, selection, path, attempts=_GROWTH * size_max) for path in sampled]
        sql = f"SELECT *, CASE WHEN {' AND '.join(tests)} THEN 1 END FROM ({sql} LIMIT 1) AS sizes"  # noqa: S608 -- all values are bound
    [row] = await engine.fetch(sql, query)
    return list(row[: len(paths)]), any(row[len(paths) :])
