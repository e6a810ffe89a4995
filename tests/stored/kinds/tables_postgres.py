"""Tables in PostgreSQL."""

from stored.kinds import tables


class Tables(tables.Tables):
    is_in_postgres = True
