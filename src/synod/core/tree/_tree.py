"""The reference implementation of the state machine: applies batches from the log, and serves reads.

`PlainTree` does everything in the simplest way. A write passes through these methods:

    `apply`          parses a batch, advances the cell time, and runs its commands
    `_apply_group`   skips duplicate groups, and checks that each slice's session is still attached to its sender
    `_apply_frame`   assigns a zxid to one request, and encodes the reply
    `_write`         parses the request, and calls `_writes` or `_multi`, which change the state and fire watches

Every replica applies every write, but only the replica that the client is connected to builds a reply. Replies and
session events reach the host through a `Sink`. `PlainTree.read` serves one read, using `_reads`.

Replicas use the subclass `Tree` in `_fast_paths`. The two must always produce the same results, which a property test
checks by running them side by side.

No bytes from a client can cause an exception here. After `UnknownCommand` or `InvariantViolation`, the replica must
stop.
"""

import struct
from typing import TYPE_CHECKING, Final, Protocol

from synod.base import (
    BALLOT_ZERO,
    ZXIDS_PER_MILLISECOND,
    Ballot,
    ConfigError,
    Configuration,
    InvariantViolation,
    is_change,
)
from synod.base._internal import BY_CLOCK_AT_EACH_START, mark_acyclic
from synod.wire import (
    ERR_AUTH_FAILED,
    ERR_MARSHALLING,
    ERR_RECONFIG_DISABLED,
    ERR_SESSION_EXPIRED,
    ERR_SESSION_MOVED,
    ERR_UNIMPLEMENTED,
    OK,
    OP_CHECK,
    OP_CLOSE_SESSION,
    OP_CREATE,
    OP_CREATE_CONTAINER,
    OP_CREATE_TTL,
    OP_DELETE,
    OP_MULTI,
    OP_RECONFIG,
    OP_SET_ACL,
    OP_SET_DATA,
    WRITE_OPS,
)

from ._acl import IP, SUPER, X509, Identity, scan_entries
from ._batch import (
    BATCH_VERSION,
    COMMAND_EXPIRE,
    COMMAND_SILENT,
    FEATURE_LEVEL,
    AddressesOf,
    Attach,
    Auth,
    Batch,
    CreateSession,
    DigestNow,
    Group,
    Liveness,
    Opening,
    Raise,
    Slice,
    UnknownCommand,
    parse_batch,
)
from ._limits import (
    DIGEST_SLOTS,
    ENDING_WORK,
    IDENTITIES_MAX,
    OPERATION_WORK,
    SESSION_TIMEOUT_MS_MAX,
    SESSIONS_MAX,
    SILENCE_STAYS_LEVEL,
    ZOOKEEPER_LEVEL,
)
from ._members import Addresses, moved
from ._multi import parse as parse_multi
from ._multi import run as run_multi
from ._paths import parent_path
from ._quotas import QUOTA_ROOT, described_by
from ._reads import Reader, reply
from ._reaper import is_any_due, take_due
from ._scanner import Scanner, int32_at, three_int32_at
from ._session import Session
from ._state import CONFIG, FEATURES, UNLIMITED_WORK, ZXID_MAX, TreeState
from ._watches import Outputs, Watches
from ._writes import NO_TTL, Writer
from ._znode import Znode, stat_bytes

if TYPE_CHECKING:
    from mypy_extensions import i64


_CONNECTION_SCHEMES: Final = frozenset((IP, SUPER, X509))
"""Identity schemes that the origin derives from the connection. The client itself authenticates with all other schemes."""


class Sink(Protocol):
    """The callbacks through which the state machine passes replies, events and session changes to its host."""

    origin: int
    boot: int

    def output(self, session: int, attach_epoch: int) -> list[bytes] | None:
        """The output of the local connection with this attachment, or None.

        Called once per local slice and auth item.
        """
        ...

    def watcher(self, conn: int) -> list[bytes] | None:
        """The output of a connection for watch events; None when it is closed."""
        ...

    def opened(self, conn: int, session: int, attach_epoch: int, timeout_ms: int) -> None:
        """Report the result of a local connection's create_session or attach; session 0 means refused."""
        ...

    def group_applied(self, origin: int, boot: int, seq: int) -> None:
        """Report that a group was applied."""
        ...

    def group_skipped(self, origin: int, boot: int, seq: int) -> None:
        """Report that a group had no effect: it was a duplicate, came after a gap, or predates a restart."""
        ...

    def session_opened(self, session: int, timeout_ms: int) -> None:
        """Report a new session, on any replica."""
        ...

    def sessions_touched(self, sessions: list[int]) -> None:
        """Report that these sessions have activity in the log. Called once per group, to save calls."""
        ...

    def session_awake(self, session: int) -> None:
        """Report that a session is no longer marked as unresponsive."""
        ...

    def session_moved(self, session: int, attach_epoch: int) -> None:
        """Report a new attachment of the session: the host closes connections with an earlier one."""
        ...

    def session_ended(self, session: int) -> None:
        """Report that the session was closed or has expired."""
        ...

    def interrupted(self, session: int, attach_epoch: int) -> None:
        """Report that the rest of the current local slice is applied later, after another call of `output`.

        Until then, reads that the client sent after the slice must wait.
        """
        ...


PACK_REPLY: Final = struct.Struct(">iiq4x").pack

_WRITES: Final = WRITE_OPS - {OP_CHECK, OP_CLOSE_SESSION}
"""The requests of `PlainTree._write`. OP_CHECK exists only within a multi."""


class _ResumePoint:
    """The position at which `apply` paused, and the values from before the batch that the next call needs.

    `command` is the index of the next command. `item` and `at` are the position within a group, and 0 at its start.
    """

    __slots__ = ("at", "ballot", "command", "item", "touched", "zxid")

    def __init__(self, item: int, at: int, touched: list[int]) -> None:
        self.item = item
        self.at = at
        self.touched = touched
        self.command = 0
        self.zxid = 0
        self.ballot = BALLOT_ZERO


class PlainTree(TreeState):
    """The replicated state machine of one replica, without fast paths. `TreeState` describes the arguments."""

    __slots__ = ("_reader", "_reply", "_resume_point", "_writer", "watches")

    def __init__(self, *, zxid: int = 0, configuration: bytes = b"", supported_level: int = FEATURE_LEVEL) -> None:
        super().__init__(zxid=zxid, configuration=configuration, supported_level=supported_level)
        self._resume_point: _ResumePoint | None = None
        self._reply = b""  # a reply that is held back until the events of its request have been sent
        self.watches = Watches(self)
        self._writer = Writer(self, self.watches)
        self._reader = Reader(self, self.watches)

    @property
    def znodes(self) -> int:
        """Number of znodes, without the one that shows the feature level."""
        return len(self.nodes) - 1

    @property
    def approximate_bytes(self) -> int:
        """Total size of paths and values, as ZooKeeper counts its data size."""
        return self.data_bytes

    def check(self) -> None:
        """Assert every invariant of the state and of the watches; slow, for tests and the simulator."""
        super().check()
        self.watches.check()

    # -- applying --------------------------------------------------------------------------------------

    @property
    def is_applying(self) -> bool:
        """Whether the next slot is only partly applied, so that the state does not correspond to any slot."""
        return self._resume_point is not None

    def apply(self, slot: int, batch: bytes, sink: Sink, work_max: int = UNLIMITED_WORK) -> bool:
        """Apply the value of one slot. Return False if the call must be repeated with the same value.

        A short request can be expensive: it may have a long ACL, many operations or many watchers. `work` counts this
        cost, in addition to the bytes of the requests. When it reaches `work_max`, `apply` pauses between two requests,
        or between two events of a large transaction, and `slot` stays at the previous slot. The final state does not
        depend on where a replica pauses.

        Raises:
            UnknownCommand: this version does not support part of the batch. Nothing was applied.
            InvariantViolation: this is not the next slot, or the state is inconsistent.
        """
        is_complete = self._apply_slot(slot, batch, sink, work_max)
        mark_acyclic(self.nodes)  # a new znode may have removed the mark
        return is_complete

    def _apply_slot(self, slot: int, batch: bytes, sink: Sink, work_max: int) -> bool:
        if slot != self.slot + 1:
            raise InvariantViolation(f"slot {slot} is applied right after slot {slot - 1}, not {self.slot}")
        digest_now = slot % DIGEST_SLOTS == 0
        zxid_before, ballot_before = self.zxid, self.opening_ballot
        resume, self._resume_point = self._resume_point, None
        done = 0
        self.work, self.work_max = 0, work_max
        if self._writer.unnotified:
            self._writer.resume_notifying(sink)
            if self._writer.unnotified:
                self._resume_point = resume
                return False
        if batch and batch[0] != BATCH_VERSION and is_change(batch):
            if resume is None:
                self._apply_change(slot, batch, sink)
            if self._writer.unnotified:
                self._stop_at(_ResumePoint(0, 0, []), 0, zxid_before, ballot_before)
                return False
        elif batch:
            parsed = parse_batch(batch, self.supported_level)
            self.slot = slot
            left: _ResumePoint | None = None
            if resume is not None:
                done, zxid_before, ballot_before = resume.command, resume.zxid, resume.ballot
            elif parsed.proposer is not None and parsed.proposer != self.opening_ballot:
                parsed.commands = []  # the origins have resent these groups to a later leader
            else:
                self._advance_time(parsed, sink)
                if self._writer.unnotified:
                    self._stop_at(_ResumePoint(0, 0, []), 0, zxid_before, ballot_before)
                    return False
            for number, command in enumerate(parsed.commands):
                left = None
                if isinstance(command, DigestNow):
                    digest_now = True
                elif number < done:
                    continue
                elif isinstance(command, Group):
                    left = self._apply_group(command, batch, resume, sink)
                    resume = None
                elif isinstance(command, Liveness):
                    self._apply_liveness(command, sink)
                elif isinstance(command, Opening):
                    self.opening_ballot = command.ballot
                    if zxid_before > 0 and ballot_before == BALLOT_ZERO:
                        # The state comes from another cell, which may have continued since the backup. Clients and
                        # stores may have seen higher zxids of that cell, so the new cell must start above them.
                        self._raise_zxid(parsed.wall_ms)
                        self._record_restore_zxid()
                    elif self._follows_clock():
                        self._raise_zxid(parsed.wall_ms)
                elif isinstance(command, Raise):
                    self._raise_level(command.level, sink)
                elif isinstance(command, AddressesOf):
                    self._apply_addresses(command.addresses, sink)
                following = number
                is_last = number + 1 == len(parsed.commands)
                if left is None and (self._writer.unnotified or (self.work >= work_max and not is_last)):
                    following = number + 1
                    left = _ResumePoint(0, 0, [])
                if left is not None:
                    self._stop_at(left, following, zxid_before, ballot_before)
                    return False
        self.slot = slot
        # Skip this digest if much of the previous one is still unhashed, as after a restart. The other replicas compute
        # it, and this replica joins in for the next one.
        if digest_now and not self._digest.backlogged:
            self.freeze()
        return True

    def _raise_zxid(self, wall_ms: int) -> None:
        self.zxid = max(self.zxid + 1, min(wall_ms * ZXIDS_PER_MILLISECOND, ZXID_MAX >> 1))

    def _follows_clock(self) -> bool:
        """Whether each leader starts above the zxids of any temporary cell that has run since the previous leader."""
        try:
            return Configuration.decode(self.configuration).backup == BY_CLOCK_AT_EACH_START
        except ConfigError:  # a tree without a cell, as in tests, has no configuration
            return False

    def _record_restore_zxid(self) -> None:
        """Keep the first zxid of a restored cell, as the czxid of a reserved znode: see `Reader._set_watches`."""
        if self.feature_level >= ZOOKEEPER_LEVEL:
            node = self.nodes[FEATURES]
            self.touch(node)
            node.czxid = node.mzxid = self.zxid

    def _stop_at(self, resume: _ResumePoint, command: int, zxid_before: int, ballot_before: Ballot) -> None:
        """Record where the next call of `apply` resumes: at this command, or at a position within it."""
        resume.command, resume.zxid, resume.ballot = command, zxid_before, ballot_before
        self._resume_point = resume
        self.slot -= 1

    def _apply_change(self, slot: int, value: bytes, sink: Sink) -> None:
        """Apply a membership change. It has no effect unless it is based on the current configuration."""
        try:
            before = Configuration.decode(self.configuration)
            after = before.after(value)
        except ConfigError as unknown:
            raise UnknownCommand(str(unknown)) from unknown
        self.slot = slot
        if after.generation == before.generation:
            self.configuration = after.encode()  # at most disks were named, which clients do not notice
        else:
            addresses = moved(self.configuration, after.encode(), self.addresses)
            self.configuration = after.encode()
            self.zxid += 1
            self._writer.zxid = self.zxid
            self._publish_members(addresses, sink)

    def _publish_members(self, addresses: Addresses, sink: Sink) -> None:
        """Publish changed members or addresses in the reserved znodes."""
        self._writer.configure(CONFIG, self.config(addresses, self.zxid))
        if self.feature_level >= ZOOKEEPER_LEVEL:
            self._writer.configure(FEATURES, self.features(addresses))
        self._writer.commit(sink)

    def _apply_addresses(self, told: Addresses, sink: Sink) -> None:
        """Record the addresses of members. This consumes a zxid only if an address has changed."""
        members = [member.id for member in Configuration.decode(self.configuration).members]
        known = self.addresses
        after = {**known, **{id_: addresses for id_, addresses in told.items() if id_ in members}}
        if after != known and self.feature_level >= ZOOKEEPER_LEVEL:
            self.zxid += 1
            self._writer.zxid = self.zxid
            self._publish_members(after, sink)

    def _advance_time(self, batch: Batch, sink: Sink) -> None:
        """Advance the cell time, which never decreases, and delete the containers and TTL znodes that are due."""
        writer = self._writer
        writer.wall_ms = batch.wall_ms
        before = self.cell_time_ms
        now = max(before, batch.cell_time_ms)
        self.cell_time_ms = now
        if self.idle or self.ttls.count:
            for node in take_due(self, before, now):
                self.zxid += 1
                writer.zxid = self.zxid
                writer.remove(node, self.nodes[parent_path(node.path)])
            writer.commit(sink)

    def would_reap(self, since_ms: int, now_ms: int) -> bool:
        """Whether a batch that advances the cell time to `now_ms` would delete any znode.

        `since_ms` is the time of the previous check, up to which nothing was due.
        """
        return is_any_due(self, max(since_ms, self.cell_time_ms), now_ms)

    def _raise_level(self, level: int, sink: Sink) -> None:
        """Switch to the rules of a feature level, and show the level in the reserved znode."""
        if level > self.feature_level:
            writer, before, addresses = self._writer, self.feature_level, self.addresses
            self.zxid += 1
            writer.zxid = self.zxid
            self.feature_level = level
            writer.replace(self.nodes[FEATURES], self.features(addresses))
            if before < ZOOKEEPER_LEVEL <= level:
                writer.configure(CONFIG, self.config({}, self.zxid))
                self._begin_quotas()
            writer.commit(sink)

    def _begin_quotas(self) -> None:
        """Begin the quotas that clients have set at a lower feature level, where they had no effect."""
        waiting = [QUOTA_ROOT]
        while waiting:
            node = self.nodes[waiting.pop()]
            waiting.extend(node.children or ())
            if described_by(node.path) and node.data is not None:
                self.touch(node)
                self.data_bytes -= len(node.data)
                node.data = None
        for _ in self.quotas.begin_all():
            pass

    def _apply_group(self, group: Group, batch: bytes, resume: _ResumePoint | None, sink: Sink) -> _ResumePoint | None:
        """Apply the items that an origin forwarded, or skip all of them if the group is out of order or a duplicate.

        Returns the position at which it paused if the work limit was reached, and otherwise None.
        """
        boot, seq = group.boot, group.seq
        items = group.items
        touched: list[int] = []
        if resume is not None and (resume.item or resume.at):
            items, touched = items[resume.item :], resume.touched
            if resume.at:
                first = items[0]
                assert isinstance(first, Slice)
                first.start = resume.at
        else:
            known_boot, known_seq = self.origins.get(group.origin, (0, 0))
            if not (seq == known_seq + 1 if boot == known_boot else boot > known_boot and seq == 1):
                sink.group_skipped(group.origin, boot, seq)
                return None
            self.origins[group.origin] = (boot, seq)
        local = group.origin == sink.origin and boot == sink.boot
        for item in items:
            if isinstance(item, Slice):
                out = sink.output(item.session, item.attach_epoch) if local else None
                session = self.sessions.get(item.session)
                if session is not None and session.attach_epoch == item.attach_epoch:
                    self._revive(session)
                    touched.append(session.id)
                    if self._reply:
                        if out is not None:
                            out.append(self._reply)
                        self._reply = b""
                    at = self._apply_slice(session, batch, item.start, item.end, out, sink)
                    if self._writer.unnotified and session.id not in self.sessions:
                        return _ResumePoint(group.items.index(item) + 1, 0, touched)  # the session was closed
                    if at < item.end or self._writer.unnotified:
                        if out is not None:
                            sink.interrupted(item.session, item.attach_epoch)
                        return _ResumePoint(group.items.index(item), at, touched[:-1])
                elif out is not None:
                    self._refuse_slice(ERR_SESSION_EXPIRED if session is None else ERR_SESSION_MOVED, batch, item, out)
            elif isinstance(item, CreateSession):
                self._create_session(item, local, sink)
            elif isinstance(item, Attach):
                self._attach_session(item, local, sink)
            elif isinstance(item, Auth):
                self._authenticate(item, local, touched, sink)
            if self.work >= self.work_max and item is not items[-1]:
                return _ResumePoint(group.items.index(item) + 1, 0, touched)
        if touched:
            sink.sessions_touched(touched)
        sink.group_applied(group.origin, boot, seq)
        return None

    # -- sessions --------------------------------------------------------------------------------------

    def _revive(self, session: Session) -> None:
        """Clear a session's unresponsive mark, because the log has a request from its client."""
        if session.silent_since_ms is not None:
            self.touch_session(session)
            session.silent_since_ms = None

    def _create_session(self, item: CreateSession, local: bool, sink: Sink) -> None:
        if len(self.sessions) >= SESSIONS_MAX:
            if local:
                sink.opened(item.conn, 0, 0, 0)
            return
        self.zxid += 1
        timeout_ms = min(max(item.timeout_ms, 1), SESSION_TIMEOUT_MS_MAX)
        session = self.new_session(self.zxid, timeout_ms, item.password_hash)
        if local:
            sink.opened(item.conn, session.id, session.attach_epoch, timeout_ms)
        sink.session_opened(session.id, timeout_ms)

    def _attach_session(self, item: Attach, local: bool, sink: Sink) -> None:
        session = self.sessions.get(item.session)
        if session is None or session.password_hash != item.password_hash or session.attach_epoch >= 0xFFFF_FFFF:
            if local:
                sink.opened(item.conn, 0, 0, 0)
            return
        self.touch_session(session)
        session.attach_epoch += 1
        session.timeout_ms = min(max(item.timeout_ms, 1), SESSION_TIMEOUT_MS_MAX)
        session.silent_since_ms = None
        # Identities belong to a connection. Clients prove theirs again after a reconnect.
        session.identities = []
        # The host must close the old connection before the new one takes its place in the tables.
        sink.session_moved(session.id, session.attach_epoch)
        if local:
            sink.opened(item.conn, session.id, session.attach_epoch, session.timeout_ms)

    def _authenticate(self, item: Auth, local: bool, touched: list[int], sink: Sink) -> None:
        out = sink.output(item.session, item.attach_epoch) if local else None
        if item.scheme in _CONNECTION_SCHEMES:  # supplied by the origin, so there is no request to reply to
            out = None
        session = self.sessions.get(item.session)
        if session is None or session.attach_epoch != item.attach_epoch:
            if out is not None:
                code = ERR_SESSION_EXPIRED if session is None else ERR_SESSION_MOVED
                out.append(reply(item.xid, 0, code))
            return
        if item.scheme not in _CONNECTION_SCHEMES:  # an identity from the origin does not show client activity
            self._revive(session)
            touched.append(session.id)
        elif self.feature_level < SILENCE_STAYS_LEVEL:
            self._revive(session)
        identity: Identity = (item.scheme, item.identity)
        kept = [known for known in session.identities if not (item.scheme == IP == known[0])]
        err = OK
        if identity not in kept:
            if len(kept) < IDENTITIES_MAX:
                kept.append(identity)
            else:
                err = ERR_AUTH_FAILED
        if kept != session.identities:
            self.touch_session(session)
            session.identities = kept
            self.watches.proved(session.id, self.nodes, self.zxid, sink)
        if out is not None:
            # As in ZooKeeper, this reply has no zxid: clients prove their identities before they set their watches
            # again.
            out.append(reply(item.xid, 0, err))

    def _apply_liveness(self, command: Liveness, sink: Sink) -> None:
        """Apply a leader's decision about a session's liveness.

        The decision is ignored if another leader has taken over, or if the session has been attached again.
        """
        session = self.sessions.get(command.session)
        if session is None or session.attach_epoch != command.attach_epoch or command.ballot != self.opening_ballot:
            return
        if command.kind == COMMAND_EXPIRE:
            self.zxid += 1
            self.losses.ended(session, self.nodes, self._writer.wall_ms)
            self._end_session(session, sink)
            sink.session_ended(session.id)
            return
        since = command.since_cell_ms if command.kind == COMMAND_SILENT else None
        if session.silent_since_ms != since:
            self.touch_session(session)
            session.silent_since_ms = since
        if since is None:
            sink.session_awake(session.id)

    def _end_session(self, session: Session, sink: Sink) -> None:
        """Delete a session and its ephemerals, all with the current zxid."""
        writer = self._writer
        writer.zxid = self.zxid
        self.work += len(session.ephemerals) * ENDING_WORK
        for path in sorted(session.ephemerals):
            writer.remove(self.nodes[path], self.nodes[parent_path(path)])
        writer.commit(sink)
        self.remove_session(session)

    # -- frames ----------------------------------------------------------------------------------------

    def _apply_slice(
        self, session: Session, data: bytes, at: i64, end: i64, out: list[bytes] | None, sink: Sink
    ) -> i64:
        """Apply the frames of a slice. Returns the position after the last applied one.

        That is `end`, unless the work has reached its limit.
        """
        while at < end and self.work < self.work_max:
            at = self._apply_frame(session, data, at, end, out, sink)
        return at

    def _apply_frame(
        self, session: Session, data: bytes, at: i64, end: i64, out: list[bytes] | None, sink: Sink
    ) -> i64:
        """Apply one frame of any kind. Returns the start of the next one, or `end` if the rest cannot be applied.

        An origin forwards only whole frames. If one crosses the end of its slice, every replica drops the rest.
        """
        if at + 12 > end:
            return end
        length, xid, op = three_int32_at(data, at)
        frame_end = at + 4 + length
        if length < 8 or frame_end > end:
            return end
        if op == OP_CLOSE_SESSION:
            self.zxid += 1
            self._end_session(session, sink)
            if out is not None:
                out.append(reply(xid, self.zxid, OK))
            sink.session_ended(session.id)
            return end
        if op in _WRITES:
            self.zxid += 1
            body = self._write(op, Scanner(data, at + 12, frame_end), session, sink, answered=out is not None)
        else:
            body = ERR_UNIMPLEMENTED
        if out is not None:
            if isinstance(body, int):
                out.append(reply(xid, self.zxid, body))
            elif self._writer.unnotified:
                self._reply = PACK_REPLY(16 + len(body), xid, self.zxid) + body
            else:
                out.append(PACK_REPLY(16 + len(body), xid, self.zxid) + body)
        return frame_end

    def _write(self, op: int, scanner: Scanner, session: Session, sink: Sink, *, answered: bool) -> bytes | int:
        """Parse and apply one write. Returns the body of the reply or an error code.

        Without `answered` the body may be empty.
        """
        writer = self._writer
        writer.zxid = self.zxid
        writer.session = session
        if op == OP_MULTI:
            return self._multi(scanner, sink, answered=answered)
        if op == OP_RECONFIG:
            return ERR_RECONFIG_DISABLED
        path = scanner.field()
        if path is None:
            return ERR_MARSHALLING
        result: Znode | int
        if op == OP_DELETE:
            version = scanner.int32()
            result = ERR_MARSHALLING if scanner.bad else writer.delete(path, version)
        elif op == OP_SET_DATA:
            value, version = scanner.field(), scanner.int32()
            result = ERR_MARSHALLING if scanner.bad else writer.set_data(path, value, version)
        elif op == OP_SET_ACL:
            acl, version = scan_entries(scanner), scanner.int32()
            result = ERR_MARSHALLING if scanner.bad else writer.set_acl(path, acl, version)
        else:
            value, acl, flags = scanner.field(), scan_entries(scanner), scanner.int32()
            has_ttl = op == OP_CREATE_TTL and self.feature_level >= ZOOKEEPER_LEVEL
            ttl_ms = scanner.int64() if has_ttl else NO_TTL
            if scanner.bad:
                result = ERR_MARSHALLING
            elif op == OP_CREATE_TTL and not has_ttl:
                result = ERR_UNIMPLEMENTED
            else:
                result = writer.create(path, value, acl, flags, container=op == OP_CREATE_CONTAINER, ttl_ms=ttl_ms)
        if isinstance(result, int):
            if result != OK:
                return result
            writer.commit(sink)
            return b""
        writer.commit(sink)
        if op == OP_SET_ACL:
            self.watches.revealed(result.path, result.acl, self.zxid, sink)
        if not answered:
            return b""
        if op in (OP_SET_DATA, OP_SET_ACL):
            return stat_bytes(result)
        named = len(result.path).to_bytes(4, "big") + result.path
        return named if op == OP_CREATE else named + stat_bytes(result)

    def _multi(self, scanner: Scanner, sink: Sink, *, answered: bool) -> bytes | int:
        """Parse and apply a multi. Returns what `_write` does."""
        operations = parse_multi(scanner)
        if isinstance(operations, int):
            return operations
        self.work += len(operations) * OPERATION_WORK
        return run_multi(operations, self._writer, sink, answered=answered)

    def _refuse_slice(self, err: int, data: bytes, item: Slice, out: list[bytes]) -> None:
        """Reply with an error to every frame of a slice whose session has ended or moved. This consumes no zxid."""
        at, end = item.start, item.end
        while at + 12 <= end:
            length, xid = int32_at(data, at), int32_at(data, at + 4)
            at += 4 + length
            if length < 8 or at > end:
                return
            out.append(reply(xid, self.zxid, err))

    # -- reading ---------------------------------------------------------------------------------------

    def read(self, frame: bytes, session: int, conn: int, sink: Outputs) -> bytes:
        """Serve a read: return the complete reply frame, and register any watch in the same step.

        This never raises, whatever the frame contains. If `shares` is set and the reply exceeds `SHARED_BYTES`, its
        last parts are left in `rest` instead. They are the state's own bytes objects, so a thousand unsent replies with
        the same large value need no copies.

        Args:
            frame: one frame from a client, including its length.
            session: the client's session, whose identities determine what it may read.
            conn: the connection that receives the watch events.
            sink: receives the missed events that setWatches finds.
        """
        return self._reader.answer(frame, session, conn, sink)

    def weigh(self, frame: bytes) -> int:
        """Estimate the cost of a read, in reply bytes; see `effort`."""
        return self._reader.weigh(frame)

    def forget(self, conn: int) -> int:
        """Remove the watches of a closed connection; returns for how many paths it had any."""
        return self.watches.forget(conn)
