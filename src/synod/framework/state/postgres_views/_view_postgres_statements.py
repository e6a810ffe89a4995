"""Sends the statements of queries. Each checks that the state has not moved, and lookups of one form share a statement."""

# ruff: noqa: S608 -- the text of a statement comes only from the declaration, and all values are bound

import functools
import re
from typing import Any, Final

from synod.framework.state.postgres import PostgresStore, ReadBatches
from synod.framework.state.queries import LIMIT_MAX, Query

IS_HERE: Final = "(SELECT one FROM here) = 1"
"""The condition that each query needs. It divides by zero if the state has moved."""

_SQL_TYPES: Final[dict[type, str]] = {str: "text", int: "int8", float: "float8"}

_TOKEN: Final = re.compile(r"'[^']*'|\$([0-9]+)")
"""A literal, which may contain anything, or a parameter."""


class QueryStatements:
    """Runs the queries of one state."""

    def __init__(self, store: PostgresStore) -> None:
        self._store = store
        self._lookups: dict[tuple[str, tuple[type, ...]], ReadBatches[Query, list[Any]]] = {}

    async def read(self, sql: str, query: Query) -> list[Any]:
        """Run a query alone. The outer limit removes no row, and keeps the estimated cost low."""
        sql = f"SELECT * FROM ({sql}) AS result LIMIT {max(LIMIT_MAX, query.limit) + 1}"
        return await self._send(sql, *query.values)

    async def look_up(self, sql: str, query: Query) -> list[Any]:
        """Run a query for keys and states, together with concurrent queries that differ only in their values."""
        kinds = tuple(map(type, query.values))
        if not _SQL_TYPES.keys() >= set(kinds):
            return await self.read(sql, query)
        if (batches := self._lookups.get((sql, kinds))) is None:
            read_all = functools.partial(self._look_up_all, alone=sql, shared=_shared(sql, kinds))
            batches = self._lookups[sql, kinds] = ReadBatches(read_all)
        return await batches.read(query)

    async def _look_up_all(self, queries: list[Query], *, alone: str, shared: str) -> list[list[Any]]:
        if len(queries) == 1:
            return [await self.read(alone, queries[0])]
        arrays = zip(*[query.values for query in queries], strict=True)
        return [rows for [rows] in await self._send(shared, *arrays)]

    async def _send(self, sql: str, *values: object) -> list[Any]:
        rows, last = self._store.rows, len(values)
        here = f"SELECT 1 / count(*) AS one FROM synod_state_names WHERE name = ${last + 1} AND id = ${last + 2} AND is_open"
        return await rows.database.read(f"WITH here AS ({here}) {sql}", *values, rows.name, self._store.state_id)


def _shared(sql: str, kinds: tuple[type, ...]) -> str:
    """Return a statement that takes an array for each parameter of a query, and has the query's result for each position.

    The subqueries hide the length of the arrays, for which PostgreSQL would otherwise plan each run anew.
    """
    arrays = ", ".join(f"(SELECT ${number}::{_SQL_TYPES[kind]}[])" for number, kind in enumerate(kinds, 1))
    names = ", ".join(f"given_{number}" for number in range(1, len(kinds) + 1))
    sql = _TOKEN.sub(lambda token: f"given_{token[1]}" if token[1] else token[0], sql)
    return f"""
        SELECT ARRAY(SELECT ARRAY[key, state] FROM ({sql}) AS found (key, state))
        FROM unnest({arrays}) WITH ORDINALITY AS given ({names}, place) ORDER BY place
    """
