"""How the code of a transaction is stopped before its end."""

from __future__ import annotations

from typing import Final


class Restart(BaseException):
    """Unwinds a handler that will run again. It is no `Exception`, so that frameworks neither log it nor respond to it."""

    def __str__(self) -> str:
        return "this attempt of the transaction was rolled back, and its handler will run again"


ENDINGS: Final = (Exception, Restart, BaseExceptionGroup)
"""What a handler can raise because of its reads, unlike a cancellation or a signal. A task group wraps a `Restart`."""
