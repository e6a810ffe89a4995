"""Keeps what an attempt writes through Django's ORM uncommitted, so that a lost attempt leaves no row.

    `_held_sql`          decides what happens to each statement, commit and hook of an attempt
    `_held_transaction`  one open transaction of one database
    `_statements`        recognizes writes, and checks deferred constraints

Start with `HeldSql`. `service.adapters` has the patches that call it. This package does not import Django.
"""

from __future__ import annotations

from ._held_sql import CURRENT_SQL, HeldSql, Hook
from ._held_transaction import HeldTransaction, Twin

__all__ = ["CURRENT_SQL", "HeldSql", "HeldTransaction", "Hook", "Twin"]
