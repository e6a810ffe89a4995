"""How an attempt of a transaction is stopped so that its handler can run again."""

from __future__ import annotations

from typing import Literal

from synod.framework.tables import Restart

__all__ = ["Reason", "Restart"]

Reason = Literal["contention", "conflict", "test"]
