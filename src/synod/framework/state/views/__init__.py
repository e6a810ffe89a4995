"""`Service.view`: queries over the states of many keys.

subject                                 module
--------------------------------------  --------------------------------------
a view's declaration and queries        `_view_query`
its SQLite copy of a state in the cell  `_view_sqlite`, `_view_tables`
its queries on a state in PostgreSQL    `_view_postgres`, `_view_postgres_sql`
"""

from __future__ import annotations

from ._view_postgres import PostgresViews
from ._view_query import Query, Views, ViewSpec, cursor_of
from ._view_sqlite import SqliteViews

__all__ = ["PostgresViews", "Query", "SqliteViews", "ViewSpec", "Views", "cursor_of"]
