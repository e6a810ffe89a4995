"""Fenced database transactions: `synod.fenced` rejects the writes of an instance that has lost its key.

It also applies a retried write only once, and returns the first attempt's result to every retry. Start with `_fenced`.
"""

from synod.framework._errors import IdempotencyKeyReused

from ._alembic import TABLES, include_name
from ._fenced import Fenced, fenced
from ._write import Write

__all__ = ["TABLES", "Fenced", "IdempotencyKeyReused", "Write", "fenced", "include_name"]
