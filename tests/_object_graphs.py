"""What Python's cycle collector sees of an object and of everything that it refers to."""

import contextlib
import gc
from collections.abc import Iterator
from types import BuiltinFunctionType, FunctionType, ModuleType

from synod.base._internal import untrack_with
from synod.runtime.platform import gc_untracker

_PROGRAM = (type, ModuleType, FunctionType, BuiltinFunctionType)
"""These lead to the whole process, and are never garbage."""


def reachable(*roots: object) -> dict[int, object]:
    """Return the objects that the roots refer to, directly or not, by their IDs. A root is among them only if it is referred to."""
    found: dict[int, object] = {}
    waiting = list(roots)
    while waiting:
        for other in gc.get_referents(waiting.pop()):
            if id(other) not in found and not isinstance(other, _PROGRAM):
                found[id(other)] = other
                waiting.append(other)
    return found


def references_to_follow(*roots: object) -> int:
    """Return how many references a full collection follows from these objects. Its pause is in proportion to that."""
    gc.collect()  # it untracks tuples of plain values
    visible = {id(one) for one in gc.get_objects()}
    return sum(len(gc.get_referents(one)) for key, one in reachable(*roots).items() if key in visible)


@contextlib.contextmanager
def untracking() -> Iterator[list[object]]:
    """Hide marked objects from the collector, as a replica's process does. Yields the list of those objects."""
    marked: list[object] = []
    untrack = gc_untracker()

    def record(data: object) -> None:
        marked.append(data)
        untrack(data)

    untrack_with(record)
    try:
        yield marked
    finally:
        untrack_with(None)


def in_cycles(objects: list[object]) -> list[object]:
    """Return the objects that lead back to themselves."""
    return [one for key, one in {id(one): one for one in objects}.items() if key in reachable(one)]
