"""Checked transactions on a database: `synod.fenced` refuses writes of an instance that has lost its key.

Also applies a repeated write only once, and gives every repeat the answer of the first. Start with `_fenced`.
"""

from __future__ import annotations

from ._alembic import TABLES, include_name
from ._fenced import Fenced, fenced
from ._transaction import IdempotencyKeyReused
from ._write import Write

__all__ = ["TABLES", "Fenced", "IdempotencyKeyReused", "Write", "fenced", "include_name"]
