"""Escapes control characters in log messages that name a key or a path. Callers choose those, and could forge log lines."""

import functools
import logging
from typing import Final

from synod.base import SynodError

_LOGGERS: Final = ("synod.service.requests", "synod.shards", "synod.state", "synod.stores")


def escape_request_logs() -> None:
    """Install the filter on the loggers that report on requests. A second call changes nothing."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_escape_arguments)


@functools.cache
def escape_logged_errors() -> None:
    """Escape the text of synod's exceptions when they are logged. A second call changes nothing.

    Servers, frameworks and applications log tracebacks through their own loggers and formatters. So this wraps the
    process's record factory, and changes the exception itself. The application's own exceptions stay as they are.
    """
    make_record = logging.getLogRecordFactory()

    def make_escaped_record(*args: object, **kwargs: object) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        _escape_errors(
            [
                record.msg,
                *(value for part in (record.args, record.exc_info) if isinstance(part, tuple) for value in part),
            ]
        )
        return record

    logging.setLogRecordFactory(make_escaped_record)


def _escape_errors(values: list[object]) -> None:
    """Escape synod's exceptions among these values, and among those that their tracebacks show."""
    seen: set[int] = set()
    while values:
        error = values.pop()
        if isinstance(error, BaseException) and id(error) not in seen:
            seen.add(id(error))
            values += [error.__cause__, error.__context__]
            if isinstance(error, BaseExceptionGroup):
                values += error.exceptions
            elif isinstance(error, SynodError) or type(error).__module__.startswith("synod."):
                error.args = tuple(_escaped(text) if isinstance(text, str) else text for text in error.args)


def _escape_arguments(record: logging.LogRecord) -> bool:
    if isinstance(record.args, tuple):
        record.args = tuple(map(_escaped, record.args))
    return True


def _escaped(value: object) -> object:
    text = str(value)
    return value if text.isprintable() else "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
