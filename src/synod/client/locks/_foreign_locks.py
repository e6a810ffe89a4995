"""Refuses a lock that shares its path with a lock of another library, because the two would not exclude each other."""

import re
from typing import Final

from synod.base import UserError

_CONTENDER: Final = re.compile(
    r"_c_[0-9a-f-]+-(lock-|latch-|lease-|n_|__READ__|__WRIT__)-?\d{10}"  # Curator and the Go client
    r"|x-\d+-\d{10}"  # the lock of ZooKeeper's own recipes
    r"|((lock|read|write)-|n_)0\d{9}"  # the recipes in ZooKeeper's manual. A Unix time does not begin with 0.
)
"""A whole name, because a lock's directory may also hold data and the directories of other locks."""

_SEMAPHORE_DIRECTORIES: Final = frozenset({"leases", "locks"})
"""Curator's semaphores, and its locks that are not reentrant, have both."""


def refuse_foreign_contenders(path: str, names: list[str]) -> None:
    """Raise `UserError` if a child of a lock's directory belongs to another library's lock."""
    if any(map(_CONTENDER.fullmatch, names)) or _SEMAPHORE_DIRECTORIES.issubset(names):
        raise UserError(
            f"Curator or another library also uses the lock {path}, and its locks and synod's do not exclude each other. "
            "Nothing is held. Use one library for all clients of this lock, or choose another path."
        )
