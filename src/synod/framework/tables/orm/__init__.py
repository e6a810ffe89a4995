"""Keeps what an attempt writes through Django's ORM uncommitted, so that a lost attempt leaves no row.

    `_held_sql`          decides what happens to each statement, commit and hook of an attempt
    `_held_transaction`  one open transaction of one database
    `_instances`         rolls back the model instances that a transaction function was given
    `_sqlite`            lock waits, foreign keys and IDs in SQLite
    `_statements`        recognizes writes, and checks deferred constraints

Start with `HeldSql`. `service.adapters` has the patches that call it. This package does not import Django.
"""

lazy from ._held_sql import CURRENT_SQL, HeldSql, Hook
lazy from ._held_transaction import HeldTransaction, Twin
lazy from ._instances import Instances
lazy from ._sqlite import prepare_sqlite

__all__ = ["CURRENT_SQL", "HeldSql", "HeldTransaction", "Hook", "Instances", "Twin", "prepare_sqlite"]
