"""Escapes control characters in log messages that name a key or a path. Callers choose those, and could forge log lines."""

from __future__ import annotations

import logging
from typing import Final

_LOGGERS: Final = (
    "synod.state",
    "synod.stores",
    "synod.service._streams",
    "synod.service._unfenced",
    "synod.service._unprotected",
    "synod.service._write",
    "synod.shards._ending",
    "synod.shards._shard",
)


def escape_request_logs() -> None:
    """Install the filter on the loggers that report on requests. A second call changes nothing."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_escape_arguments)


def _escape_arguments(record: logging.LogRecord) -> bool:
    if isinstance(record.args, tuple):
        record.args = tuple(map(_escaped, record.args))
    return True


def _escaped(value: object) -> object:
    text = str(value)
    return value if text.isprintable() else "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
