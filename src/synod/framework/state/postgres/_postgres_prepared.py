"""Lets a connection reuse the plan of a query that an SQL function receives as text.

The function `synod_v3_changed` (`_postgres_checks`) takes a query as an argument, and executes it. PostgreSQL plans that query in
every call, which costs several times as much as running it. So synod's connection pool prepares the query once per connection,
and passes the text `EXECUTE <name>` to the function instead.

Behind an external pooler such as PgBouncer, nothing may outlive a transaction. The pool then does not use this
module, and passes the query itself.

PostgreSQL plans a prepared query again by itself after ANALYZE, a new index, or another change of the schema.
"""

import hashlib
from collections import OrderedDict
from typing import Any, Final

PREPARED_MAX: Final = 64
"""The most prepared queries per connection, because each plan takes memory in the server. asyncpg keeps another 100 statements."""


class QueryText(str):
    """Marks a parameter of a statement as a query that an SQL function executes, so that the pool prepares that query.

    The query must have no parameters of its own. PostgreSQL then plans it only once, whereas it plans a prepared query with
    parameters again in each of its first five runs.
    """

    __slots__ = ()


class PreparedQueries:
    """The queries that are prepared on one connection. At `PREPARED_MAX`, a new query replaces the least recently used one."""

    def __init__(self) -> None:
        self._names: OrderedDict[QueryText, str] = OrderedDict()  # the least recently used query comes first

    async def command_for(self, connection: Any, query: QueryText) -> str:  # noqa: ANN401 -- asyncpg has no types
        """Return the `EXECUTE` command for a query. Prepare the query first, unless this connection already has it."""
        if query in self._names:
            self._names.move_to_end(query)
        else:
            await self._prepare(connection, query)
        return f"EXECUTE {self._names[query]}"

    async def _prepare(self, connection: Any, query: QueryText) -> None:  # noqa: ANN401 -- asyncpg has no types
        # The name is a hash of the query. So even if an undetected pooler sends the EXECUTE to another server connection,
        # the name cannot refer to a different query there.
        name = f"synod_{hashlib.sha256(query.encode()).hexdigest()[:32]}"
        script = f"PREPARE {name} AS {query}"
        if len(self._names) >= PREPARED_MAX:
            _, evicted_name = self._names.popitem(last=False)
            script = f"DEALLOCATE {evicted_name}; {script}"
        await connection.execute(script)
        self._names[query] = name
