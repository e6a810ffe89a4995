"""The read operations, one method each. `Tree.read` has fast paths for the most frequent ones.

A read that sets a watch registers it in the same step, so no change can fall between the two. Each method returns the
body of the reply, or an error code (a negative int).

Read `Reader.answer` and `_body` first, which dispatch the operations.
"""

import struct
from collections.abc import Callable
from typing import Final

from synod.wire import (
    ERR_BAD_ARGUMENTS,
    ERR_MARSHALLING,
    ERR_NO_AUTH,
    ERR_NO_NODE,
    ERR_NO_WATCHER,
    ERR_QUOTA_EXCEEDED,
    ERR_UNIMPLEMENTED,
    EVENT_CHILDREN_CHANGED,
    EVENT_CREATED,
    EVENT_DATA_CHANGED,
    EVENT_DELETED,
    FRAME_BYTES_MAX,
    OK,
    OP_ADD_WATCH,
    OP_CHECK_WATCHES,
    OP_ERROR,
    OP_EXISTS,
    OP_GET_ACL,
    OP_GET_ALL_CHILDREN_NUMBER,
    OP_GET_CHILDREN,
    OP_GET_CHILDREN2,
    OP_GET_DATA,
    OP_GET_EPHEMERALS,
    OP_MULTI_READ,
    OP_REMOVE_WATCHES,
    OP_SET_WATCHES,
    OP_SET_WATCHES2,
    OP_SYNC,
    OP_WHO_AM_I,
    PERM_ADMIN,
    PERM_READ,
)

from ._acl import DIGEST, encode_entries, masked_entries, permits
from ._limits import MULTI_OPS_MAX, WATCHES_PER_CONNECTION_MAX
from ._multi import END, HEADER
from ._paths import ROOT
from ._reaper import is_overdue
from ._scanner import INT, Scanner, int32_at, int64_at
from ._state import FEATURES, TreeState
from ._watches import CHILD, DATA, NO_ZXID, PERSISTENT, RECURSIVE, Outputs, Watches, event_frame
from ._znode import DATA_LENGTH_AT, OWNER_AT, Znode, data_bytes, names_bytes, stat_bytes

REPLY: Final = struct.Struct(">iiqi")
REPLY_BYTES: Final = 16

SHARED_BYTES: Final = 16_384
"""Larger parts of an answer are passed on as the state's own bytes instead of a copy."""

COUNTED_BYTES: Final = 400
"""Effort of counting one znode. All efforts are in bytes of an answer that take the same time."""

WATCHED_BYTES: Final = 8_000
"""Effort of setting one watch again."""

READ_BYTES: Final = 1_600
"""Minimum effort of a read, also of one in a multi-read: 3 microseconds. A turn allows 30 ms of reads
(measured)."""

MASKED_BYTES: Final = 25
"""Effort of masking one byte of an ACL."""

_ONE_READ: Final = struct.Struct(">i5xi")  # in a multi-read: the operation, and the length of its path
_READS_OF_MULTI: Final = (OP_GET_DATA, OP_GET_CHILDREN)
_GET_DATA_OK: Final = HEADER.pack(OP_GET_DATA, False, OK)
_NOT_THERE: Final = HEADER.pack(OP_ERROR, False, ERR_NO_NODE) + INT.pack(ERR_NO_NODE)

_NO_XID: Final = 0
_KINDS_OF_TYPE: Final = {1: CHILD, 2: DATA, 3: CHILD | DATA | PERSISTENT | RECURSIVE, 4: PERSISTENT, 5: RECURSIVE}
_KIND_OF_MODE: Final = {0: PERSISTENT, 1: RECURSIVE}


class Reader:
    """Serves reads from the state, and registers watches."""

    __slots__ = ("_handlers", "_state", "_watches")

    def __init__(self, state: TreeState, watches: Watches) -> None:
        self._state = state
        self._watches = watches

    def answer(self, frame: bytes, session: int, conn: int, sink: Outputs) -> bytes:
        """Answer one frame, whatever bytes the client sent: returns the whole reply frame."""
        scanner = Scanner(frame, 0, len(frame))
        scanner.int32()
        xid, op = scanner.int32(), scanner.int32()
        if scanner.bad:
            return reply(_NO_XID, self._state.zxid, ERR_MARSHALLING)
        body = self._body(op, scanner, session, conn, sink)
        if isinstance(body, int):
            return reply(xid, self._state.zxid, body)
        size = REPLY_BYTES + len(body)
        for part in self._state.rest:
            size += len(part)
        zxid = self._state.zxid
        if op in (OP_SET_WATCHES, OP_SET_WATCHES2):
            # Clients split their watches into several requests, in any order, and take a zxid for all that they have seen.
            zxid = int64_at(frame, 12)
        return REPLY.pack(size, xid, zxid, OK) + body

    def _body(self, op: int, scanner: Scanner, session: int, conn: int, sink: Outputs) -> bytes | int:
        if op == OP_EXISTS:
            return self._exists(scanner, session, conn)
        if op == OP_GET_DATA:
            return self._get(scanner, session, conn, DATA, self._data_and_stat)
        if op == OP_GET_CHILDREN:
            return self._get(scanner, session, conn, CHILD, self._names)
        if op == OP_GET_CHILDREN2:
            return self._get(scanner, session, conn, CHILD, self._names_and_stat)
        if op == OP_GET_ACL:
            return self._get_acl(scanner, session)
        if op == OP_SYNC:
            return self._sync(scanner)
        if op in (OP_SET_WATCHES, OP_SET_WATCHES2):
            return self._set_watches(scanner, op, session, conn, sink)
        if op == OP_ADD_WATCH:
            return self._add_watch(scanner, session, conn)
        if op in (OP_CHECK_WATCHES, OP_REMOVE_WATCHES):
            return self._check_or_remove(scanner, op, conn)
        if op == OP_GET_EPHEMERALS:
            return self._get_ephemerals(scanner, session)
        if op == OP_GET_ALL_CHILDREN_NUMBER:
            return self._count(scanner, session)
        if op == OP_WHO_AM_I:
            return self._who_am_i(session)
        if op == OP_MULTI_READ:
            return self._multi_read(scanner, session, conn)
        return ERR_UNIMPLEMENTED

    # -- one znode -------------------------------------------------------------------------------------

    def _node(self, path: bytes) -> Znode | None:
        """Find the znode of a read. As with ZooKeeper, the empty path stands for the root."""
        return self._state.nodes.get(path or ROOT)

    def _exists(self, scanner: Scanner, session: int, conn: int) -> bytes | int:
        path, watch = scanner.field(), scanner.boolean()
        if scanner.bad or path is None:
            return ERR_MARSHALLING
        if b"\0" in path:
            return ERR_BAD_ARGUMENTS
        node = self._node(path)
        if node is not None and not self._may(node, PERM_READ, session):
            return ERR_NO_AUTH
        if watch and not self._watches.add(conn, session, path or ROOT, DATA):
            return ERR_QUOTA_EXCEEDED
        return ERR_NO_NODE if node is None else stat_bytes(node)

    def _get(
        self, scanner: Scanner, session: int, conn: int, kind: int, encode: Callable[[Znode], bytes]
    ) -> bytes | int:
        path, watch = scanner.field(), scanner.boolean()
        if scanner.bad or path is None:
            return ERR_MARSHALLING
        return self._get_one(path, watch, session, conn, kind, encode)

    def _get_one(
        self, path: bytes, watch: bool, session: int, conn: int, kind: int, encode: Callable[[Znode], bytes]
    ) -> bytes | int:
        node = self._node(path)
        if node is None:
            return ERR_NO_NODE
        if not self._may(node, PERM_READ, session):
            return ERR_NO_AUTH
        if watch and not self._watches.add(conn, session, node.path, kind):
            return ERR_QUOTA_EXCEEDED
        return encode(node)

    def _data_and_stat(self, node: Znode) -> bytes:
        data = node.data
        if data is None or len(data) <= SHARED_BYTES:
            return self._whole(node)
        return INT.pack(len(data)) + self._shared(data, stat_bytes(node))

    def _whole(self, node: Znode) -> bytes:
        """Encode value and stat. The value of a quota's statistics is made here."""
        if node.data is None:
            shown = self._state.quotas.statistics(node.path)
            if shown is not None:
                size, stat = INT.pack(len(shown)), stat_bytes(node)
                return size + shown + stat[:DATA_LENGTH_AT] + size + stat[DATA_LENGTH_AT + INT.size :]
        return data_bytes(node) + stat_bytes(node)

    def _marked(self, node: Znode) -> bytes:
        """Encode value and stat for a multi-read. An overdue znode shows its owner, which is negative, instead of 0."""
        if node.owner >= 0 or not is_overdue(node, self._state.cell_time_ms):
            return self._whole(node)
        stat = stat_bytes(node)
        return data_bytes(node) + stat[:OWNER_AT] + node.owner.to_bytes(8, "big", signed=True) + stat[DATA_LENGTH_AT:]

    def _names(self, node: Znode) -> bytes:
        return self._shared(names_bytes(node), b"")

    def _names_and_stat(self, node: Znode) -> bytes:
        return self._shared(names_bytes(node), stat_bytes(node))

    def _shared(self, large: bytes, small: bytes) -> bytes:
        """Join the last parts of an answer, or leave them in `rest` if `large` is large and that is allowed."""
        if len(large) <= SHARED_BYTES or not self._state.shares:
            return large + small
        self._state.rest = (large, small)
        self._state.effort += len(large)
        return b""

    def _get_acl(self, scanner: Scanner, session: int) -> bytes | int:
        path = scanner.field()
        if scanner.bad or path is None:
            return ERR_MARSHALLING
        node = self._node(path)
        if node is None:
            return ERR_NO_NODE
        if not self._may(node, PERM_READ | PERM_ADMIN, session):
            return ERR_NO_AUTH
        acl = node.acl
        if acl.world & PERM_ADMIN or self._may(node, PERM_ADMIN, session):
            return acl.wire + stat_bytes(node)
        self._state.effort += len(acl.wire) * MASKED_BYTES
        return encode_entries(masked_entries(acl)) + stat_bytes(node)

    def _sync(self, scanner: Scanner) -> bytes | int:
        path = scanner.field()
        if scanner.bad or path is None:
            return ERR_MARSHALLING
        return INT.pack(len(path)) + path

    def _count(self, scanner: Scanner, session: int) -> bytes | int:
        path = scanner.field()
        if scanner.bad or path is None:
            return ERR_MARSHALLING
        state = self._state
        node = self._node(path)
        if node is None:
            return ERR_NO_NODE
        if not self._may(node, PERM_READ, session):
            return ERR_NO_AUTH
        if node.path == ROOT:
            return INT.pack(len(state.nodes) - 2)  # without the root and the znode of the feature level
        count = 0
        below = list(node.children or ())
        while below:
            child = state.nodes[below.pop()]
            count += 1
            below.extend(child.children or ())
        state.effort += count * COUNTED_BYTES
        return INT.pack(count)

    def weigh(self, frame: bytes) -> int:
        """Estimate the effort of a read, in bytes of an answer that take the same time."""
        op = int32_at(frame, 8)
        if op in (OP_MULTI_READ, OP_GET_EPHEMERALS, OP_SET_WATCHES, OP_SET_WATCHES2):
            return FRAME_BYTES_MAX + len(frame) * (READ_BYTES // 16)  # a read has at least 14 bytes
        node = self._node(frame[16 : 16 + max(0, int32_at(frame, 12))]) if len(frame) >= 16 else None
        if node is None:
            return REPLY_BYTES
        if op == OP_GET_ALL_CHILDREN_NUMBER:
            return len(self._state.nodes) * COUNTED_BYTES
        if op in (OP_GET_CHILDREN, OP_GET_CHILDREN2):
            return len(node.children or ()) * COUNTED_BYTES
        if op == OP_GET_ACL:
            return len(node.acl.wire) * MASKED_BYTES
        size = len(node.data or b"") if op == OP_GET_DATA else 0
        return REPLY_BYTES if size > SHARED_BYTES else REPLY_BYTES + size

    # -- one session -----------------------------------------------------------------------------------

    def _get_ephemerals(self, scanner: Scanner, session: int) -> bytes | int:
        prefix = scanner.field()
        if scanner.bad:
            return ERR_MARSHALLING
        known = self._state.sessions.get(session)
        paths = sorted(known.ephemerals) if known is not None else []
        self._state.effort += len(paths) * COUNTED_BYTES
        wanted = prefix or b""
        if wanted.strip() not in (b"", b"/"):
            paths = [path for path in paths if path.startswith(wanted)]
        parts = [INT.pack(len(paths))]
        for path in paths:
            parts.append(INT.pack(len(path)))
            parts.append(path)
        return b"".join(parts)

    def _who_am_i(self, session: int) -> bytes:
        identities = self._state.identities(session)
        self._state.effort += len(identities) * COUNTED_BYTES
        parts = [INT.pack(len(identities))]
        for scheme, identity in identities:
            user = identity.partition(b":")[0] if scheme == DIGEST else identity
            parts.append(INT.pack(len(scheme)))
            parts.append(scheme)
            parts.append(INT.pack(len(user)))
            parts.append(user)
        return b"".join(parts)

    # -- watches ---------------------------------------------------------------------------------------

    def _add_watch(self, scanner: Scanner, session: int, conn: int) -> bytes | int:
        path, mode = scanner.field(), scanner.int32()
        if scanner.bad or path is None:
            return ERR_MARSHALLING
        kind = _KIND_OF_MODE.get(mode)
        if kind is None:
            return ERR_BAD_ARGUMENTS
        if not self._watches.add(conn, session, path, kind):
            return ERR_QUOTA_EXCEEDED
        return INT.pack(OK)

    def _check_or_remove(self, scanner: Scanner, op: int, conn: int) -> bytes | int:
        path, type_ = scanner.field(), scanner.int32()
        if scanner.bad or path is None:
            return ERR_MARSHALLING
        kinds = _KINDS_OF_TYPE.get(type_)
        if kinds is None:
            return ERR_BAD_ARGUMENTS
        find = self._watches.remove if op == OP_REMOVE_WATCHES else self._watches.has
        return b"" if find(conn, path, kinds) else ERR_NO_WATCHER

    def _set_watches(self, scanner: Scanner, op: int, session: int, conn: int, sink: Outputs) -> bytes | int:
        """Set the watches of a reconnected client again. Those that have missed an event fire immediately."""
        since = scanner.int64()
        if since < self._state.nodes[FEATURES].czxid:
            # A client that only reads comes from the cell before a restore, which may have undone any change.
            since = -1
        kinds: list[list[bytes]] = []
        watched = 0
        for _ in range(5 if op == OP_SET_WATCHES2 else 3):
            kinds.append(scanner.fields(WATCHES_PER_CONNECTION_MAX - watched))
            watched += len(kinds[-1])
        self._state.effort += watched * WATCHED_BYTES
        if scanner.bad:
            return ERR_MARSHALLING
        data, exist, child = kinds[:3]
        persistent, recursive = kinds[3:] or ([], [])
        nodes = self._state.nodes
        missed: list[tuple[int, bytes, Znode | None]] = []
        armed: list[tuple[bytes, int]] = []
        hidden: list[tuple[bytes, int]] = []  # whether these missed an earlier event is not known
        for path in data:
            node = nodes.get(path)
            if node is None:
                missed.append((EVENT_DELETED, path, None))
            elif node.mzxid > since:
                missed.append((EVENT_DATA_CHANGED, path, node))
            else:
                armed.append((path, DATA))
                if not self._may(node, PERM_READ, session):
                    hidden.append((path, DATA))
        for path in exist:
            node = nodes.get(path)
            if node is None:
                armed.append((path, DATA))
            else:
                missed.append((EVENT_CREATED, path, node))
        for path in child:
            node = nodes.get(path)
            if node is None:
                missed.append((EVENT_DELETED, path, None))
            elif node.pzxid > since:
                missed.append((EVENT_CHILDREN_CHANGED, path, node))
            else:
                armed.append((path, CHILD))
                if not self._may(node, PERM_READ, session):
                    hidden.append((path, CHILD))
        armed.extend((path, PERSISTENT) for path in persistent)
        armed.extend((path, RECURSIVE) for path in recursive)
        withheld = self._fire_missed(missed, session, conn, sink)
        for path, kind in armed + withheld:
            if not self._watches.add(conn, session, path, kind):
                return ERR_QUOTA_EXCEEDED
        for path, kind in withheld + hidden:
            self._watches.miss(conn, path, kind)
        return b""

    def _fire_missed(
        self, missed: list[tuple[int, bytes, Znode | None]], session: int, conn: int, sink: Outputs
    ) -> list[tuple[bytes, int]]:
        """Send the events that a client has missed, each once.

        They have no zxid, since that of the change is not known. Returns the watches whose event the client is not
        allowed to see. They stay set.
        """
        withheld: list[tuple[bytes, int]] = []
        out = sink.watcher(conn)
        if out is None:
            return withheld
        for event, path in dict.fromkeys((event, path) for event, path, _ in missed):
            node = self._state.nodes.get(path)
            if node is None or self._may(node, PERM_READ, session):
                out.append(event_frame(event, path, NO_ZXID))
            else:
                withheld.append((path, CHILD if event == EVENT_CHILDREN_CHANGED else DATA))
        return withheld

    # -- several reads ---------------------------------------------------------------------------------

    def _multi_read(self, scanner: Scanner, session: int, conn: int) -> bytes | int:
        wanted: list[tuple[int, bytes, bool]] = []
        data, at, end = scanner.data, scanner.at, scanner.end
        while True:
            if at + HEADER.size > end:
                return ERR_MARSHALLING
            if data[at + 4]:  # the header's "done"
                break
            begin = at + _ONE_READ.size
            if begin >= end:
                return ERR_MARSHALLING
            op, path_bytes = _ONE_READ.unpack_from(data, at)
            at = begin + path_bytes + 1
            if path_bytes < 0 or at > end or op not in _READS_OF_MULTI:
                return ERR_MARSHALLING
            if len(wanted) >= MULTI_OPS_MAX:
                return ERR_QUOTA_EXCEEDED
            wanted.append((op, data[begin : at - 1], data[at - 1] != 0))
        self._state.effort += len(wanted) * READ_BYTES
        parts: list[bytes] = []
        size = 0
        nodes, encode_value = self._state.nodes, self._marked
        for op, path, watch in wanted:
            node = nodes.get(path or ROOT)
            if node is None:
                part = _NOT_THERE
            elif op == OP_GET_DATA and not watch and node.acl.world & PERM_READ:  # most reads, for speed
                part = _GET_DATA_OK + encode_value(node)
            else:
                if op == OP_GET_DATA:
                    body = self._get_one(path, watch, session, conn, DATA, encode_value)
                else:
                    body = self._get_one(path, watch, session, conn, CHILD, names_bytes)
                if isinstance(body, int):
                    part = HEADER.pack(OP_ERROR, False, body) + INT.pack(body)
                else:
                    part = HEADER.pack(op, False, OK) + body
            size += len(part)
            if size > FRAME_BYTES_MAX:
                self._state.effort += size
                return ERR_QUOTA_EXCEEDED
            parts.append(part)
        parts.append(END)
        return b"".join(parts)

    def _may(self, node: Znode, perm: int, session: int) -> bool:
        return permits(node.acl, perm, self._state.identities(session))


def reply(xid: int, zxid: int, err: int) -> bytes:
    """Encode a reply that has only a header."""
    return REPLY.pack(REPLY_BYTES, xid, zxid, err)
