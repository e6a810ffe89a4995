"""Report the log records of `synod.jobs` like the other messages of a command."""

import contextlib
import logging
import traceback
from collections.abc import Iterator

from synod.runtime import background
from synod.tools.common import Message, Report

from ._job_names import shown


class _Log(logging.Handler):
    """A logging handler that reports each record as a sentence."""

    def __init__(self, warn: Report) -> None:
        super().__init__()
        self._warn = warn

    def emit(self, record: logging.LogRecord) -> None:
        """Report a record."""
        text = record.getMessage()
        error = record.exc_info[1] if record.exc_info else None
        if error is not None:
            text += f": {type(error).__name__}: {error}"
            if record.name == background.log.name:
                text += "\n" + "".join(traceback.format_exception(error))
        self._warn(Message(shown(text), record.levelno))


@contextlib.contextmanager
def report_job_log(warn: Report) -> Iterator[None]:
    """Report the log of `synod.jobs`, and failures of background work, while the body runs."""
    logger, handler = logging.getLogger("synod.jobs"), _Log(warn)
    level, propagate = logger.level, logger.propagate
    logger.setLevel(logging.INFO)
    logger.propagate = False
    logger.addHandler(handler)
    background.log.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        background.log.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagate
