"""How an attempt of a transaction is stopped so that its handler can run again."""

from __future__ import annotations

from typing import Literal

Reason = Literal["contention", "conflict", "test"]


class Restart(BaseException):
    """Unwinds a handler that will run again. It is no `Exception`, so that frameworks neither log it nor respond to it."""

    def __str__(self) -> str:
        return "this attempt of the transaction was rolled back, and its handler will run again"
