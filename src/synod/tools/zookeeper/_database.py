"""ZooKeeper's znodes and sessions, and the changes that its transactions make to them.

ZooKeeper writes a snapshot while it keeps applying transactions. The snapshot is therefore *fuzzy*: it has every
transaction up to the zxid in its name, and an arbitrary part of the following ones. Replaying those is still correct,
because a transaction holds its results (the new version, the parent's new counter) and no conditions. The last
transaction that writes a field decides its value, whatever the snapshot had.

So no change can fail here. In the middle of a replay, a znode may be missing or lack its parent.
"""

import struct
import zlib
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from synod.core.tree import CONTAINER, TTL, TTL_MS_MAX, ttl_of

from ._fields import AclEntry

ROOT: Final = b"/"

DIGEST_VERSION: Final = 2
"""The version of the digest that `Database.digest` computes. ZooKeeper has used it since 3.6."""

_DIGESTED: Final = struct.Struct(">qqqqqiiiq")


def parent_of(path: bytes) -> bytes:
    """Return the path of the parent. The root is its own parent."""
    return path.rpartition(b"/")[0] or ROOT


@dataclass(slots=True)
class Node:
    """A znode, with its fields in the order of a snapshot.

    `creates` is the number of children ever created, from which sequential names come. ZooKeeper stores it as
    `cversion`, and computes the `cversion` that clients see. `acl` is None if a fuzzy snapshot lacks the znode's ACL.
    """

    data: bytes | None
    acl: tuple[AclEntry, ...] | None
    czxid: int
    mzxid: int
    ctime: int
    mtime: int
    version: int
    creates: int
    aversion: int
    owner: int
    pzxid: int

    @property
    def lasting_owner(self) -> int | None:
        """The owner as synod stores it for a persistent, container or TTL znode; None for an ephemeral znode."""
        if self.owner in (0, CONTAINER) or ttl_of(self.owner):
            return self.owner
        if CONTAINER < self.owner <= CONTAINER + TTL_MS_MAX:  # how ZooKeeper 3.5.3 stored a TTL
            return TTL + self.owner - CONTAINER
        return None


class Digest(NamedTuple):
    """ZooKeeper's checksum of its whole tree after a transaction."""

    version: int
    value: int


@dataclass(slots=True)
class Database:
    """The state of a ZooKeeper server.

    Invariant: `_ephemerals` has the path of each ephemeral znode under its owner.
    """

    nodes: dict[bytes, Node] = field(default_factory=dict)
    sessions: set[int] = field(default_factory=set)
    _ephemerals: dict[int, set[bytes]] = field(default_factory=dict)

    def put(self, path: bytes, node: Node) -> None:
        """Add or replace a znode, without changing its parent."""
        self._remove(path)
        self.nodes[path] = node
        if node.lasting_owner is None:
            self._ephemerals.setdefault(node.owner, set()).add(path)

    def _remove(self, path: bytes) -> None:
        node = self.nodes.pop(path, None)
        if node is not None and node.lasting_owner is None:
            self._ephemerals[node.owner].discard(path)

    def create(self, path: bytes, node: Node, parent_creates: int) -> None:
        """Create a znode. If the snapshot already has it, the replay repeats its later changes too."""
        self.put(path, node)
        parent = self.nodes.get(parent_of(path))
        if parent is not None and parent_creates > parent.creates:
            parent.creates, parent.pzxid = parent_creates, node.czxid

    def delete(self, path: bytes, zxid: int) -> None:
        """Delete a znode. The snapshot may lack it, and still have its parent from before the deletion."""
        self._remove(path)
        parent = self.nodes.get(parent_of(path))
        if parent is not None:
            parent.pzxid = max(parent.pzxid, zxid)

    def set_data(self, path: bytes, data: bytes | None, *, version: int, zxid: int, time_ms: int) -> None:
        """Set the value of a znode."""
        node = self.nodes.get(path)
        if node is not None:
            node.data, node.version, node.mzxid, node.mtime = data, version, zxid, time_ms

    def set_acl(self, path: bytes, acl: tuple[AclEntry, ...], aversion: int) -> None:
        """Set the ACL of a znode."""
        node = self.nodes.get(path)
        if node is not None:
            node.acl, node.aversion = acl, aversion

    def close_session(self, session: int, zxid: int) -> None:
        """End a session, and delete its ephemeral znodes."""
        self.sessions.discard(session)
        for path in list(self._ephemerals.get(session, ())):
            self.delete(path, zxid)
        self._ephemerals.pop(session, None)

    def digest(self) -> Digest:
        """Compute the digest as ZooKeeper does. It covers paths, values and stats, but no ACLs."""
        total = 0
        for path, node in self.nodes.items():
            if not path.startswith(b"/zookeeper/"):
                stat = _DIGESTED.pack(
                    *(node.czxid, node.mzxid, node.pzxid, node.ctime, node.mtime),
                    *(node.version, node.creates, node.aversion, node.owner),
                )
                total += zlib.crc32((b"" if path == ROOT else path) + (node.data or b"") + stat)
        return Digest(DIGEST_VERSION, total)
