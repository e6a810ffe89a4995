"""Names the index that a slow query of a table lacks."""

import asyncio
import contextlib
import logging
from typing import Final

from synod.base import SynodError

from ._selection import Selection
from ._view_query import FIELDS_MAX, Index, Query, Views

_log = logging.getLogger("synod.state")

_SMALL_RECORDS: Final = 1000
_QUIET_S: Final = 60.0
"""With fewer records, a query is slow for another reason than an index. The size is checked once in this time."""


async def warn_of_missing_index(engine: Views, selection: Selection) -> None:
    """Warn once for each index that would fit a selection."""
    spec, index = selection.spec, _missing_index(selection)
    now = asyncio.get_running_loop().time()
    if not index or index in spec.warned or now < spec.quiet_until:
        return
    spec.quiet_until, query = now + _QUIET_S, Query(spec, engine.dialects[spec], {})
    query.needs_whole = False
    sql = f"SELECT count(*) FROM (SELECT 1 FROM {query.dialect.source} LIMIT {_SMALL_RECORDS}) AS sample"  # noqa: S608 -- from the declaration
    with contextlib.suppress(SynodError):  # the caller's query has its own result
        if (await engine.fetch(sql, query))[0][0] == _SMALL_RECORDS:
            spec.quiet_until = 0.0
            spec.warned.add(index)
            named = index[0] if len(index) == 1 else index
            _log.warning("a query of the table %s is slow, and no index fits it. Add %r to index=.", spec.shape, named)


def _missing_index(selection: Selection) -> Index:
    """Return an index that starts with the equal fields, and continues with the order or a range, unless it exists."""
    spec = selection.spec

    def fields(*operators: str) -> list[str]:
        names = {name for name, operator, _ in selection.conditions if operator in operators}
        return sorted(name for name in names if spec.operators.get(name, ("isnull",)) != ("isnull",))

    if lists := fields("item"):
        return () if any((name,) in spec.indexes for name in lists) else (lists[0],)
    equal = fields("eq", "in")
    if set(equal) >= set(spec.ids):  # no index finds records faster than their IDs
        return ()
    rest = [
        name for name in (*selection.sorted_by, *fields("lt", "lte", "gt", "gte"), *fields("ne")) if name not in equal
    ]
    wanted = (*equal, *rest[:1])[:FIELDS_MAX]
    for names in map(spec.with_ids, [(), *spec.indexes]):
        if set(names[: len(wanted)]) == set(wanted) and set(names[: len(equal)]) >= set(equal[:FIELDS_MAX]):
            return ()
    return wanted
