"""Fenced database transactions: `synod.fenced` rejects the writes of an instance that has lost its key.

It also applies a retried write only once, and returns the first attempt's result to every retry. Start with `_fenced`.
"""

lazy from synod.framework._errors import IdempotencyKeyReused

lazy from ._alembic import TABLES, include_name
lazy from ._fenced import Fenced, fenced
lazy from ._write import Write

__all__ = ["TABLES", "Fenced", "IdempotencyKeyReused", "Write", "fenced", "include_name"]
