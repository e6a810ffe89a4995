"""The memory that a replica must keep free, so that it can catch up from a peer's snapshot.

The replica loads that snapshot completely before it gives up its own state, because the snapshot may be invalid. So it briefly
holds the data twice. A limit that only fits its usual memory would kill it at every start after a long absence.

The need is estimated from the tree. The resident memory would not do: it includes the interpreter, the connections, and what
an earlier catch-up has left to the allocator.
"""

from typing import Final

from synod.base import is_compiled
from synod.core.replica import Replica
from synod.core.tree import Tree

_ZNODE_BYTES: Final = 370 if is_compiled() else 500
"""Memory of a loaded znode, without its path and value. `tracemalloc` shows 440 to 480, and about 130 less in the compiled build."""


def copy_bytes(tree: Tree) -> int:
    """Estimate the memory of a second copy of this tree."""
    return tree.znodes * _ZNODE_BYTES + tree.approximate_bytes


def catch_up_bytes(replica: Replica) -> int:
    """Estimate the additional memory for loading a peer's snapshot. The only member of a cell never loads one."""
    return copy_bytes(replica.tree) if len(replica.configuration.members) > 1 else 0
