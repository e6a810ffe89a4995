"""The replica's recent log lines, for operators: elections, membership changes, broken locks and disk problems."""

import contextlib
import logging
from collections import deque
from collections.abc import Iterator
from typing import Final, Self

from ._authorized_view import Document

EVENTS_MAX: Final = 50


class LogEvents(logging.Handler):
    """A logging handler that keeps the most recent lines in memory."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self._kept: deque[Document] = deque(maxlen=EVENTS_MAX)

    @contextlib.contextmanager
    def following(self, log: logging.Logger) -> Iterator[Self]:
        """Keep the lines of a log until the end of the block: a process may run several replicas, one after the other."""
        log.addHandler(self)
        try:
            yield self
        finally:
            log.removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Keep a line."""
        at_ms = round(1_000 * record.created)
        self._kept.appendleft({"at_ms": at_ms, "text": record.getMessage(), "is_bad": record.levelno > logging.INFO})

    def latest(self, count: int) -> list[Document]:
        """Return the latest lines, the newest first."""
        return list(self._kept)[:count]
