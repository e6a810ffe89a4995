"""Deletes the TTL znodes that have expired by the wall clock, whatever the cell time is.

Cell time is one number for all znodes, so it cannot end one lifetime without shortening the others. A deletion can. Named nodes
use it at their start, and the clock of a test when it moves.
"""

import asyncio
import contextlib
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from synod.base import STATE_PATH, BadVersion, NoAuth, NoNode, NotEmpty
from synod.client import Cell
from synod.core.tree import Tree, TtlZnode, ttl_of

_DELETIONS_AT_ONCE: Final = 1_000
"""Well below the requests that a replica accepts from one connection."""

_SYSTEM_KEY: Final = re.compile(rb"(.*%s/system:[^/]+)/keys/[^/]+/[^/]+" % STATE_PATH.encode(), re.DOTALL)


class Expired(NamedTuple):
    """A znode as it was found. Unlike the znode itself, this may leave the replica's thread."""

    path: bytes
    version: int
    ttl_ms: int


def expired_znodes(tree: Tree, wall_ms: int) -> list[Expired]:
    """Return the znodes whose TTL has passed by the wall clock."""
    return [
        Expired(path, node.version, ttl_of(node.owner))
        for path, node in (tree.nodes.items() if tree.ttls.count else ())
        if isinstance(node, TtlZnode) and node.children is None and node.mtime + ttl_of(node.owner) <= wall_ms
    ]


def has_own_lifetime(tree: Tree, znode: Expired) -> bool:
    """Whether a znode is a key of a `DistributedSystem` whose lifetime is not the `state_ttl_s` that the system has recorded."""
    key = _SYSTEM_KEY.fullmatch(znode.path)
    return key is not None and tree.nodes[key[1]].data != b"%.13g s" % (znode.ttl_ms / 1000)


async def delete_znodes(client: Cell, znodes: Sequence[Expired]) -> None:
    """Delete the znodes that have not changed since they were found. Those that an ACL protects are left to cell time."""

    async def delete(znode: Expired) -> None:
        with contextlib.suppress(NoNode, BadVersion, NotEmpty, NoAuth):
            await client.delete(znode.path.decode(), version=znode.version)

    for start in range(0, len(znodes), _DELETIONS_AT_ONCE):
        await asyncio.gather(*map(delete, znodes[start : start + _DELETIONS_AT_ONCE]))
