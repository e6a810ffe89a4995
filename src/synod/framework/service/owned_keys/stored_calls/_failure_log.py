"""Keeps a backlog of failing stored calls from flooding the log. Each call's record has its own error."""

from __future__ import annotations

import asyncio
from typing import Final

_INTERVAL_S: Final = 60.0


class FailureLog:
    """Allows one message per minute for each function and class of error."""

    def __init__(self) -> None:
        self._quiet_until: dict[tuple[str, type], float] = {}

    def allows(self, function: str, error: BaseException) -> bool:
        """Return whether to log this failure."""
        now, kind = asyncio.get_running_loop().time(), (function, type(error))
        if now < self._quiet_until.get(kind, now):
            return False
        self._quiet_until[kind] = now + _INTERVAL_S
        return True
