"""How long a guarded command waits for its cell."""

import contextlib
from collections.abc import Callable
from typing import Final

CONNECT_S: Final = 10.0
"""Longest wait for the cell when the user gives no timeout; the wait for the lock itself has no limit then."""

REACH_S: Final = 1.0
"""Minimum time allowed for connecting, so that a free lock is acquired within any `--timeout`."""

RELEASE_S: Final = 5.0
"""Longest wait for the release of the lock. Longer than a failover, so that the next holder need not wait for the
lease."""

RELEASE_AFTER_LOSS_S: Final = 0.5
"""Longest wait for the release after a lost lease. The cell is unreachable then, and the lock expires automatically."""

type ExplainDelay = Callable[[str, float], contextlib.AbstractAsyncContextManager[None]]
"""Given the hosts and the timeout, surrounds the first connection attempt, and tells the user why that is slow."""


def wait_silently(_hosts: str, _timeout: float) -> contextlib.AbstractAsyncContextManager[None]:
    """Explain no delay."""
    return contextlib.nullcontext()
