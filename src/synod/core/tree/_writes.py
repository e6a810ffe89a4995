"""The write operations, one method each. `_fast_paths` has fast paths for the most frequent ones.

Each method runs its checks in the same order as ZooKeeper, and changes nothing unless all of them pass. It returns an
error code (a negative int) or the data for the reply. The changes of a request are recorded until `commit`, which fires
the watches. If an operation of a multi fails, `roll_back` undoes the earlier ones instead.

Read `Writer.create` first.
"""

from typing import Final

from synod.base._internal import next_version
from synod.wire import (
    ERR_BAD_ARGUMENTS,
    ERR_BAD_VERSION,
    ERR_INVALID_ACL,
    ERR_NO_AUTH,
    ERR_NO_CHILDREN_FOR_EPHEMERALS,
    ERR_NO_NODE,
    ERR_NODE_EXISTS,
    ERR_NOT_EMPTY,
    ERR_QUOTA_EXCEEDED,
    ERR_UNIMPLEMENTED,
    OK,
    PERM_ADMIN,
    PERM_CREATE,
    PERM_DELETE,
    PERM_READ,
    PERM_WRITE,
    VALUE_BYTES_MAX,
)

from ._acl import OPEN_ACL, OPEN_AS_SENT, X509_LEVEL, Acl, AclEntry, Identity, permits, resolve
from ._limits import (
    COUNT_WORK,
    ENTRY_WORK,
    EVENT_WORK,
    EVENTS_AT_ONCE_MAX,
    MULTI_ACL_ENTRIES_MAX,
    SEQUENCE_MAX,
    ZOOKEEPER_LEVEL,
)
from ._lost_locks import Loss, loss_of
from ._paths import SLASH, is_valid_path, parent_path
from ._quotas import QUOTA_PREFIX, RESERVED, described_by, limited_by
from ._session import Session
from ._state import CONFIG, FEATURES, SPECIAL, TreeState
from ._watches import NO_ZXID, Outputs, Watches
from ._znode import CONTAINER, TTL, TTL_MS_MAX, TtlZnode, Znode

EPHEMERAL: Final = 1
SEQUENTIAL: Final = 2
CONTAINER_FLAGS: Final = 4
TTL_FLAGS: Final = (5, 6)
SEQUENTIAL_TTL_FLAGS: Final = 6
NO_TTL: Final = -1
"""What a request has for a time to live that is not sent."""

_CREATED: Final = 1
_DELETED: Final = 2
_CHANGED: Final = 3


class _Change:
    """A recorded change: what `commit` needs to notify the watches, and `roll_back` to undo it."""

    __slots__ = (
        "creates",
        "data",
        "kind",
        "mtime",
        "mzxid",
        "node",
        "parent",
        "pzxid",
        "version",
        "written_ms",
        "zxid",
    )

    def __init__(self, kind: int, node: Znode, parent: Znode | None, zxid: int) -> None:
        self.kind = kind
        self.zxid = zxid
        self.node = node
        self.parent = parent
        self.data = node.data
        self.mzxid = node.mzxid
        self.mtime = node.mtime
        self.version = node.version
        self.written_ms = node.written_ms if isinstance(node, TtlZnode) else 0
        self.creates = 0 if parent is None else parent.creates
        self.pzxid = 0 if parent is None else parent.pzxid


class Writer:
    """Applies single operations to the state. `zxid`, `wall_ms` and `session` describe the current request.

    Invariant: `_changes`, `_losses` and `_deleted_ephemerals` are empty between requests.
    Invariant: `unnotified` holds, in reverse order, the changes whose watch events are still pending. While there are
        any, `work` is at its limit, and nothing else is applied.
    """

    __slots__ = (
        "_acl",
        "_acl_level",
        "_asked",
        "_asked_by",
        "_changes",
        "_deleted_ephemerals",
        "_losses",
        "_resolved",
        "session",
        "state",
        "unnotified",
        "wall_ms",
        "watches",
        "zxid",
    )

    def __init__(self, state: TreeState, watches: Watches) -> None:
        self.state = state
        self.watches = watches
        self.session = Session(0, 0, b"", 0, 0)
        self.zxid = 0
        self.wall_ms = 0
        self._changes: list[_Change] = []
        self._losses: list[Loss] = []  # recorded only if the request succeeds
        self._deleted_ephemerals: list[tuple[bytes, Znode]] = []  # each path with its parent
        self.unnotified: list[_Change] = []
        self.forget_acl()

    def forget_acl(self) -> None:
        """Start to count the ACLs of a new request."""
        self._asked: list[AclEntry] = []
        self._asked_by: list[Identity] = []
        self._acl_level = 0
        self._acl = OPEN_ACL
        self._resolved = 0

    def _acl_of(self, asked: list[AclEntry] | None) -> Acl | None:
        """Resolve the ACL of a request. Returns None when it is invalid.

        The last result is cached: requests that create many znodes have the same ACL in each operation.
        """
        if asked == OPEN_AS_SENT:
            return OPEN_ACL
        if asked:
            self.state.work += len(asked) * ENTRY_WORK
        identities, level = self.session.identities, self.state.feature_level
        if asked and asked == self._asked and identities == self._asked_by and level == self._acl_level:
            return self._acl
        entries = resolve(asked, identities, level)
        if entries is None or asked is None:
            self.state.work += len(identities) * ENTRY_WORK
            return None
        self._asked, self._asked_by, self._acl_level = asked, list(identities), level
        self._acl = self.state.share_acl(entries)
        self._resolved += len(entries)
        self.state.work += len(entries) * ENTRY_WORK
        return self._acl

    @property
    def exceeds_acl_limit(self) -> bool:
        """Whether the different ACLs since `forget_acl` have more entries than one request may have."""
        return self._resolved > MULTI_ACL_ENTRIES_MAX and self.state.feature_level >= X509_LEVEL

    # -- the operations --------------------------------------------------------------------------------

    def create(
        self,
        path: bytes,
        data: bytes | None,
        acl: list[AclEntry] | None,
        flags: int,
        *,
        container: bool,
        ttl_ms: int = NO_TTL,
    ) -> Znode | int:
        """Create a znode. Returns it, since its path may have a suffix."""
        state, session = self.state, self.session
        if not 0 <= flags <= 6:
            return ERR_BAD_ARGUMENTS
        if flags in TTL_FLAGS:
            if state.feature_level < ZOOKEEPER_LEVEL:
                return ERR_UNIMPLEMENTED
            if not 1 <= ttl_ms <= TTL_MS_MAX:
                return ERR_BAD_ARGUMENTS
        elif ttl_ms != NO_TTL:
            return ERR_BAD_ARGUMENTS
        container = container or flags == CONTAINER_FLAGS
        if SLASH not in path or 0 in path:
            return ERR_BAD_ARGUMENTS
        access = self._acl_of(acl)
        if access is None:
            return ERR_INVALID_ACL
        parent = state.nodes.get(parent_path(path))
        if parent is None:
            return ERR_NO_NODE
        if not permits(parent.acl, PERM_CREATE, session.identities):
            return ERR_NO_AUTH
        if flags in (SEQUENTIAL, SEQUENTIAL | EPHEMERAL, SEQUENTIAL_TTL_FLAGS):
            if parent.creates > SEQUENCE_MAX:
                return ERR_QUOTA_EXCEEDED
            path = path + b"%010d" % parent.creates
        if not is_valid_path(path):
            return ERR_BAD_ARGUMENTS
        if path in state.nodes:
            return ERR_NODE_EXISTS
        if parent.owner > 0:
            return ERR_NO_CHILDREN_FOR_EPHEMERALS
        if data is not None and len(data) > VALUE_BYTES_MAX:
            return ERR_BAD_ARGUMENTS
        if state.quotas.table and state.quotas.refuses(path, 1, len(data or b"")):
            return ERR_QUOTA_EXCEEDED
        if path.startswith(QUOTA_PREFIX) and state.feature_level >= ZOOKEEPER_LEVEL:
            limited = limited_by(path)
            if limited and not state.quotas.may_begin(limited):
                state.quotas.notices.append(
                    f"cannot set a quota on {limited.decode()}: there are too many znodes to count"
                )
                return ERR_BAD_ARGUMENTS
            if described_by(path):
                data = None  # statistics are computed when they are read
        owner = 0
        if container:
            owner = CONTAINER
        elif flags in TTL_FLAGS:
            owner = TTL + ttl_ms
        elif flags in (EPHEMERAL, SEQUENTIAL | EPHEMERAL):
            owner = session.id
        node = state.new_znode(path, data, access, self.zxid, self.wall_ms, owner)
        self._record(_CREATED, node, parent)
        state.touch(parent)
        parent.creates += 1
        parent.pzxid = self.zxid
        state.attach(node, parent)
        if path.startswith(QUOTA_PREFIX):
            state.begin_quota_if_defined(node)
            quota = state.quotas.table.get(limited_by(path))
            state.work += 0 if quota is None else quota.znodes * COUNT_WORK
        return node

    def delete(self, path: bytes, version: int) -> int:
        """Delete a znode without children."""
        state = self.state
        if SLASH not in path or 0 in path or path in SPECIAL:
            return ERR_BAD_ARGUMENTS
        parent = state.nodes.get(parent_path(path))
        if parent is None:
            return ERR_NO_NODE
        if not permits(parent.acl, PERM_DELETE, self.session.identities):
            return ERR_NO_AUTH
        node = state.nodes.get(path)
        if node is None:
            return ERR_NO_NODE
        if version not in (-1, node.version):
            return ERR_BAD_VERSION
        if node.children is not None:
            return ERR_NOT_EMPTY
        if node.owner > 0 and node.owner != self.session.id:
            loss = loss_of(node, parent, self.wall_ms, self.session.id)
            if loss is not None:
                self._losses.append(loss)
        self.remove(node, parent)
        return OK

    def remove(self, node: Znode, parent: Znode) -> None:
        """Remove a znode without children, without any check."""
        self._record(_DELETED, node, parent)
        state = self.state
        state.touch(node)
        state.touch(parent)
        parent.pzxid = self.zxid
        state.detach(node, parent)
        if node.owner > 0:
            self._deleted_ephemerals.append((node.path, parent))

    def set_data(self, path: bytes, data: bytes | None, version: int) -> Znode | int:
        """Set the value of a znode. Returns the znode."""
        state = self.state
        node = state.nodes.get(path)
        if node is None:
            return ERR_NO_NODE if is_valid_path(path) else ERR_BAD_ARGUMENTS
        if not permits(node.acl, PERM_WRITE, self.session.identities):
            return ERR_NO_AUTH
        if data is not None and len(data) > VALUE_BYTES_MAX:
            return ERR_BAD_ARGUMENTS
        if state.quotas.table and state.quotas.refuses(path, 0, len(data or b"") - len(node.data or b"")):
            return ERR_QUOTA_EXCEEDED
        if version not in (-1, node.version):
            return ERR_BAD_VERSION
        if path.startswith(RESERVED) and state.feature_level >= ZOOKEEPER_LEVEL:
            if path in (CONFIG, FEATURES):
                return ERR_BAD_ARGUMENTS  # for every client: the state machine parses these values
            if described_by(path):
                data = None  # as in `create`
        self.replace(node, data)
        return node

    def replace(self, node: Znode, data: bytes | None) -> None:
        """Set the value of a znode, without any check."""
        self._record(_CHANGED, node, None)
        self.assign(node, data)

    def assign(self, node: Znode, data: bytes | None) -> None:
        """Set a value without recording the change: for a final change whose caller notifies the watches."""
        state = self.state
        state.touch(node)
        old = node.data
        growth = (0 if data is None else len(data)) - (0 if old is None else len(old))
        state.data_bytes += growth
        node.data = data
        node.version = next_version(node.version)
        node.mzxid = self.zxid
        node.mtime = self.wall_ms
        if node.owner < 0 and isinstance(node, TtlZnode):
            node.written_ms = state.cell_time_ms
            state.ttls.update(node)
        if state.quotas.table:
            state.quotas.grown(node, growth)

    def configure(self, path: bytes, data: bytes) -> None:
        """Publish a new membership in a reserved znode. The mtime is unchanged: a membership change has no timestamp."""
        node = self.state.nodes[path]
        self._record(_CHANGED, node, None)
        self.state.set_reserved_value(path, data)
        node.version = next_version(node.version)
        node.mzxid = self.zxid

    def set_acl(self, path: bytes, acl: list[AclEntry] | None, version: int) -> Znode | int:
        """Set the ACL of a znode. Returns the znode.

        It is not recorded: it is not allowed in a multi, and triggers no watch.
        """
        state = self.state
        if not is_valid_path(path):
            return ERR_BAD_ARGUMENTS
        access = self._acl_of(acl)
        if access is None:
            return ERR_INVALID_ACL
        node = state.nodes.get(path)
        if node is None:
            return ERR_NO_NODE
        if not permits(node.acl, PERM_ADMIN, self.session.identities):
            return ERR_NO_AUTH
        if version not in (-1, node.aversion):
            return ERR_BAD_VERSION
        state.touch(node)
        node.acl = access
        node.aversion = next_version(node.aversion)
        return node

    def check(self, path: bytes, version: int) -> int:
        """Check the version of a znode, as an operation of a multi."""
        node = self.state.nodes.get(path)
        if node is None:
            return ERR_NO_NODE if is_valid_path(path) else ERR_BAD_ARGUMENTS
        if not permits(node.acl, PERM_READ, self.session.identities):
            return ERR_NO_AUTH
        return OK if version in (-1, node.version) else ERR_BAD_VERSION

    # -- all or nothing --------------------------------------------------------------------------------

    def roll_back(self) -> None:
        """Undo every change of this request, the last one first. Watches are not notified."""
        changes, self._changes = self._changes, []
        self._losses.clear()
        self._deleted_ephemerals.clear()
        state = self.state
        for change in reversed(changes):
            node, parent = change.node, change.parent
            if parent is None:
                state.touch(node)
                growth = len(change.data or b"") - len(node.data or b"")
                state.data_bytes += growth
                node.data = change.data
                if state.quotas.table:
                    state.quotas.grown(node, growth)
                if isinstance(node, TtlZnode):
                    node.written_ms = change.written_ms
                    state.ttls.update(node)
                node.mzxid = change.mzxid
                node.mtime = change.mtime
                node.version = change.version
                continue
            state.touch(parent)
            if change.kind == _CREATED:
                state.touch(node)
                state.detach(node, parent)
            else:
                state.reattach(node, parent)
            parent.creates = change.creates
            parent.pzxid = change.pzxid

    def commit(self, sink: Outputs) -> None:
        """Make the changes of this request final, and notify the watches in the order of the changes."""
        changes, self._changes = self._changes, []
        if self._losses:
            for loss in self._losses:
                self.state.losses.add(loss)
            self._losses.clear()
        if self._deleted_ephemerals:
            for path, parent in self._deleted_ephemerals:
                self.state.handovers.deleted(path, parent, self.state.nodes, self.wall_ms)
            self._deleted_ephemerals.clear()
        if not self.watches.table:
            return
        if self._has_many_watchers(len(changes)):
            self._notify_in_parts(changes, sink)
        else:
            for change in changes:
                self._notify(change, change.zxid, sink)

    def notify_changed(self, nodes: list[Znode], sink: Outputs) -> None:
        """Notify the watches of znodes that were changed by `assign`."""
        if not self.watches.table:
            return
        if self._has_many_watchers(len(nodes)):
            self._notify_in_parts([_Change(_CHANGED, node, None, self.zxid) for node in nodes], sink)
        else:
            for node in nodes:
                self.watches.changed(node.path, node.acl, self.zxid, sink)

    def _has_many_watchers(self, changes: int) -> bool:
        return changes > 1 and changes * self.watches.connections > EVENTS_AT_ONCE_MAX

    def _notify_in_parts(self, changes: list[_Change], sink: Outputs) -> None:
        changes.reverse()
        self.unnotified = changes
        self.watches.begin_parts()
        self.resume_notifying(sink)

    def resume_notifying(self, sink: Outputs) -> None:
        """Send the watch events for the changes in `unnotified`, until the work limit is reached.

        These events carry no zxid. A client treats an event's zxid as fully seen, but more events for it may follow.
        """
        unnotified, state = self.unnotified, self.state
        while unnotified and state.work < state.work_max:
            state.work += EVENT_WORK
            self._notify(unnotified.pop(), NO_ZXID, sink)
        if not unnotified:
            self.watches.audience = None

    def _notify(self, change: _Change, zxid: int, sink: Outputs) -> None:
        watches, node, parent = self.watches, change.node, change.parent
        if parent is None:
            watches.changed(node.path, node.acl, zxid, sink)
        elif change.kind == _CREATED:
            watches.created(node.path, node.acl, parent.path, parent.acl, zxid, sink)
        else:
            watches.deleted(node.path, node.acl, parent.path, parent.acl, zxid, sink)

    def _record(self, kind: int, node: Znode, parent: Znode | None) -> None:
        self._changes.append(_Change(kind, node, parent, self.zxid))
