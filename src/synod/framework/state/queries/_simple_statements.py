"""Remembers the statements of the most frequent queries, because planning one costs more than running it in the cell.

A selection is *simple* if it has only equalities, no cursor, and no choice of paths. Its statement does not depend on its values.
"""

import copy
from collections.abc import Sequence
from typing import Final, NamedTuple

from ._count_sql import number_of
from ._index_search import Plan
from ._page_sql import Window, records
from ._paths import paths_of
from ._selection import Selection
from ._view_query import Index, Query

_STATEMENTS_MAX: Final = 256
"""For each table. A request may choose the order and the limit, so there is no natural bound."""


class _ValueOf(NamedTuple):
    """Stands for the value of a condition among the parameters of a statement."""

    condition: int


def simple_statement(query: Query, selection: Selection, indexes: Sequence[Index], window: Window | None) -> str | None:
    """Return the statement for some records, or without a window for their number. Return None if the selection is not simple."""
    conditions, known = selection.conditions, query.dialect.statements
    columns = tuple([condition.column for condition in conditions if condition.operator == "eq"])
    if selection.after or len(columns) < len(conditions):
        return None
    shape = (tuple(indexes), columns, tuple(selection.order.items()), window)
    if shape not in known:
        if len(known) >= _STATEMENTS_MAX:
            known.clear()
        known[shape] = _write(Query(query.spec, query.dialect, {}), selection, indexes, window)
    if (statement := known[shape]) is None:
        return None
    sql, parameters = statement
    query.values = [conditions[one.condition].value if isinstance(one, _ValueOf) else one for one in parameters]
    return sql


def _write(
    draft: Query, selection: Selection, indexes: Sequence[Index], window: Window | None
) -> tuple[str, list[object]] | None:
    blank = copy.copy(selection)
    blank.conditions = [one._replace(value=_ValueOf(number)) for number, one in enumerate(selection.conditions)]
    paths = paths_of(blank, indexes, is_sorted=window is not None, is_page=window is not None and window.is_page)
    if len(paths) > 1:
        return None
    plan = Plan(paths[0] if paths else None)
    sql = number_of(draft, blank, plan, ()) if window is None else records(draft, blank, plan, (), window)
    return sql, draft.values
