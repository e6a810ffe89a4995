"""The replica's recent log lines, for operators: elections, membership changes, broken locks and disk problems."""

import contextlib
import logging
from collections import deque
from collections.abc import Iterator
from typing import Final, Self

from ._authorized_view import Document

EVENTS_MAX: Final = 50


class LogEvents:
    """A logging filter that keeps the most recent lines in memory.

    A handler would turn off `logging.lastResort`, which prints the replica's warnings in a program that configures no logging.
    """

    def __init__(self) -> None:
        self._kept: deque[Document] = deque(maxlen=EVENTS_MAX)

    @contextlib.contextmanager
    def following(self, log: logging.Logger) -> Iterator[Self]:
        """Keep the lines of a log until the end of the block: a process may run several replicas, one after the other."""
        log.addFilter(self)
        try:
            yield self
        finally:
            log.removeFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        """Keep a line, and let it pass."""
        if record.levelno >= logging.INFO:
            at_ms, is_bad = round(1_000 * record.created), record.levelno > logging.INFO
            self._kept.appendleft({"at_ms": at_ms, "text": record.getMessage(), "is_bad": is_bad})
        return True

    def latest(self, count: int) -> list[Document]:
        """Return the latest lines, the newest first."""
        return list(self._kept)[:count]
