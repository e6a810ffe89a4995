"""The tree that replicas use: `PlainTree` plus fast paths for the requests that make up nearly all load.

A fast path handles a request only in the common case, and must then behave exactly like `PlainTree`. Everything else
falls back to `PlainTree`.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from synod.base._internal import mark_acyclic, next_version
from synod.wire import (
    OK,
    OP_CREATE,
    OP_CREATE2,
    OP_DELETE,
    OP_EXISTS,
    OP_GET_CHILDREN,
    OP_GET_CHILDREN2,
    OP_GET_DATA,
    OP_SET_DATA,
    PERM_CREATE,
    PERM_DELETE,
    PERM_READ,
    PERM_WRITE,
    VALUE_BYTES_MAX,
)

from ._acl import OPEN_ACL, OPEN_WIRE
from ._batch import FEATURE_LEVEL
from ._limits import SEQUENCE_MAX
from ._multi import set_all
from ._paths import ROOT
from ._reads import SHARED_BYTES
from ._scanner import Scanner, int32_at, int32_bytes, three_int32_at
from ._session import Session
from ._state import SPECIAL
from ._tree import PACK_REPLY, PlainTree, Sink
from ._watches import CHILD, DATA, Outputs
from ._znode import PLAIN_STAT, STAT_BYTES, Znode, names_bytes, stat_bytes

if TYPE_CHECKING:
    from mypy_extensions import i64

_PACK_PLAIN_SET_REPLY: Final = struct.Struct(">iiq4x" + PLAIN_STAT).pack
_PACK_PATH_REPLY: Final = struct.Struct(">iiq4xi").pack
_SET_REPLY_BYTES: Final = 16 + STAT_BYTES
_OK_BYTES: Final = OK.to_bytes(4, "big")

_OPEN_WIRE_BYTES: Final = len(OPEN_WIRE)
_PLAIN: Final = bytes(c for c in range(0x20, 0x7F) if c != 0x2F)
"""A name of these characters is valid, unless it is `.` or `..`."""
_CREATES: Final = (OP_CREATE, OP_CREATE2)
_GET_CHILDREN: Final = (OP_GET_CHILDREN, OP_GET_CHILDREN2)
_DOTS: Final = (b"", b".", b"..")
_Z: Final = b"z"[0]


class Tree(PlainTree):
    """The replicated state machine of one replica, with fast paths. `PlainTree` defines its behavior."""

    __slots__ = ("_ok", "_ok_zxid")

    def __init__(self, *, zxid: int = 0, configuration: bytes = b"", supported_level: int = FEATURE_LEVEL) -> None:
        super().__init__(zxid=zxid, configuration=configuration, supported_level=supported_level)
        self._ok_zxid = -1
        self._ok = b""  # zxid and error code of a successful reply at `_ok_zxid`

    @classmethod
    def restore(cls, chunks: Iterable[bytes], supported_level: int = FEATURE_LEVEL) -> Tree:
        """Load the state of a snapshot.

        Raises:
            Corruption: the snapshot is damaged or incomplete.
            UnknownCommand: a newer version wrote it, so this replica must not use it.
        """
        loading = cls.loading(chunks, supported_level)
        while (tree := next(loading)) is None:
            pass
        return tree

    @classmethod
    def loading(cls, chunks: Iterable[bytes], supported_level: int = FEATURE_LEVEL) -> Iterator[Tree | None]:
        """Load the state of a snapshot in steps of about a third of a millisecond.

        Yields None after each step, and the tree after the last one.

        Raises:
            Corruption: as `restore`.
            UnknownCommand: as `restore`.
        """
        tree = cls(supported_level=supported_level)
        for _ in tree._load(chunks):
            mark_acyclic(tree.nodes)  # a new znode may have removed the mark
            yield None
        mark_acyclic(tree.nodes)
        yield tree

    def _apply_slice(
        self, session: Session, data: bytes, at: i64, end: i64, out: list[bytes] | None, sink: Sink
    ) -> i64:
        """See `PlainTree._apply_slice`.

        The fast paths cover the common cases of setData, delete and create(2), except for containers, where the ACL is
        open to the world. Every other request goes to `_apply_frame`.
        """
        work_max = self.work_max
        nodes = self.nodes
        watches = self.watches
        watched = watches.table
        quotas = self.quotas
        limited = quotas.table
        wall_ms = self._writer.wall_ms
        size: i64
        value_end: i64
        acl_end: i64
        while at + 16 <= end:
            if self.work >= work_max:
                return at
            length = int32_at(data, at)
            op = int32_at(data, at + 8)
            path_bytes = int32_at(data, at + 12)
            frame_end = at + 4 + length
            path_end = at + 16 + path_bytes
            if (
                length < 12
                or frame_end > end
                or path_bytes < 1
                or path_end + 4 > frame_end
                or ((limited or data[at + 17] == _Z) and quotas.concerns(data[at + 16 : path_end]))
            ):
                at = self._apply_frame(session, data, at, end, out, sink)
                continue
            if op == OP_SET_DATA:
                node = nodes.get(data[at + 16 : path_end])
                size = int32_at(data, path_end)
                value_end = path_end + 4 + size
                if (
                    node is not None
                    and node.acl.world & PERM_WRITE
                    and node.owner >= 0
                    and 0 <= size <= VALUE_BYTES_MAX
                    and value_end + 4 == frame_end
                ):
                    wanted = int32_at(data, value_end)
                    version = node.version
                    if wanted == -1 or wanted == version:
                        zxid = self.zxid + 1
                        self.zxid = zxid
                        self.touch(node)
                        old = node.data
                        self.data_bytes += size if old is None else size - len(old)
                        node.data = data[path_end + 4 : value_end]
                        version = version + 1 if 0 <= version < 2147483647 else next_version(version)
                        node.version = version
                        node.mzxid = zxid
                        node.mtime = wall_ms
                        if watched:
                            watches.changed(node.path, node.acl, zxid, sink)
                        if out is not None:
                            xid = int32_at(data, at + 4)
                            if node.is_plain():
                                # struct takes boxed integers, so box those that it gets twice only once.
                                now: object = zxid
                                czxid: object = node.czxid
                                out.append(
                                    _PACK_PLAIN_SET_REPLY(
                                        _SET_REPLY_BYTES,
                                        xid,
                                        now,
                                        czxid,
                                        now,
                                        node.ctime,
                                        wall_ms,
                                        version,
                                        size,
                                        czxid,
                                    )
                                )
                            else:
                                out.append(PACK_REPLY(_SET_REPLY_BYTES, xid, zxid) + stat_bytes(node))
                        at = frame_end
                        continue
            elif op in _CREATES:
                size = int32_at(data, path_end)
                value_end = path_end + 4 + size
                acl_end = value_end + _OPEN_WIRE_BYTES
                if 0 <= size <= VALUE_BYTES_MAX and acl_end + 4 == frame_end and data[value_end:acl_end] == OPEN_WIRE:
                    path = data[at + 16 : path_end]
                    flags = int32_at(data, acl_end)
                    slash = path.rfind(b"/")
                    # With a slash at 1 the path is `//name` or `x/name`: only the root has a path of one byte.
                    parent = nodes.get(path[:slash]) if slash > 1 else nodes[ROOT] if slash == 0 else None
                    name = path[slash + 1 :]
                    if (
                        parent is not None
                        and 0 <= flags <= 3
                        and parent.acl.world & PERM_CREATE
                        and parent.owner <= 0
                        and not name.lstrip(_PLAIN)
                    ):
                        if flags >= 2 and parent.creates <= SEQUENCE_MAX:
                            suffix = b"%010d" % parent.creates
                            name += suffix
                            path += suffix
                            flags -= 2
                        if flags < 2 and path not in nodes and name not in _DOTS:
                            zxid = self.zxid + 1
                            self.zxid = zxid
                            self.touch(parent)
                            parent.creates += 1
                            parent.pzxid = zxid
                            node = Znode(
                                path,
                                data[path_end + 4 : value_end],
                                OPEN_ACL,
                                zxid,
                                wall_ms,
                                session.id if flags else 0,
                                self.era,
                                self._snapshot_epoch,
                            )
                            self.attach(node, parent)
                            if watched:
                                watches.created(path, OPEN_ACL, parent.path, parent.acl, zxid, sink)
                            if out is not None:
                                xid = int32_at(data, at + 4)
                                if op == OP_CREATE:
                                    out.append(_PACK_PATH_REPLY(20 + len(path), xid, zxid, len(path)) + path)
                                else:
                                    out.append(
                                        _PACK_PATH_REPLY(20 + STAT_BYTES + len(path), xid, zxid, len(path))
                                        + path
                                        + stat_bytes(node)
                                    )
                            at = frame_end
                            continue
            elif op == OP_DELETE:
                node = nodes.get(data[at + 16 : path_end])
                if node is not None and node.children is None and path_end + 4 == frame_end:
                    wanted = int32_at(data, path_end)
                    path = node.path
                    if (wanted == -1 or wanted == node.version) and path not in SPECIAL:
                        parent = nodes[path[: path.rfind(b"/")] or ROOT]
                        if parent.acl.world & PERM_DELETE:
                            zxid = self.zxid + 1
                            self.zxid = zxid
                            if node.owner > 0 and node.owner != session.id:
                                self.losses.deleted(node, parent, wall_ms, session.id)
                            self.touch(node)
                            self.touch(parent)
                            parent.pzxid = zxid
                            self.detach(node, parent)
                            if node.owner > 0:
                                self.handovers.deleted(path, parent, nodes, wall_ms)
                            if watched:
                                watches.deleted(path, node.acl, parent.path, parent.acl, zxid, sink)
                            if out is not None:
                                out.append(PACK_REPLY(16, int32_at(data, at + 4), zxid))
                            at = frame_end
                            continue
            at = self._apply_frame(session, data, at, end, out, sink)
        # The rest is shorter than any write except closeSession.
        while at < end and self.work < work_max:
            at = self._apply_frame(session, data, at, end, out, sink)
        return at

    def _multi(self, scanner: Scanner, sink: Sink, *, answered: bool) -> bytes | int:
        """See `PlainTree._multi`: a multi that only sets values is applied by `set_all`."""
        body = set_all(scanner, self._writer, sink, answered=answered)
        return super()._multi(scanner, sink, answered=answered) if body is None else body

    def read(self, frame: bytes, session: int, conn: int, sink: Outputs) -> bytes:
        """See `PlainTree.read`. The fast paths cover getData, exists and getChildren of a world-readable znode."""
        size: i64 = len(frame)
        if size >= 18:
            xid, op, path_bytes = three_int32_at(frame, 4)
            path_end = 16 + path_bytes
            if path_bytes > 0 and path_end + 1 == size:
                node = self.nodes.get(frame[16:path_end])
                if node is not None and node.acl.world & PERM_READ:
                    watch = frame[path_end]
                    if op == OP_GET_DATA:
                        data = node.data
                        if data is not None and (not watch or self.watches.add(conn, session, node.path, DATA)):
                            if self._ok_zxid != self.zxid:  # the same for all reads between two writes
                                self._ok_zxid = self.zxid
                                self._ok = self.zxid.to_bytes(8, "big") + _OK_BYTES
                            count = len(data)
                            if count > SHARED_BYTES and self.shares:
                                self.rest = (data, node.stat or stat_bytes(node))
                                self.effort += count
                                return b"%b%b%b%b" % (
                                    int32_bytes(88 + count),
                                    frame[4:8],
                                    self._ok,
                                    int32_bytes(count),
                                )
                            # As in `encode_slice_of`. The xid is copied from the request.
                            return b"%b%b%b%b%b%b" % (
                                int32_bytes(88 + count),
                                frame[4:8],
                                self._ok,
                                int32_bytes(count),
                                data,
                                node.stat or stat_bytes(node),
                            )
                    elif op == OP_EXISTS:
                        if not watch or self.watches.add(conn, session, node.path, DATA):
                            return PACK_REPLY(84, xid, self.zxid) + (node.stat or stat_bytes(node))
                    elif op in _GET_CHILDREN and (not watch or self.watches.add(conn, session, node.path, CHILD)):
                        names = node.listing or names_bytes(node)
                        if len(names) > SHARED_BYTES and self.shares:
                            return self._reader.answer(frame, session, conn, sink)
                        if op == OP_GET_CHILDREN:
                            return PACK_REPLY(16 + len(names), xid, self.zxid) + names
                        return PACK_REPLY(84 + len(names), xid, self.zxid) + names + (node.stat or stat_bytes(node))
        return self._reader.answer(frame, session, conn, sink)
