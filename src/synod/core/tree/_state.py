"""The replicated data, and the primitives through which every change to it goes.

`TreeState` is the layer below the operations. `Writer`, `Reader` and the reaper receive only this type, and it knows
nothing about requests, batches or watches. `PlainTree` builds those on top. It inherits the state instead of holding
it, which saves an attribute lookup for every field on the path of a request.

Read `TreeState.touch` first. Every caller must call it *before* changing a znode. It drops the znode's cached
encodings, and lets a running snapshot or digest capture the old content.

Only `attach` and `detach` add and remove znodes. They also update the indexes that depend on the set of znodes:
children, ephemerals, containers and counts.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

from synod.base import BALLOT_ZERO, Ballot, ConfigError, Configuration, Corruption, invariant
from synod.base._internal import mark_acyclic

from ._acl import OPEN_ACL, OPEN_WIRE, READ_ONLY_ACL, Acl, AclCache, Identity, permits, scan_entries
from ._batch import FEATURE_LEVEL, FEATURE_LEVEL_FIRST, PASSWORD_HASH_BYTES
from ._digest import BYTES_PER_COST, Digest, Entity, cost_of, entity_hash, hash_of
from ._limits import ACL_ENTRIES_STORED_MAX, ZOOKEEPER_LEVEL
from ._lock_handovers import Handovers
from ._lost_locks import Losses
from ._members import Addresses, addresses_in, config_value, features_value
from ._paths import ROOT, parent_path
from ._quotas import Quotas, limited_by
from ._reaper import TtlIndex
from ._scanner import Scanner
from ._session import Session, session_of_record
from ._snapshot import KIND_HEAD, KIND_SESSION, Head, SnapshotWalk, read_records
from ._znode import CONTAINER, TtlZnode, Znode, ttl_of, unpack_record

ZOOKEEPER: Final = b"/zookeeper"
QUOTA: Final = b"/zookeeper/quota"
CONFIG: Final = b"/zookeeper/config"
FEATURES: Final = b"/zookeeper/synod"
"""Tells a client that this is not Apache ZooKeeper, the feature level, and from level 2 on the members. Neither listed
nor counted."""

SPECIAL: Final = frozenset({ROOT, ZOOKEEPER, QUOTA, CONFIG, FEATURES})
"""Znodes that cannot be deleted. (Used only for membership tests, so the order has no effect.)"""

NO_IDENTITIES: Final[list[Identity]] = []

ENTITIES_PER_STEP: Final = 100
"""Number of small znodes that are loaded or freed per step: about a third of a millisecond. A large one counts as
several: see `cost_of`."""

NO_PASSWORD: Final = bytes(PASSWORD_HASH_BYTES)
"""A hash that no known password has."""

ZXID_MAX: Final = 1 << 62
"""Upper bound for the initial zxid. It leaves enough zxids for every write in the life of a cell."""

UNLIMITED_WORK: Final = 1 << 60
"""More work than any slot has, so that `apply` does not stop before its end."""


class TreeState:
    """The znodes, sessions and counters that are identical on every replica.

    Args:
        zxid: the initial zxid. A new in-memory cell and a restored cell start above every zxid that a client may have
            seen.
        configuration: the cell's initial membership, as canonical bytes. Membership changes replace it.
        supported_level: the highest feature level that this replica supports. Only tests override it.

    Invariant: `nodes` contains the parent of every znode except the root.
    Invariant: `containers` holds exactly the paths of the containers, and `ttls` the TTL znodes.
    Invariant: `idle` holds every container that has lost its last child, and no container that has a child.
    """

    __slots__ = (
        "_acls",
        "_digest",
        "_snapshot_epoch",
        "_walk",
        "cell_time_ms",
        "configuration",
        "containers",
        "data_bytes",
        "effort",
        "ephemerals",
        "era",
        "feature_level",
        "handovers",
        "idle",
        "losses",
        "nodes",
        "opening_ballot",
        "origins",
        "quotas",
        "rest",
        "sessions",
        "shares",
        "slot",
        "supported_level",
        "ttls",
        "visitors",
        "work",
        "work_max",
        "zxid",
    )

    def __init__(self, *, zxid: int = 0, configuration: bytes = b"", supported_level: int = FEATURE_LEVEL) -> None:
        invariant(0 <= zxid < ZXID_MAX, "a zxid starts between 0 and 2**62")
        self.zxid = zxid
        self.slot = 0
        self.cell_time_ms = 0
        self.opening_ballot: Ballot = BALLOT_ZERO
        self.origins: dict[int, tuple[int, int]] = {}
        self.configuration = configuration
        self.supported_level = supported_level
        self.feature_level = FEATURE_LEVEL_FIRST
        self.nodes: dict[bytes, Znode] = {}
        self.sessions: dict[int, Session] = {}
        self.visitors: dict[int, list[Identity]] = {}  # identities of sessions that are local to this replica
        self.containers: dict[bytes, None] = {}
        self.idle: dict[bytes, None] = {}
        self.ttls = TtlIndex()
        self.quotas = Quotas(self.nodes)
        self.ephemerals = 0
        self.data_bytes = 0
        self.era = 1
        self._acls = AclCache()
        self.losses = Losses()
        self.handovers = Handovers()
        self.effort = 0  # cost of reads beyond the bytes that `read` returned; the replica resets it
        self.work = 0  # cost of `apply` beyond the bytes of the requests; see `Tree.apply`
        self.work_max = UNLIMITED_WORK  # where `apply` stops
        self.shares = False  # whether `read` may leave the large parts of a reply in `rest`
        self.rest: tuple[bytes, ...] = ()
        self._digest = Digest()
        self._snapshot_epoch = 1
        self._walk: SnapshotWalk | None = None
        mark_acyclic(self.containers)
        self._create_reserved_znodes()

    def _create_reserved_znodes(self) -> None:
        """Create the reserved znodes. As with ZooKeeper, their stats are zero, and count no created children."""
        for path, data, acl in (
            (ROOT, b"", OPEN_ACL),
            (ZOOKEEPER, b"", OPEN_ACL),
            (QUOTA, b"", OPEN_ACL),
            (CONFIG, self.configuration, READ_ONLY_ACL),
            (FEATURES, self.features({}), READ_ONLY_ACL),
        ):
            parent = None if path in (ROOT, FEATURES) else self.nodes[parent_path(path)]
            self.attach(self.new_znode(path, data, acl, 0, 0, 0), parent)
        self.nodes[CONFIG].aversion = -1  # ZooKeeper sets this ACL with version -1, and the stat shows that value

    def features(self, addresses: Addresses) -> bytes:
        """Value of the reserved znode that shows the feature level, and from level 2 on the members."""
        return features_value(self.feature_level, self.configuration, addresses)

    @property
    def addresses(self) -> Addresses:
        """The replicas' client and HTTP addresses, as recorded in the log."""
        return {} if self.feature_level < ZOOKEEPER_LEVEL else addresses_in(self.nodes[FEATURES].data or b"{}")

    def config(self, addresses: Addresses, zxid: int) -> bytes:
        """Value of the reserved znode that shows the members to ZooKeeper's clients, as of its change at `zxid`."""
        if self.feature_level < ZOOKEEPER_LEVEL:
            return self.configuration
        return config_value(self.configuration, addresses, zxid)

    def members(self) -> bytes:
        """The members in ZooKeeper's form, at any feature level."""
        return config_value(self.configuration, self.addresses, self.nodes[CONFIG].mzxid)

    # -- every change starts here ----------------------------------------------------------------------

    def touch(self, node: Znode) -> None:
        """Prepare a znode for a change. Call this before any of its fields changes."""
        node.stat = None
        node.listing = None
        if node.era != self.era:
            self._first_touch(node)

    def touch_session(self, session: Session) -> None:
        """Prepare a session for a change. Call this before any of its replicated fields changes."""
        if session.era != self.era:
            self._first_touch(session)

    def _first_touch(self, entity: Entity) -> None:
        invariant(entity.era >= 0, "a deleted entity does not change")
        self._digest.touched(entity)
        if self._walk is not None:
            self._walk.pre_image(entity)
        entity.era = self.era

    # -- adding and removing znodes --------------------------------------------------------------------

    def new_znode(self, path: bytes, data: bytes | None, acl: Acl, zxid: int, wall_ms: int, owner: int) -> Znode:
        """Create a znode without adding it to the tree."""
        if ttl_of(owner):
            written_ms = self.cell_time_ms
            return TtlZnode(path, data, acl, zxid, wall_ms, owner, self.era, self._snapshot_epoch, written_ms)
        return Znode(path, data, acl, zxid, wall_ms, owner, self.era, self._snapshot_epoch)

    def attach(self, node: Znode, parent: Znode | None) -> None:
        """Add a new znode to the tree. The caller has touched the parent, and updates its counters."""
        self.nodes[node.path] = node
        self._digest.added(node)
        self._enter(node, parent)

    def _enter(self, node: Znode, parent: Znode | None) -> None:
        path = node.path
        if parent is not None:
            if parent.children is None:
                parent.children = {path: None}
                mark_acyclic(parent.children)
                if parent.owner < 0:
                    self.idle.pop(parent.path, None)
                    if isinstance(parent, TtlZnode):
                        self.ttls.update(parent)
            else:
                parent.children[path] = None
        owner = node.owner
        if owner > 0:
            self.sessions[owner].ephemerals[path] = None
            self.ephemerals += 1
        elif owner:
            if isinstance(node, TtlZnode):
                self.ttls.add(node)
            else:
                self.containers[path] = None
                if node.creates and node.children is None:
                    self.idle[path] = None
        data = node.data
        size = 0 if data is None else len(data)
        self.data_bytes += len(path) + size
        if self.quotas.table:
            self.quotas.charge(path, 1, size)

    def detach(self, node: Znode, parent: Znode) -> None:
        """Remove a touched znode without children from the tree."""
        path = node.path
        del self.nodes[path]
        children = parent.children
        if children is not None:
            del children[path]
            if not children:
                parent.children = None
                if parent.owner < 0 and parent.path in self.containers:
                    self.idle[parent.path] = None
                elif isinstance(parent, TtlZnode):
                    self.ttls.update(parent)
        owner = node.owner
        if owner > 0:
            del self.sessions[owner].ephemerals[path]
            self.ephemerals -= 1
        elif owner:
            if isinstance(node, TtlZnode):
                self.ttls.remove(node)
            else:
                del self.containers[path]
                self.idle.pop(path, None)
        data = node.data
        size = 0 if data is None else len(data)
        self.data_bytes -= len(path) + size
        if self.quotas.table:
            self.quotas.charge(path, -1, -size)
            limited = limited_by(path)
            if limited:
                self.quotas.end(limited)
        node.era = -1 - self.era

    def reattach(self, node: Znode, parent: Znode) -> None:
        """Undo a `detach` of the same batch, within the same era."""
        invariant(node.era == -1 - self.era, "only a znode that has just gone can come back")
        node.era = self.era
        self.nodes[node.path] = node
        self._enter(node, parent)
        self.begin_quota_if_defined(node)

    def begin_quota_if_defined(self, node: Znode) -> None:
        """Start enforcing the quota that a new znode defines, if any."""
        if self.feature_level >= ZOOKEEPER_LEVEL and limited_by(node.path):
            self.quotas.begin(node)

    def share_acl(self, entries: tuple[tuple[int, bytes, bytes], ...]) -> Acl:
        """Return the shared object for this ACL."""
        return self._acls.share(entries)

    # -- sessions --------------------------------------------------------------------------------------

    def new_session(self, id_: int, timeout_ms: int, password_hash: bytes) -> Session:
        """Open a session."""
        session = Session(id_, timeout_ms, password_hash, self.era, self._snapshot_epoch)
        self.sessions[id_] = session
        self._digest.added(session)
        return session

    def remove_session(self, session: Session) -> None:
        """Remove a session whose ephemerals are deleted."""
        invariant(not session.ephemerals, "a session's ephemerals go before it")
        self.touch_session(session)
        del self.sessions[session.id]
        session.era = -1 - self.era

    def identities(self, session: int) -> list[Identity]:
        """The identities that a session has proved; empty when the session has ended."""
        known = self.sessions.get(session)
        return self.visitors.get(session, NO_IDENTITIES) if known is None else known.identities

    def may(self, session: int, path: bytes, perm: int) -> bool:
        """Whether a session has a permission at a znode."""
        node = self.nodes.get(path)
        return node is not None and permits(node.acl, perm, self.identities(session))

    # -- digests ---------------------------------------------------------------------------------------

    def freeze(self) -> None:
        """Begin a digest of the current state; `digest_step` computes it."""
        self.era += 1
        self._digest.freeze(self.slot, self._head().encode(), self.era)

    def digest(self) -> int:
        """The last completed digest, an integer below 2**128; 0 before the first."""
        return self._digest.value

    def compute_digest(self) -> int:
        """Compute the digest of the current state directly. Slow: it hashes every entity, for tests."""
        total = sum(entity_hash(znode) for znode in self.nodes.values())
        total += sum(entity_hash(session) for session in self.sessions.values())
        return (total + hash_of(self._head().encode(), b"head")) % (1 << 128)

    @property
    def digest_slot(self) -> int:
        """Slot of the last completed digest; 0 before the first."""
        return self._digest.slot

    @property
    def frozen_slot(self) -> int:
        """Slot of the last digest that was begun; 0 before the first."""
        return self._digest.frozen_slot

    @property
    def digest_pending(self) -> bool:
        """Whether `digest_step` has work to do."""
        return self._digest.pending

    def digest_step(self, budget_nodes: int) -> bool:
        """Hash up to `budget_nodes` small entities, or fewer large ones; each takes about 3 microseconds.

        Returns whether there is more to do.
        """
        return self._digest.step(budget_nodes)

    def _head(self) -> Head:
        return Head(
            slot=self.slot,
            zxid=self.zxid,
            cell_time_ms=self.cell_time_ms,
            opening=(self.opening_ballot[0], self.opening_ballot[1]),
            level=self.feature_level,
            origins=self.origins,
            configuration=self.configuration,
        )

    # -- snapshots -------------------------------------------------------------------------------------

    def begin_snapshot(self) -> None:
        """Begin a snapshot of the current state. An unfinished one is abandoned."""
        self.era += 1
        self._snapshot_epoch += 1
        self._walk = SnapshotWalk(
            self._snapshot_epoch,
            self.feature_level,
            self._head().encode(),
            roots=[FEATURES, ROOT],
            nodes=self.nodes,
            sessions=list(reversed(self.sessions.values())),
        )

    def snapshot_step(self, bytes_max: int) -> bytes | None:
        """Return the next chunk of the snapshot; None when it is complete, or none was begun."""
        if self._walk is None:
            return None
        chunk = self._walk.step(bytes_max)
        if chunk is None:
            self._walk = None
        return chunk

    def abandon_snapshot(self) -> None:
        """Abandon the unfinished snapshot."""
        self._walk = None

    def _load(self, chunks: Iterable[bytes]) -> Iterator[None]:
        """Replace this state by that of a snapshot, in steps of about a third of a millisecond.

        Raises:
            Corruption: the snapshot is damaged or incomplete. Do not use this object any more.
        """
        self.nodes.clear()
        self.containers.clear()
        self.idle.clear()
        self.ttls = TtlIndex()
        self.data_bytes = 0
        self._digest = Digest()
        left = ENTITIES_PER_STEP
        early: list[Znode] = []  # read before their parents or owners
        for kind, record in read_records(chunks, self.supported_level):
            if kind == KIND_HEAD:
                self._load_head(record)
            elif kind == KIND_SESSION:
                session = session_of_record(record, self.era, self._snapshot_epoch)
                if session is None or session.id <= 0 or session.id in self.sessions:
                    raise _corruption("a session is broken or there twice")
                self.sessions[session.id] = session
                self._digest.added(session)
            else:
                node = self._load_znode(record)
                if not self._link_loaded(node):
                    early.append(node)
            left -= 1 + len(record) // BYTES_PER_COST
            if left <= 0:
                left = ENTITIES_PER_STEP
                yield
        if not all(path in self.nodes for path in sorted(SPECIAL)):
            raise _corruption("a reserved znode is missing")
        for node in early:
            if not self._link_loaded(node):
                raise _corruption(f"{node.path!r} has no parent, or an owner that is gone")
            left -= 1
            if left <= 0:
                left = ENTITIES_PER_STEP
                yield
        if self.feature_level >= ZOOKEEPER_LEVEL:
            self._check_addresses()
            yield from self.quotas.begin_all()

    def _check_addresses(self) -> None:
        """Reject a loaded state with unreadable addresses, which would crash the replica after every start."""
        try:
            addresses_in(self.nodes[FEATURES].data or b"{}")
        except (ValueError, TypeError, AttributeError, RecursionError) as broken:
            raise _corruption(f"the addresses of its members cannot be read: {broken}") from broken

    def free_in_steps(self) -> Iterator[None]:
        """Free the memory of a state that is no longer used, in steps of about a third of a millisecond.

        Freeing a million znodes at once takes half a second.
        """
        self._walk = None
        nodes, left = self.nodes, ENTITIES_PER_STEP
        while nodes:
            node = nodes.popitem()[1]
            left -= cost_of(node)
            node.children = node.data = None  # the digest may still refer to the znode
            if left <= 0:
                left = ENTITIES_PER_STEP
                yield
        nodes.clear()  # an emptied dict keeps its table
        for cost in chain(self._digest.release(), self.ttls.release()):
            left -= cost
            if left <= 0:
                left = ENTITIES_PER_STEP
                yield

    def start_new_cell(self, configuration: bytes) -> None:
        """Turn this restored state into the initial state of a new cell.

        This drops everything that belongs to the replicas of the old cell. Sessions remain until they expire, since a
        lock holder may still rely on its lease. But no client can resume its session, because it would not notice that
        its last writes may have been lost. The zxid jumps forward when the first leader takes over; see `Tree.apply`.
        """
        self.era += 1
        # The first leader would not raise 0, and the old cell may have had its first writes after the backup.
        self.zxid = max(self.zxid, 1)
        self.opening_ballot = BALLOT_ZERO
        self.origins = {}
        self.configuration = configuration
        self.set_reserved_value(CONFIG, self.config({}, self.nodes[CONFIG].mzxid))
        if self.feature_level >= ZOOKEEPER_LEVEL:
            self.set_reserved_value(FEATURES, self.features({}))
        for session in self.sessions.values():
            self.touch_session(session)
            session.password_hash = NO_PASSWORD
            session.identities = []
            session.silent_since_ms = None  # the client may have been active after the backup

    def set_reserved_value(self, path: bytes, value: bytes) -> None:
        """Replace the value of a reserved znode. Its version stays."""
        node = self.nodes[path]
        self.touch(node)
        self.data_bytes += len(value) - len(node.data or b"")
        node.data = value

    def _load_head(self, record: bytes) -> None:
        head = Head.decode(record)
        if not FEATURE_LEVEL_FIRST <= head.level <= self.supported_level:
            raise _corruption(f"the cell's feature level is {head.level}")
        try:
            if head.configuration:
                Configuration.decode(head.configuration)
        except ConfigError as broken:
            raise _corruption(f"its members cannot be read: {broken}") from broken
        self.slot, self.zxid, self.cell_time_ms = head.slot, head.zxid, head.cell_time_ms
        self.opening_ballot = Ballot(*head.opening)
        self.feature_level = head.level
        self.origins = head.origins
        self.configuration = head.configuration

    def _link_loaded(self, node: Znode) -> bool:
        """Connect a loaded znode with its parent and owner. Returns False if one of them is not loaded yet."""
        path, owner = node.path, node.owner
        parent = None
        if path not in (ROOT, FEATURES):
            parent = self.nodes.get(parent_path(path))
            if parent is None:
                return False
        if owner > 0 and owner not in self.sessions:
            return False
        self._enter(node, parent)
        return True

    def _load_znode(self, record: bytes) -> Znode:
        parts = unpack_record(record)
        if parts is None:
            raise _corruption("a znode is broken")
        path, data, acl_wire, numbers, written_ms = parts
        if path[:1] != b"/" or path in self.nodes:
            raise _corruption(f"{path!r} is no path or is there twice")
        acl = OPEN_ACL
        if acl_wire != OPEN_WIRE:
            scanner = Scanner(acl_wire, 0, len(acl_wire))
            entries = scan_entries(scanner, ACL_ENTRIES_STORED_MAX)
            if not entries or scanner.bad or scanner.at != len(acl_wire):
                raise _corruption(f"the ACL of {path!r} is broken")
            acl = self.share_acl(tuple(entries))
        node = self.new_znode(path, data, acl, 0, 0, numbers[-1])
        if isinstance(node, TtlZnode):
            node.written_ms = written_ms
        (
            node.czxid,
            node.mzxid,
            node.pzxid,
            node.ctime,
            node.mtime,
            node.version,
            node.creates,
            node.aversion,
            node.owner,
        ) = numbers
        self.nodes[path] = node
        self._digest.added(node)
        return node

    # -- checks ----------------------------------------------------------------------------------------

    def check(self) -> None:
        """Assert every invariant of the state; slow, for tests and the simulator.

        Raises:
            InvariantViolation: one does not hold.
        """
        owned: dict[int, list[bytes]] = {}
        children: dict[bytes, list[bytes]] = {}
        containers: list[bytes] = []
        size = 0
        for path, node in self.nodes.items():
            invariant(path is node.path, "a znode and the table share one path object")
            invariant(node.era >= 0, "a znode in the table is not marked as deleted")
            if path not in (ROOT, FEATURES):
                children.setdefault(parent_path(path), []).append(path)
            if node.owner > 0:
                owned.setdefault(node.owner, []).append(path)
            elif node.owner == CONTAINER:
                containers.append(path)
            size += len(path) + len(node.data or b"")
        for path, node in self.nodes.items():
            have = sorted(node.children or ())
            invariant(have == sorted(children.pop(path, [])), f"the children of {path!r} are those below it")
            invariant(node.children is None or bool(have), f"{path!r} has no empty table of children")
            invariant(node.creates >= len(have) or path in (ROOT, ZOOKEEPER), f"{path!r} counted its creations")
        invariant(not children, "every znode has a parent")
        for session in self.sessions.values():
            invariant(
                sorted(session.ephemerals) == sorted(owned.pop(session.id, [])),
                "a session's ephemerals are the znodes that it owns",
            )
        invariant(not owned, "every owner is a session")
        invariant(sorted(containers) == sorted(self.containers), "the containers are known")
        for path in containers:
            node = self.nodes[path]
            invariant(
                (path in self.idle) >= (node.children is None and node.creates > 0), "no empty container is missed"
            )
            invariant(path not in self.idle or node.children is None, "and none that is in use is looked at")
        invariant(all(path in self.containers for path in self.idle), "only containers are deleted for being empty")
        self.ttls.check(self.nodes)
        if self.feature_level >= ZOOKEEPER_LEVEL:
            self.quotas.check()
        invariant(self.ephemerals == sum(len(s.ephemerals) for s in self.sessions.values()), "ephemerals are counted")
        invariant(self.data_bytes == size, "bytes are counted")


def _corruption(fault: str) -> Corruption:
    return Corruption(f"the snapshot of the tree is unusable: {fault}")
