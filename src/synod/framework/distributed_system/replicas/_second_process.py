"""Tells a process that another process of this machine runs private nodes with the same names.

Each process holds one of a few names that the operating system frees when the process ends, so a crash leaves nothing
behind. There are several names, so that a third process still finds the second after the first has ended.
"""

import contextlib
import hashlib
import logging
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from synod.runtime.forks import after_fork_in_child, notice_fork
from synod.runtime.platform import claim_name

_log = logging.getLogger("synod.service")

HOW_TO_SHARE: Final = (
    "To share values and locks between processes, run `synod up`, set SYNOD_CELL in each process to the addresses that "
    "it prints, and pass no data_dir."
)

_CLAIMS_MAX: Final = 4
"""For one set of nodes. Further processes get the warning too, but hold no name."""


class _Claims:
    """The names that this process holds. Its systems with the same nodes share one."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._systems: Counter[str] = Counter()
        self._releases: dict[str, Callable[[], None]] = {}

    def enter(self, key: str) -> bool:
        """Count a system. Returns whether it is the first of this process, and another process has the same nodes."""
        notice_fork()
        with self._mutex:
            self._systems[key] += 1
            if self._systems[key] > 1:
                return False
            is_second = False
            with contextlib.suppress(OSError):  # this operating system cannot tell
                for number in range(_CLAIMS_MAX):
                    if (release := claim_name(f"synod-nodes-{key}-{number}")) is None:
                        is_second = True
                    elif self._releases.setdefault(key, release) is not release:
                        release()
            return is_second

    def leave(self, key: str) -> None:
        """Free the name after the last system with these nodes has closed."""
        notice_fork()
        with self._mutex:
            self._systems -= Counter([key])
            if key not in self._systems and key in self._releases:
                self._releases.pop(key)()

    def forget(self) -> None:
        """Close a forked child's copies, which would hold the names after the parent's nodes have stopped."""
        self._mutex = threading.Lock()
        self._systems.clear()
        while self._releases:
            self._releases.popitem()[1]()


_claims: Final = _Claims()
after_fork_in_child(_claims.forget)


@contextlib.contextmanager
def announced(names: Sequence[str]) -> Iterator[None]:
    """Let other processes see that these nodes run during the block, and warn if another process runs them already."""
    if "PYTEST_CURRENT_TEST" in os.environ:  # parallel tests are meant to share nothing
        yield
        return
    key = hashlib.sha256(ascii(sorted(names)).encode()).hexdigest()[:16]
    if _claims.enter(key):
        _log.warning(
            "another process on this machine also runs the nodes %s. Each process has its own copy of the nodes, so "
            "the two share neither values nor locks. %s If they should be separate, pass join=False.",
            ", ".join(names),
            HOW_TO_SHARE,
        )
    try:
        yield
    finally:
        _claims.leave(key)
