"""A znode, and the encoding of its stat for clients.

Read `Znode` first. `stat_bytes` encodes its fields as the 68 bytes of a stat.
"""

import struct
from typing import Final

from synod.base._internal import mark_acyclic

from ._acl import Acl

_PACK_STAT: Final = struct.Struct(">qqqqiiiqiiq").pack
"""czxid mzxid ctime mtime version cversion aversion ephemeralOwner dataLength numChildren pzxid."""

PLAIN_STAT: Final = "qqqqi16xi4xq"
"""The same for a plain znode (see `Znode.is_plain`). Fields that are 0 there are padding, which is faster to pack."""

STAT_BYTES: Final = 68
OWNER_AT: Final = 44
DATA_LENGTH_AT: Final = 52

CONTAINER: Final = -(1 << 63)
"""The owner of a container; no session has this id. Clients see 0."""

TTL: Final = -(1 << 56)
"""The owner of a znode with a time to live is this plus that time in milliseconds, as with ZooKeeper. Clients see 0."""

TTL_MS_MAX: Final = (1 << 40) - 1
"""Maximum time to live: 34 years. ZooKeeper has five bytes for it."""

NOT_QUEUED: Final = -1
"""The `second` of a TTL znode that is not in the queue of the `TtlIndex`."""

NO_NAMES: Final = b"\0\0\0\0"

_RECORD: Final = struct.Struct(">IiIqqqqqiqiq")
_INT32_SPAN: Final = 1 << 32
_INT32_HALF: Final = 1 << 31
_WRITTEN_BYTES: Final = 8


def ttl_of(owner: int) -> int:
    """The time to live in milliseconds that this owner stands for; 0 if it is another kind of owner."""
    return owner - TTL if TTL < owner <= TTL + TTL_MS_MAX else 0


def int32(value: int) -> int:
    """Wrap a value to a signed 32-bit integer, as Java's int does."""
    return (value + _INT32_HALF) % _INT32_SPAN - _INT32_HALF


class Znode:
    """A znode: a small value with children.

    Invariant: `children` is None or not empty, and its keys are the path objects of the children.
    Invariant: `owner` is 0, `CONTAINER`, or the id of a session whose `ephemerals` has `path`; for a `TtlZnode` see `TTL`.
    Invariant: `creates` is the number of children ever created here; sequential names use it.
    Invariant: `stat` and `listing` are None or the encoding of the current fields; `TreeState.touch` drops them.
    Invariant: `birth` is None or the encoding of czxid and ctime, which never change.

    `era` is the state's era at the last change, or -1 - era once the znode is deleted. `snap` is the last snapshot that
    includes it. `hash` is its part of the last digest.
    """

    __slots__ = (
        "acl",
        "aversion",
        "birth",
        "children",
        "creates",
        "ctime",
        "czxid",
        "data",
        "era",
        "hash",
        "listing",
        "mtime",
        "mzxid",
        "owner",
        "path",
        "pzxid",
        "snap",
        "stat",
        "version",
    )

    def __init__(
        self, path: bytes, data: bytes | None, acl: Acl, zxid: int, wall_ms: int, owner: int, era: int, snap: int
    ) -> None:
        self.path = path
        self.data = data
        self.acl = acl
        self.czxid = zxid
        self.mzxid = zxid
        self.pzxid = zxid
        self.ctime = wall_ms
        self.mtime = wall_ms
        self.version = 0
        self.creates = 0
        self.aversion = 0
        self.owner = owner
        self.children: dict[bytes, None] | None = None
        self.stat: bytes | None = None
        self.listing: bytes | None = None
        self.birth: tuple[bytes, bytes] | None = None
        self.era = era
        self.snap = snap
        self.hash = 0
        mark_acyclic(self)

    def is_plain(self) -> bool:
        """Whether it has no owner, and has never had a child or another ACL. Most znodes are like this."""
        return (
            self.creates == 0
            and self.owner == 0
            and self.aversion == 0
            and self.children is None
            and self.pzxid == self.czxid
        )

    def record(self) -> bytes:
        """Encode all replicated fields in a canonical form, for snapshots and digests."""
        return self.record_head() + (self.data or b"")

    def record_head(self) -> bytes:
        """Encode the record without the value, which is its last part."""
        data = self.data
        path, acl = self.path, self.acl.wire
        return (
            _RECORD.pack(
                len(path),
                -1 if data is None else len(data),
                len(acl),
                self.czxid,
                self.mzxid,
                self.pzxid,
                self.ctime,
                self.mtime,
                self.version,
                self.creates,
                self.aversion,
                self.owner,
            )
            + path
            + acl
        )


class TtlZnode(Znode):
    """A znode that is deleted once it has no children and its value has not been written for its time to live.

    Args:
        written_ms: the cell time of the last write. Cell time ignores periods without a quorum and wall clock jumps.

    `second` is the znode's position in the `TtlIndex`.
    """

    __slots__ = ("second", "written_ms")

    def __init__(
        self,
        path: bytes,
        data: bytes | None,
        acl: Acl,
        zxid: int,
        wall_ms: int,
        owner: int,
        era: int,
        snap: int,
        written_ms: int,
    ) -> None:
        super().__init__(path, data, acl, zxid, wall_ms, owner, era, snap)
        self.written_ms = written_ms
        self.second = NOT_QUEUED

    @property
    def due_ms(self) -> int:
        """Cell time at which its time to live is over."""
        return self.written_ms + ttl_of(self.owner)

    def record_head(self) -> bytes:
        """Encode the record without the value: `written_ms` comes right before that."""
        return super().record_head() + self.written_ms.to_bytes(_WRITTEN_BYTES, "big", signed=True)


def stat_bytes(node: Znode) -> bytes:
    """Encode the stat of a znode as clients see it. It is cached until the znode changes.

    cversion counts created and deleted children. The number of deletions is not stored: it is the number of created
    children that do not exist any more.
    """
    known = node.stat
    if known is not None:
        return known
    children = node.children
    count = 0 if children is None else len(children)
    data = node.data
    owner = node.owner
    stat: bytes = _PACK_STAT(
        node.czxid,
        node.mzxid,
        node.ctime,
        node.mtime,
        node.version,
        int32(2 * node.creates - count),
        node.aversion,
        max(0, owner),
        0 if data is None else len(data),
        count,
        node.pzxid,
    )
    node.stat = stat
    return stat


def birth(node: Znode) -> tuple[bytes, bytes]:
    """Encode the czxid and the ctime. They are cached permanently, since they never change."""
    known = node.birth
    if known is None:
        known = node.birth = (node.czxid.to_bytes(8, "big"), node.ctime.to_bytes(8, "big", signed=True))
    return known


def data_bytes(node: Znode) -> bytes:
    """Encode the value as the protocol does: length and bytes, or length -1 for null."""
    data = node.data
    if data is None:
        return b"\xff\xff\xff\xff"
    return len(data).to_bytes(4, "big") + data


def names_bytes(node: Znode) -> bytes:
    """Encode the sorted names of the children as the protocol does. They are cached until the children change.

    They are sorted because the order of a dict depends on the history of the replica.
    """
    if node.children is None:
        return NO_NAMES
    known = node.listing
    if known is not None:
        return known
    skip = 1 if node.path == b"/" else len(node.path) + 1
    parts = [len(node.children).to_bytes(4, "big")]
    for path in sorted(node.children):
        name = path[skip:]
        parts.append(len(name).to_bytes(4, "big"))
        parts.append(name)
    listing = b"".join(parts)
    node.listing = listing
    return listing


def unpack_record(record: bytes) -> tuple[bytes, bytes | None, bytes, tuple[int, ...], int] | None:
    """Decode a record as (path, data, ACL, numbers, cell time of the last write).

    The last is 0 unless the znode has a time to live. Returns None when lengths or owner are invalid.
    """
    if len(record) < _RECORD.size:
        return None
    fields = _RECORD.unpack_from(record)
    path_bytes, data_length, acl_bytes = fields[:3]
    owner = fields[-1]
    has_ttl = ttl_of(owner) > 0
    at = _RECORD.size
    end = at + path_bytes + acl_bytes + (_WRITTEN_BYTES if has_ttl else 0)
    if (
        data_length < -1
        or end + max(0, data_length) != len(record)
        or (owner < 0 and not has_ttl and owner != CONTAINER)
    ):
        return None
    path = record[at : at + path_bytes]
    acl = record[at + path_bytes : at + path_bytes + acl_bytes]
    data = None if data_length == -1 else record[end:]
    written_ms = int.from_bytes(record[end - _WRITTEN_BYTES : end], "big", signed=True) if has_ttl else 0
    return path, data, acl, fields[3:], written_ms
