"""Runs the queries of `queries` on a state in PostgreSQL. An instance imports this package only for a database URL.

`_view_postgres` runs the queries, `_view_postgres_sql` has their SQL, and `_view_postgres_statements` sends it.
`_view_postgres_schema` creates their functions and indexes, and `_view_postgres_upkeep` decides when.
`_misjudged_values` finds the values that the indexes of 0.11.0 cannot serve.
"""

lazy from ._view_postgres import PostgresViews

__all__ = ["PostgresViews"]
