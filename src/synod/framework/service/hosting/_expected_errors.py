"""Keeps ordinary cancellations out of the error log of the ASGI server.

ASGI has one reliable way to abort a response that has begun: raise an exception. Servers log it as an error with a traceback,
and an error tracker would then report every click on a cancel button. So synod marks such an exception, logs one line of its
own, and filters the server's record out.

That line gives the reason, since the client of a canceled stream or background task cannot get an error status. Its
level is INFO if a request with `busy="replace"` caused the cancellation, and WARNING otherwise.
"""

import logging
from typing import Final

_MARK: Final = "_synod_expected"
_SERVER_LOGGERS: Final = ("uvicorn.error", "hypercorn.error", "_granian", "_granian.utils", "daphne.server")


def expected[E: Exception](error: E) -> E:
    """Mark an exception that is raised only to make the server close the connection, and return it."""
    setattr(error, _MARK, True)
    for name in _SERVER_LOGGERS:
        logging.getLogger(name).addFilter(_is_worth_logging)  # does nothing the second time
    return error


def _is_worth_logging(record: logging.LogRecord) -> bool:
    return not (record.exc_info and _is_expected(record.exc_info[1]))


def _is_expected(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):  # middleware with a task group has wrapped it
        return all(map(_is_expected, error.exceptions))
    return hasattr(error, _MARK)
