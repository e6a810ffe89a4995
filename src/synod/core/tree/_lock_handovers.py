"""When each holder of a lock got it, if it had to wait.

A client creates its znode when it joins a lock's queue, and writes nothing when its turn comes. So the znode's age includes
the wait, and an operator would take a holder that has just begun for one that is stuck.

The times are local to each replica. No reply, digest or snapshot depends on them, so a replica knows only the handovers
after the snapshot that it has started from. A holder without a time here is shown with the age of its znode.
"""

from itertools import islice
from operator import itemgetter
from typing import Final

from synod.base import LEASE_MARK, READ_LOCK_MARK

from ._lost_locks import NUMBER_BYTES
from ._znode import Znode

QUEUE_MAX: Final = 2_000
"""The handovers of a longer queue are not recorded. To find the first key of a dict, Python passes over the deleted ones,
so emptying a huge queue would take quadratic time."""

HOLDERS_MAX: Final = 100
"""Maximum number of children that are searched for the holders, because a lock may have very many readers."""

_SHARED_MARKS: Final = (READ_LOCK_MARK.encode(), LEASE_MARK.encode())

_NUMBER_OF: Final = itemgetter(slice(-NUMBER_BYTES, None))


class Handovers:
    """The wall times at which waiting clients have become holders.

    Invariant: `acquired_ms` has only the paths of existing ephemerals.
    """

    __slots__ = ("acquired_ms",)

    def __init__(self) -> None:
        self.acquired_ms: dict[bytes, int] = {}

    def deleted(self, path: bytes, parent: Znode, nodes: dict[bytes, Znode], at_ms: int) -> None:
        """Record which clients hold a lock because an ephemeral is gone. Call this once its deletion is final."""
        self.acquired_ms.pop(path, None)
        children = parent.children
        if children is None or len(children) > QUEUE_MAX or not _is_numbered(path):
            return
        for holder in _holders(children, nodes):
            was_behind = holder[-NUMBER_BYTES:] > path[-NUMBER_BYTES:]
            if was_behind and not (_is_shared(holder) and _is_shared(path)):
                self.acquired_ms[holder] = at_ms


def _holders(children: dict[bytes, None], nodes: dict[bytes, Znode]) -> list[bytes]:
    """Return the first contender, or the shared ones before the first exclusive one."""
    readers: list[bytes] = []
    # Children are only roughly in order of creation: a refused transaction or a snapshot can move one.
    for path in sorted(islice(children, HOLDERS_MAX), key=_NUMBER_OF):
        if nodes[path].owner <= 0 or not _is_numbered(path):
            continue  # such as the directory of a nested lock
        if not _is_shared(path):
            return readers or [path]
        readers.append(path)
    return readers


def _is_numbered(path: bytes) -> bool:
    return path[-NUMBER_BYTES:].isdigit()


def _is_shared(path: bytes) -> bool:
    return path[:-NUMBER_BYTES].endswith(_SHARED_MARKS)
