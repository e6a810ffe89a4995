"""`mark_acyclic`: hides a replica's data from Python's cycle collector.

A collection visits every object and every item of a container, which takes almost half a second for a million znodes. The core
therefore marks whatever grows with the data. A process that only runs a replica untracks the marked objects: see `server/_gc.py`.
In any other process, a mark has no effect. It never changes what the core computes.
"""

from collections.abc import Callable
from gc import is_tracked

_untrack: Callable[[object], None] | None = None


def mark_acyclic(data: object) -> None:
    """Declare that this object will not be part of a cycle when it becomes garbage, so that reference counting frees it.

    The mark does not cover the objects that it refers to.
    """
    if _untrack is not None and is_tracked(data):
        _untrack(data)


def untrack_with(untrack: Callable[[object], None] | None) -> None:
    """Set the function that hides a marked object from the collector, for the whole process."""
    global _untrack
    _untrack = untrack
