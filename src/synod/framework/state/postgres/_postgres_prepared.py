"""Lets a session keep the plan of a query that an SQL function receives as text.

A function plans such a text in every call, which costs the server several times as much as running it. So the pool prepares the
query on the connection, and passes `EXECUTE name` in its place. Behind a pooler, where nothing may outlive a transaction, the pool
passes the query itself.

PostgreSQL plans a prepared query again by itself after ANALYZE, a new index, or another change of the schema.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from typing import Any, Final

PREPARED_MAX: Final = 64
"""Per connection, because each plan takes memory in the server. asyncpg keeps another 100 statements."""


class QueryText(str):
    """A parameter whose value is a query that a function executes.

    The query must have no parameters of its own. It then gets one plan, instead of a custom plan for each of its first five runs.
    """

    __slots__ = ()


class PreparedQueries:
    """The queries that are prepared on one connection. A new query replaces the least recently used one."""

    def __init__(self) -> None:
        self._names: OrderedDict[QueryText, str] = OrderedDict()

    async def command_for(self, connection: Any, query: QueryText) -> str:  # noqa: ANN401 -- asyncpg has no types
        """Return the command that runs a query, which is prepared first if necessary."""
        if query in self._names:
            self._names.move_to_end(query)
        else:
            # With a hash as its name, no other query can run in its place, even behind a pooler that was not detected.
            name = f"synod_{hashlib.sha256(query.encode()).hexdigest()[:32]}"
            script = f"PREPARE {name} AS {query}"
            if len(self._names) >= PREPARED_MAX:
                script = f"DEALLOCATE {self._names.popitem(last=False)[1]}; {script}"
            await connection.execute(script)
            self._names[query] = name
        return f"EXECUTE {self._names[query]}"
