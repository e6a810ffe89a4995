"""Keep tests independent of a stalled worker, and stall one on purpose: `pytest --stall 3.5`.

A service's session lasts 4 s by default. Several workers share two cores, so a worker sometimes stands still for 3 s, and the
services of whichever test is running would lose their keys. Other clients have sessions of 10 s, which last through 7 s.
"""

import ctypes
import gc

import pytest

from synod.client.connection._clock import is_simulated
from synod.framework.service.instance import _instance
from synod.framework.shards import Execution

LONG_SESSION_MS = 60_000
"""The longest session that a cell grants by default."""

FULL_COLLECTION_AFTER = 30
"""Collections of the middle generation after which a full one is due."""


def collect_between_tests() -> None:
    """Run a full garbage collection if one is due, so that the next test need not.

    On a busy machine it stalls a worker for about a second, which is all the time that an instance has to connect to
    another. Only a test that keeps millions of objects still gets a full collection while it runs.
    """
    young, middle, _ = gc.get_threshold()
    gc.set_threshold(young, middle, 10 * FULL_COLLECTION_AFTER)
    if gc.get_count()[2] >= FULL_COLLECTION_AFTER:
        gc.collect()


class _Default(int):
    """Tells the default timeout from an equal one that a test has chosen."""


def lengthen_sessions(patch: pytest.MonkeyPatch) -> None:
    """Give the services of this process a long session, unless they run in virtual time or have a `session_timeout_ms`."""
    connect = _instance.connect_or_local

    def connect_patiently(hosts, **options):
        if isinstance(options.get("session_timeout_ms"), _Default) and not is_simulated():
            options["session_timeout_ms"] = LONG_SESSION_MS
        return connect(hosts, **options)

    patch.setattr(_instance, "SESSION_MS", _Default(_instance.SESSION_MS))
    patch.setattr(_instance, "connect_or_local", connect_patiently)


def stall_first_handler(patch: pytest.MonkeyPatch, seconds: float) -> None:
    """Stop all threads once, as a long garbage collection does, when the first handler gets its key."""
    start = Execution.__init__

    def start_and_stall(*arguments):
        patch.setattr(Execution, "__init__", start)
        start(*arguments)
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))  # keeps the interpreter's lock

    patch.setattr(Execution, "__init__", start_and_stall)
