"""Keeps the plans of statements independent of the planner's statistics, which lag behind the tables.

the planner believes that          and would                                            unless
---------------------------------  ---------------------------------------------------  -----------------------
a service has hardly any rows      read them all for `name = $1 AND id = ANY ($2)`      `rows_among` finds them
a table is tiny                    cache a plan that reads it all, however it grows     `enable_seqscan` is off
a query matches a share of a table compile it, which takes far longer than running it   `jit` is off

The settings belong to the connection. Planning each run would cost more than the read, and a function with these
settings needs a privilege.
"""

from typing import Final

PLANNER_SETTINGS: Final = {"enable_seqscan": "off", "jit": "off"}
"""For synod's own connections. The URL can override them."""


def rows_among(table: str, column: str, array: str, *, where: str = "true", lock: str = "") -> str:
    """Return an item of FROM: for each value of an array, the row of the service `$1` that has it in `column`, if any.

    Each value is one search of the primary key, because OFFSET keeps the planner from choosing another join. The subquery
    hides the length of the array, for which it would otherwise plan each run anew.
    """
    return f"""(
        unnest((SELECT {array})) AS wanted CROSS JOIN LATERAL (
            SELECT ctid AS address, * FROM {table} WHERE name = (SELECT $1::text) AND {column} = wanted AND {where}
            OFFSET 0 {lock}
        ) AS found
    )"""
