"""Logs a warning about a class once in each process."""

import functools
import logging

_log = logging.getLogger("synod.state")


@functools.lru_cache(maxsize=1024)
def warn_once(message: str) -> None:
    """Log a warning about a class. It names no key, so that a process logs it once."""
    _log.warning("%s", message)
