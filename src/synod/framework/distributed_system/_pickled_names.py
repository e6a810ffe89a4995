"""Keeps the module names that pickles contain, so that this release and 0.4.0 load each other's pickles.

A pickle names the module of each class, and task queues carry pickles between releases during an upgrade. So the classes
below keep their `__module__` in `synod.framework.service.request_locks`. Each of those names is an alias of the module that
defines the class today, because `typing.get_type_hints` and `inspect` look there too. A process that has not imported this
package finds a small module under the old name, which imports it.
"""

from __future__ import annotations

import sys

from synod.framework._pickled_names import set_module

from .locks import LockInfo, LockTable
from .nodes import Node, NodeError, NodeFailed, NodeLost, NodeRefused, NodeTable, NodeUnreachable
from .requests import Request, RequestOutcome

_CLASSES: dict[str, tuple[type, ...]] = {
    "_dispatch": (Request, RequestOutcome),
    "_lock_table": (LockInfo, LockTable),
    "_nodes": (Node, NodeTable),
    "_sender": (NodeError, NodeFailed, NodeLost, NodeRefused, NodeUnreachable),
}


def keep_pickled_names() -> None:
    """Give the classes their released module names. The classes of one name must be defined in one module."""
    for name, classes in _CLASSES.items():
        released = f"synod.framework.service.request_locks.{name}"
        (current,) = {kind.__module__ for kind in classes}
        sys.modules[released] = sys.modules[current]
        for kind in classes:
            set_module(kind, released)
