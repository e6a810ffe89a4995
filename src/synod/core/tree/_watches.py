"""Watches: tracks which connections of this replica wait for events on which paths.

Watches are local to a replica, and are not part of the replicated state. A single table, `path -> {connection: kinds}`,
holds all kinds of watches, so a write needs only one lookup to find that a path is not watched. A connection gets one
event per change, even if several of its watches match.

After a reconnect, ZooKeeper's own clients assume that they have seen everything up to the zxid of the last response. So no
response that is sent before a missed event has a zxid that covers that event. The same is true of other events, unless they
arrive between two requests that re-register watches.

In two cases, a re-registered watch may fire only on the next change: the client gained the permission to read while it was
disconnected, or it is a read-only client of a cell that was restored from a backup of feature level 1. Restart such read-only
clients.

Read `Watches.changed`, `created` and `deleted`, which define the watches that each change triggers.

Ref: Hunt 2010 s2.2; ZooKeeper's Programmer's Guide, "Semantics of Watches".
Differs: if a client may not read the znode, ZooKeeper withholds the event but consumes the one-shot watch, so the
client never gets another event. Here the watch remains, and fires once the client may read the znode (`revealed`).
"""

import struct
from collections.abc import Mapping
from typing import Final, Protocol

from synod.base import invariant
from synod.base._internal import mark_acyclic
from synod.wire import (
    EVENT_CHILDREN_CHANGED,
    EVENT_CREATED,
    EVENT_DATA_CHANGED,
    EVENT_DELETED,
    PERM_READ,
    STATE_SYNC_CONNECTED,
    XID_NOTIFICATION,
)

from ._acl import Acl, Identity, permits
from ._limits import EVENT_WORK, WATCH_BYTES_PER_CONNECTION_MAX, WATCHES_PER_CONNECTION_MAX
from ._znode import Znode

DATA: Final = 1
"""One-shot: the znode is created, deleted, or its value changes."""
CHILD: Final = 2
"""One-shot: a child is created or deleted, or the znode itself is deleted."""
PERSISTENT: Final = 4
"""Permanent: all events of `DATA` and `CHILD`."""
RECURSIVE: Final = 8
"""Permanent: creation, deletion and changed values of the znode and everything below it."""

ONE_SHOT: Final = DATA | CHILD

_MISSED: Final = 4
"""A one-shot kind shifted left by this means that its event was withheld."""

_EVENT: Final = struct.Struct(">iiqiiii")
_EVENT_BYTES: Final = 28
NO_ZXID: Final = -1
"""Stands in an event for the zxid of a change that is not known, or after which more events follow."""
_NO_ZXID_BYTES: Final = b"\xff" * 8


class Outputs(Protocol):
    """The part of the `Sink` that is needed to deliver watch events."""

    def watcher(self, conn: int) -> list[bytes] | None:
        """The output of a connection; None when it is closed."""
        ...


class Identities(Protocol):
    """The part of the state that watches need: identities for permission checks, and `work`."""

    work: int

    def identities(self, session: int) -> list[Identity]:
        """The identities that the session has proved; empty when the session has ended."""
        ...


class _Watcher:
    __slots__ = ("path_bytes", "paths", "session")

    def __init__(self, session: int) -> None:
        self.session = session
        self.path_bytes = 0
        self.paths: dict[bytes, None] = {}
        mark_acyclic(self.paths)


class Watches:
    """The watches of all connections of one replica.

    Invariant: `table[path]` contains `conn` exactly when that connection's paths include `path`. The table has no empty
        dict and no kind 0.
    Invariant: `recursive` is the number of recursive watches.
    Invariant: `_missed` contains each connection with a watch whose event was withheld.

    Attributes:
        audience: while the events of a large transaction are sent in parts, the connections that receive them. A
            connection that sets a watch in the meantime has already seen the changes.
    """

    __slots__ = ("_missed", "_watchers", "_who", "audience", "recursive", "table")

    def __init__(self, who: Identities) -> None:
        self._who = who
        self._missed: dict[int, None] = {}
        self._watchers: dict[int, _Watcher] = {}
        self.table: dict[bytes, dict[int, int]] = {}
        self.recursive = 0
        self.audience: frozenset[int] | None = None

    def __len__(self) -> int:
        """Number of watched (connection, path) pairs."""
        return sum(len(watcher.paths) for watcher in self._watchers.values())

    @property
    def connections(self) -> int:
        """Number of connections with a watch."""
        return len(self._watchers)

    def begin_parts(self) -> None:
        """Start sending the next events in parts, to the connections in `audience`."""
        self.audience = frozenset(self._watchers)

    def listed(self) -> list[tuple[int, list[bytes]]]:
        """Every connection that watches something: its session, and the paths."""
        return [(watcher.session, sorted(watcher.paths)) for watcher in self._watchers.values()]

    def add(self, conn: int, session: int, path: bytes, kind: int) -> bool:
        """Register a watch. Returns False when the connection has reached its limit."""
        here = self.table.get(path)
        kinds = 0 if here is None else here.get(conn, 0)
        if not kinds:
            watcher = self._watchers.get(conn)
            if watcher is None:
                watcher = _Watcher(session)
            path_bytes = watcher.path_bytes + len(path)
            if len(watcher.paths) >= WATCHES_PER_CONNECTION_MAX or path_bytes > WATCH_BYTES_PER_CONNECTION_MAX:
                return False
            self._watchers[conn] = watcher
            watcher.path_bytes = path_bytes
            watcher.paths[path] = None
        if kind & RECURSIVE and not kinds & RECURSIVE:
            self.recursive += 1
        if here is None:
            here = self.table[path] = {conn: kind}
            mark_acyclic(here)
            mark_acyclic(self.table)
        else:
            here[conn] = (kinds & ~((kind & ONE_SHOT) << _MISSED)) | kind
        return True

    def miss(self, conn: int, path: bytes, kinds: int) -> None:
        """Note that the event of these one-shot watches has happened and was withheld from the client."""
        self._missed[conn] = None
        self.table[path][conn] |= (kinds & self.table[path][conn] & ONE_SHOT) << _MISSED

    def has(self, conn: int, path: bytes, kinds: int) -> bool:
        """Whether the connection watches this path in one of these kinds."""
        here = self.table.get(path)
        return here is not None and bool(here.get(conn, 0) & kinds)

    def remove(self, conn: int, path: bytes, kinds: int) -> bool:
        """Remove watches of these kinds. Returns False when there was none."""
        here = self.table.get(path)
        had = 0 if here is None else here.get(conn, 0)
        if here is None or not had & kinds:
            return False
        if had & kinds & RECURSIVE:
            self.recursive -= 1
        left = had & ~(kinds | (kinds & ONE_SHOT) << _MISSED)
        if left:
            here[conn] = left
            return True
        del here[conn]
        if not here:
            del self.table[path]
        watcher = self._watchers[conn]
        del watcher.paths[path]
        watcher.path_bytes -= len(path)
        if not watcher.paths:
            del self._watchers[conn]
        return True

    def forget(self, conn: int) -> int:
        """Remove the watches of a closed connection; returns for how many paths it had any."""
        self._missed.pop(conn, None)
        watcher = self._watchers.get(conn)
        if watcher is None:
            return 0
        paths = list(watcher.paths)
        for path in paths:
            self.remove(conn, path, DATA | CHILD | PERSISTENT | RECURSIVE)
        self._watchers.pop(conn, None)
        return len(paths)

    def check(self) -> None:
        """Assert the invariants; slow, for tests and the simulator.

        Raises:
            InvariantViolation: one does not hold.
        """
        pairs = [(conn, path) for path, here in self.table.items() for conn in here]
        known = [(conn, path) for conn, watcher in self._watchers.items() for path in watcher.paths]
        invariant(sorted(pairs) == sorted(known), "the table and the connections know the same watches")
        invariant(all(here and all(here.values()) for here in self.table.values()), "nothing empty is in the table")
        kinds = [kinds for here in self.table.values() for kinds in here.values()]
        invariant(self.recursive == sum(bool(k & RECURSIVE) for k in kinds), "recursive watches are counted")
        for watcher in self._watchers.values():
            invariant(bool(watcher.paths), "a connection without watches is not known")
            invariant(watcher.path_bytes == sum(map(len, watcher.paths)), "the bytes of paths are counted")

    # -- which change triggers which watch -------------------------------------------------------------

    def changed(self, path: bytes, acl: Acl, zxid: int, sink: Outputs) -> None:
        """Notify the watches of a changed value."""
        self._notify(EVENT_DATA_CHANGED, path, DATA, PERSISTENT, acl, zxid, sink)

    def created(self, path: bytes, acl: Acl, parent: bytes, parent_acl: Acl, zxid: int, sink: Outputs) -> None:
        """Notify the watches of a created znode."""
        self._notify(EVENT_CREATED, path, DATA, PERSISTENT, acl, zxid, sink)
        if path in self.table:
            self.revealed(path, acl, zxid, sink)  # a child watch whose deletion event was withheld
        self._notify(EVENT_CHILDREN_CHANGED, parent, CHILD, PERSISTENT, parent_acl, zxid, sink)

    def deleted(self, path: bytes, acl: Acl, parent: bytes, parent_acl: Acl, zxid: int, sink: Outputs) -> None:
        """Notify the watches of a deleted znode."""
        self._notify(EVENT_DELETED, path, DATA | CHILD, PERSISTENT, acl, zxid, sink)
        self._notify(EVENT_CHILDREN_CHANGED, parent, CHILD, PERSISTENT, parent_acl, zxid, sink)

    def revealed(self, path: bytes, acl: Acl, zxid: int, sink: Outputs) -> None:
        """Send withheld events to clients that may read the znode now: it has another ACL or was created again."""
        for conn in list(self.table.get(path, ())):
            self._reveal(conn, path, acl, zxid, sink)

    def proved(self, session: int, nodes: Mapping[bytes, Znode], zxid: int, sink: Outputs) -> None:
        """Send withheld events after a session has proved another identity, for znodes that it may read now."""
        hears: dict[Acl, bool] = {}  # cached: many watched znodes may have the same ACL
        for conn in list(self._missed):
            watcher = self._watchers.get(conn)
            if watcher is not None and watcher.session == session:
                self._who.work += len(watcher.paths) * EVENT_WORK
                for path in list(watcher.paths):
                    node = nodes.get(path)
                    if node is None:
                        continue
                    acl = node.acl
                    if acl not in hears:
                        hears[acl] = self._may_notify(session, acl)
                    if hears[acl]:
                        self._reveal(conn, path, acl, zxid, sink)

    def _reveal(self, conn: int, path: bytes, acl: Acl, zxid: int, sink: Outputs) -> None:
        missed = self.table[path][conn] >> _MISSED & ONE_SHOT
        session = self._watchers[conn].session
        if missed and self._may_notify(session, acl):
            self.remove(conn, path, missed)
            if missed & DATA:
                self._send_event({conn: session}, event_frame(EVENT_DATA_CHANGED, path, zxid), acl, sink)
            if missed & CHILD:
                self._send_event({conn: session}, event_frame(EVENT_CHILDREN_CHANGED, path, zxid), acl, sink)

    def _may_notify(self, session: int, acl: Acl) -> bool:
        return bool(acl.world & PERM_READ) or permits(acl, PERM_READ, self._who.identities(session))

    def _notify(self, event: int, path: bytes, one_shot: int, lasting: int, acl: Acl, zxid: int, sink: Outputs) -> None:
        """Notify each connection with a matching watch once, and remove its one-shot watches."""
        told: dict[int, int] = {}  # connection -> session, since its last watch may be removed below
        audience = self.audience
        here = self.table.get(path)
        if here is not None:
            for conn, kinds in here.items():
                if kinds & (one_shot | lasting) and (audience is None or conn in audience):
                    told[conn] = self._watchers[conn].session
            for conn, session in told.items():
                if self._may_notify(session, acl):
                    self.remove(conn, path, one_shot)
                else:
                    self.miss(conn, path, one_shot)
        if self.recursive and event != EVENT_CHILDREN_CHANGED:
            self._add_recursive(path, told)
        if told:
            self._who.work += len(told) * EVENT_WORK
            self._send_event(told, event_frame(event, path, zxid), acl, sink)

    def _add_recursive(self, path: bytes, told: dict[int, int]) -> None:
        """Add the connections with a recursive watch on this path or an ancestor."""
        table, audience = self.table, self.audience
        above = path
        while True:
            here = table.get(above)
            if here is not None:
                for conn, kinds in here.items():
                    if kinds & RECURSIVE and (audience is None or conn in audience):
                        told[conn] = self._watchers[conn].session
            if above == b"/":
                return
            above = above[: above.rfind(b"/")] or b"/"

    def _send_event(self, told: dict[int, int], frame: bytes, acl: Acl, sink: Outputs) -> None:
        """Send an event to these connections, whose sessions are the values, as far as the client may read the znode."""
        is_open = acl.world & PERM_READ
        head = frame[4:16]  # the xid of notifications, and the zxid
        is_known = head[4:] != _NO_ZXID_BYTES
        for conn, session in told.items():
            if not is_open and not self._may_notify(session, acl):
                continue
            out = sink.watcher(conn)
            if out is None:
                continue
            if is_known and out and out[-1][4:16] == head:
                # ZooKeeper's C client takes the zxid of an event as proof that it has seen the whole transaction. The
                # connection may break between two events, so only the last event of a transaction may have the zxid.
                last = out[-1]
                out[-1] = last[:8] + _NO_ZXID_BYTES + last[16:]
            out.append(frame)


def event_frame(event: int, path: bytes, zxid: int) -> bytes:
    """Encode a notification, length included."""
    return (
        _EVENT.pack(_EVENT_BYTES + len(path), XID_NOTIFICATION, zxid, 0, event, STATE_SYNC_CONNECTED, len(path)) + path
    )
