"""Chooses among the paths of a query. Neither database has statistics for that choice.

If several paths can be the cheapest, a *probe* counts the records that each finds, but only up to a limit. The path with the
fewest wins. If all reach the limit, a page tries a short walk. Each further round is four times as long, so all rounds together
cost a small multiple of the best path, however large the table is.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from ._path_sql import Plan, size
from ._paths import Path
from ._selection import Selection
from ._view_query import Query, Views

_STEPS_MIN: Final = 16
_STEPS_PER_ROW: Final = 2
"""The length of the first walk."""

_RECORDS_PER_STEP: Final = 2
"""A walk is tried if each other path has so many records for each of its steps. A walk that falls short is wasted."""

_GROWTH: Final = 4

Trial = Callable[[Path, int], Awaitable[bool]]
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
    steps = max(_STEPS_MIN, _STEPS_PER_ROW * rows)
    while True:
        size_max = _RECORDS_PER_STEP * steps
        for path in paths:
            if rows and _merge_cost(selection, path, rows) < _GROWTH * size_max:  # a failed round would end here
                return Plan(path, served)
        sizes = await _probe(engine, selection, bounded, size_max)
        if min(sizes) < size_max:
            return Plan(bounded[sizes.index(min(sizes))], served)
        if walk is not None and try_walk is not None and await try_walk(walk, steps):
            return Plan(walk, served)
        steps *= _GROWTH


def _merge_cost(selection: Selection, path: Path, rows: int) -> float:
    """Return about how many records a merge reads. That needs no probe if its index has the order and all conditions."""
    if path.sorted_columns < len(selection.order) or not path.served.issuperset(selection.conditions):
        return math.inf
    return path.searches * rows if path.searches <= rows else path.searches + rows


async def _probe(engine: Views, selection: Selection, paths: Sequence[Path], size_max: int) -> list[int]:
    query = Query(selection.spec, engine.dialects[selection.spec], {})
    query.is_estimate, query.needs_whole = True, False
    sizes = ", ".join(size(query, selection, path, size_max) for path in paths)
    [row] = await engine.fetch(f"SELECT {sizes}", query)
    return list(row)
