"""How an engine tells the user about its work without printing."""

from collections.abc import Callable
from typing import Self

type Report = Callable[[str], None]
"""Takes one message. A `progress` message replaces the previous one, and an empty one erases it."""


class Message(str):
    """A sentence for a `Report` that has another logging level than a warning."""

    level: int

    def __new__(cls, text: str, level: int) -> Self:
        message = super().__new__(cls, text)
        message.level = level
        return message
