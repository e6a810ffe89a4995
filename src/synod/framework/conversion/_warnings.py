"""Reports what a conversion cannot preserve. Such values are converted with a warning."""

import functools
import logging

_log = logging.getLogger("synod.state")


@functools.lru_cache(maxsize=4096)  # more fields than an application has
def warn_once(owner: object, field: str, problem: str) -> None:
    """Log a problem with a field of a class, or with an argument of a function. No part may contain a value."""
    _log.warning("%s.%s %s.", getattr(owner, "__name__", owner), field, problem)
