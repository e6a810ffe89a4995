"""Gives each line of a log its priority in systemd's journal, so that `journalctl -p warning` finds it.

The journal takes the priority from a prefix such as `<4>`, and removes the prefix, so a line of JSON stays one. Each line
is an entry of its own. systemd puts the device and inode of the journal's stream into `JOURNAL_STREAM`. A child whose output
goes to a pipe or a file inherits the variable too, so only a stream that matches it gets prefixes.
"""

import contextlib
import logging
import os
import re
import sys
import traceback
import warnings
from types import TracebackType
from typing import Final, TextIO

from .log_writer import write_log

_PRIORITIES: Final = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}
"""The priorities of syslog, by the lowest level that gets each one."""
_DEBUG_PRIORITY: Final = 7


def is_journal(stream: TextIO) -> bool:
    """Whether a stream leads directly to the journal."""
    named = os.environ.get("JOURNAL_STREAM")
    if not named:
        return False
    try:
        status = os.fstat(stream.fileno())
    except AttributeError, OSError, ValueError:  # the stream is closed, or not a file
        return False
    return named == f"{status.st_dev}:{status.st_ino}"


def with_priority(text: str, level: int, stream: TextIO) -> str:
    """Prefix each line with the priority of a logging level, if the stream is the journal and the text has no priority."""
    if not is_journal(stream) or re.match("<[0-7]>", text):
        return text
    priority = next((priority for lowest, priority in _PRIORITIES.items() if level >= lowest), _DEBUG_PRIORITY)
    return "\n".join(f"<{priority}>{line}" if line else "" for line in text.split("\n"))


def write_stderr(text: str, level: int) -> None:
    """Write complete lines to stderr, unless it is closed."""
    with contextlib.suppress(OSError):
        write_log(sys.stderr, with_priority(text, level, sys.stderr))


class _PriorityFormatter(logging.Formatter):
    """Adds priorities to the format that a handler had."""

    def __init__(self, handler: logging.StreamHandler[TextIO]) -> None:
        super().__init__()
        self._handler = handler
        self._original = handler.formatter or logging.Formatter()

    def format(self, record: logging.LogRecord) -> str:
        """Format a record, including its traceback."""
        return with_priority(self._original.format(record), record.levelno, self._handler.stream)


def add_priorities(*handlers: logging.Handler | None) -> None:
    """Let those of the handlers that write to the journal add priorities. Set their formatters first."""
    for handler in handlers:
        if not isinstance(handler, logging.StreamHandler) or isinstance(handler.formatter, _PriorityFormatter):
            continue
        if is_journal(handler.stream):
            handler.setFormatter(_PriorityFormatter(handler))


def add_default_priorities() -> None:
    """Add priorities to what Python itself prints: records without a handler, warnings, and an uncaught exception."""
    if is_journal(sys.stderr):
        add_priorities(logging.lastResort)
        warnings.showwarning = _show_warning
        if sys.excepthook is sys.__excepthook__:  # an error tracker may have been started before synod
            sys.excepthook = _show_exception


def _show_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: TextIO | None = None,
    line: str | None = None,
) -> None:
    text, stream = warnings.formatwarning(message, category, filename, lineno, line), file or sys.stderr
    with contextlib.suppress(OSError):
        write_log(stream, with_priority(text, logging.WARNING, stream))


def _show_exception(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    write_stderr("".join(traceback.format_exception(kind, error, trace)), logging.ERROR)
