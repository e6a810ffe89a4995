"""Warns if a lock shares its path with a lock of another library, whose znodes it does not wait for."""

from __future__ import annotations

import functools
import logging
import re
from typing import Final

from synod.base import LOCK_MARK

_log = logging.getLogger("synod.client")

_CONTENDER: Final = re.compile(r"((lock|latch|lease|read|write|^x-\d+)-|\bn_|__READ__|__WRIT__)-?\d{10}$|^leases$")
"""The end of a contender's name in Curator, the Go client and ZooKeeper's own recipes, or the directory of Curator's
semaphores. Other children are not reported, because a lock's directory may also hold data."""


def warn_of_foreign_contenders(path: str, names: list[str]) -> None:
    """Log a warning, once per path, if a child of a lock's directory belongs to another library's lock."""
    if any(LOCK_MARK not in name and _CONTENDER.search(name) for name in names):
        _warn_once(path)


@functools.lru_cache(maxsize=1024)
def _warn_once(path: str) -> None:
    _log.warning(
        "Another library or a Curator client also uses the lock %s. synod does not wait for their locks, so both can "
        "hold it at the same time. Use one library for all clients of this lock.",
        path,
    )
