"""The encoding of a batch: the commands that one log slot holds for the state machine.

The replica that a client is connected to is the *origin* of its requests. The origin wraps the request frames of one
connection in a *slice*, collects slices and other items in a *group*, and forwards the group to the leader. The leader
combines groups and its own commands into a *batch*.

    value    := batch | a membership change, whose first byte is not a batch version (`synod.base.Change`)
    batch    := version u8, feature level u16, cell time i64 ms, wall stamp i64 ms, count u32,
                (length u32, command)*
    command  := GROUP | OPENING | EXPIRE | SILENT | AWAKE | DIGEST_NOW | RAISE | ADDRESSES | PROPOSER
                                                                            (first byte: its kind)
    group    := kind, origin u16, boot u64, seq u64, count u32, item*
    item     := kind u8, length u32 of what follows, body
    slice    := session i64, attach epoch u32, count u32, frame*            (frames as the client sent them)

All integers are big-endian. The empty batch `b""` is the no-op that fills a gap; `encode_batch` never produces it.

A client controls only the bytes *inside* the frames of a slice. So an unknown kind or feature level means that this
replica is older than the cell, or that the log is corrupted. The replica must then stop: if it skipped the command, its
state would diverge from its peers.

Read `encode_batch`, `encode_group` and `encode_slice`, then `parse_batch`, which validates the entire layout before
anything is applied.
"""

import functools
import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from synod.base import Ballot, SynodError

from ._members import Addresses
from ._scanner import int32_bytes, int64_at, uint32_at

if TYPE_CHECKING:
    from mypy_extensions import i64

BATCH_VERSION: Final = 1
"""Version of this layout; a replica stops at any other version."""

FEATURE_LEVEL_FIRST: Final = 1
"""Every new cell starts at this feature level, whichever version forms it."""

FEATURE_LEVEL: Final = 3
"""The highest feature level that `apply` supports.

Every change of its behavior needs a new level, and takes effect only where `TreeState.feature_level` is at least that
level: see docs/internals/decisions/membership.md."""

PASSWORD_HASH_BYTES: Final = 16
"""Size of the hash of a session's password; the state never has the password itself."""

COMMAND_GROUP: Final = 1
COMMAND_OPENING: Final = 2
COMMAND_EXPIRE: Final = 3
COMMAND_SILENT: Final = 4
COMMAND_AWAKE: Final = 5
COMMAND_DIGEST_NOW: Final = 6
COMMAND_RAISE: Final = 7
COMMAND_ADDRESSES: Final = 8
"""Proposed from feature level 2 on."""
COMMAND_PROPOSER: Final = 9
"""Proposed from `PROPOSER_LEVEL` on."""

PROPOSER_LEVEL: Final = 2
"""The feature level from which a batch may name the ballot of its leader: see `encode_proposer`."""

ITEM_SLICE: Final = 1
ITEM_CREATE_SESSION: Final = 2
ITEM_ATTACH: Final = 3
ITEM_AUTH: Final = 4

_NO_HASH: Final = b"\xff" * 16  # no password has this hash; bytes of zeros mark the sessions of a restored cell
_BATCH: Final = struct.Struct(">BHqqI")
_GROUP: Final = struct.Struct(">BHQQI")
_CREATE_SESSION: Final = struct.Struct(">BIqi16s")
_ATTACH: Final = struct.Struct(">BIqqi16s")
_AUTH: Final = struct.Struct(">BIqIiH")
_OPENING: Final = struct.Struct(">BQI")
_EXPIRE: Final = struct.Struct(">BqIQI")
_SILENT: Final = struct.Struct(">BqIQIq")
_KIND: Final = struct.Struct(">B")
_RAISE: Final = struct.Struct(">BH")
_ADDRESSES: Final = struct.Struct(">BB")
_ADDRESS: Final = struct.Struct(">BHH")

# Bound once: every batch uses these, and looking up a method is a part of the cost of its call.
_PACK_BATCH: Final = _BATCH.pack
_UNPACK_BATCH: Final = _BATCH.unpack_from
_PACK_GROUP: Final = _GROUP.pack
_UNPACK_GROUP: Final = _GROUP.unpack_from
_BATCH_BYTES: Final[int] = _BATCH.size
_LENGTH_BYTES: Final = 4
_GROUP_BYTES: Final[int] = _GROUP.size
_ITEM_BYTES: Final = 5  # its kind and length
_SLICE_BODY_BYTES: Final = 16  # its session, attach epoch and count
_SLICE_KIND: Final = bytes((ITEM_SLICE,))
_SLICE_OWNER: Final = struct.Struct(">qI")
_CREATE_SESSION_BODY: Final = struct.Struct(">qi16s")
_ATTACH_BODY: Final = struct.Struct(">qqi16s")
_AUTH_BODY: Final = struct.Struct(">qIiH")


class UnknownCommand(SynodError):
    """The log or a snapshot has a command, level or version that this replica does not know, so it must stop.

    Nothing of the batch was applied.
    """


# -- writing ---------------------------------------------------------------------------------------------


def encode_batch(*, feature_level: int, cell_time_ms: int, wall_ms: int, commands: Sequence[bytes]) -> bytes:
    """Encode the value of a slot: commands in the order in which they are applied.

    Args:
        feature_level: the feature level of the cell, not of the writer.
        cell_time_ms: sum of the leaders' monotonic deltas; used for silent sessions and for removing containers.
        wall_ms: milliseconds since 1970; the state uses it only for ctime and mtime.
        commands: may be empty: a batch without commands still advances the cell time.
    """
    parts: list[bytes] = [_PACK_BATCH(BATCH_VERSION, feature_level, cell_time_ms, wall_ms, len(commands))]
    for command in commands:
        parts.append(int32_bytes(len(command)))
        parts.append(command)
    return b"".join(parts)


def encode_group(origin: int, boot: int, seq: int, items: Sequence[bytes]) -> bytes:
    """Encode a command: the items that one replica, the origin, forwards together.

    The groups of an origin are one ordered stream: seq 1, 2, 3, ... after each start.
    """
    head: bytes = _PACK_GROUP(COMMAND_GROUP, origin, boot, seq, len(items))
    return head + b"".join(items)


def encode_slice(session: int, attach_epoch: int, count: int, frames: bytes) -> bytes:
    """Encode an item: `count` client frames of one connection, each with its 4-byte length."""
    return encode_slice_of(slice_owner(session, attach_epoch), count, frames)


def slice_owner(session: int, attach_epoch: int) -> bytes:
    """Encode the owner of a slice for `encode_slice_of`. It stays the same for a connection."""
    return _SLICE_OWNER.pack(session, attach_epoch)


def encode_slice_of(owner: bytes, count: int, frames: bytes) -> bytes:
    """Encode a slice, like `encode_slice`, with an owner that the caller has encoded before."""
    # Compiled, this allocates once and copies each part; a struct takes two and a half times as long.
    length = int32_bytes(_SLICE_BODY_BYTES + len(frames))
    return b"%b%b%b%b%b" % (_SLICE_KIND, length, owner, int32_bytes(count), frames)


def encode_create_session(conn: int, timeout_ms: int, password_hash: bytes) -> bytes:
    """Encode an item: open a session for the connection `conn` of the group's origin."""
    return _CREATE_SESSION.pack(ITEM_CREATE_SESSION, _CREATE_SESSION_BODY.size, conn, timeout_ms, password_hash)


def encode_attach(conn: int, session: int, password_hash: bytes, timeout_ms: int) -> bytes:
    """Encode an item: move a session to the connection `conn` of the group's origin."""
    return _ATTACH.pack(ITEM_ATTACH, _ATTACH_BODY.size, conn, session, timeout_ms, password_hash)


def void_attach(item: bytes) -> bytes:
    """Replace the password hash of an attach item by one that no session has, so that it has no effect."""
    return item[: -len(_NO_HASH)] + _NO_HASH


def encode_auth(session: int, attach_epoch: int, xid: int, scheme: bytes, identity: bytes) -> bytes:
    """Encode an item: the session has proved an identity. The proof itself never enters the log.

    With the scheme `ip` the origin states the address of the connection. This replaces the earlier address, and gets no
    reply. Every other scheme gets a reply with `xid`.
    """
    length = _AUTH_BODY.size + len(scheme) + len(identity)
    return _AUTH.pack(ITEM_AUTH, length, session, attach_epoch, xid, len(scheme)) + scheme + identity


def encode_opening(ballot: Ballot) -> bytes:
    """Encode a command: the leader of this ballot takes over, and expiries by earlier leaders are void."""
    return _OPENING.pack(COMMAND_OPENING, ballot[0], ballot[1])


def encode_proposer(ballot: Ballot) -> bytes:
    """Encode a command: ignore the whole batch unless the leader of this ballot is the last one that took over.

    A batch that is proposed while earlier slots are open may outlive its leader on a single acceptor. The next leader
    does not see it and fills the slots before it, and the leader after that gets it chosen. Its cell time then comes
    from a clock that the log no longer follows, and would make every session appear unresponsive.
    """
    return _OPENING.pack(COMMAND_PROPOSER, ballot[0], ballot[1])


def encode_expire(session: int, attach_epoch: int, ballot: Ballot) -> bytes:
    """Encode a command: end the session, unless it was attached again or another leader has taken over."""
    return _EXPIRE.pack(COMMAND_EXPIRE, session, attach_epoch, ballot[0], ballot[1])


def encode_silent(session: int, attach_epoch: int, ballot: Ballot, since_cell_ms: int) -> bytes:
    """Encode a command: the session has been silent since that cell time."""
    return _SILENT.pack(COMMAND_SILENT, session, attach_epoch, ballot[0], ballot[1], since_cell_ms)


def encode_awake(session: int, attach_epoch: int, ballot: Ballot) -> bytes:
    """Encode a command: the session is not silent any more."""
    return _EXPIRE.pack(COMMAND_AWAKE, session, attach_epoch, ballot[0], ballot[1])


def encode_digest_now() -> bytes:
    """Encode a command: compute a digest of the state after this slot."""
    return _KIND.pack(COMMAND_DIGEST_NOW)


def encode_raise(level: int) -> bytes:
    """Encode a command: switch to the rules of this feature level."""
    return _RAISE.pack(COMMAND_RAISE, level)


def encode_addresses(addresses: Addresses) -> bytes:
    """Encode a command: these replicas serve clients and their HTTP at these addresses."""
    parts: list[bytes] = [_ADDRESSES.pack(COMMAND_ADDRESSES, len(addresses))]
    for id_ in sorted(addresses):
        client, http = addresses[id_][0].encode(), addresses[id_][1].encode()
        parts += (_ADDRESS.pack(id_, len(client), len(http)), client, http)
    return b"".join(parts)


# -- reading ---------------------------------------------------------------------------------------------


def group_header(group: bytes) -> tuple[int, int, int, int]:
    """Decode the header of a group: (origin, boot, seq, count of items).

    Raises:
        UnknownCommand: the bytes are not a group.
    """
    if len(group) < _GROUP.size or group[0] != COMMAND_GROUP:
        raise UnknownCommand("these bytes are no group of forwarded items")
    _, origin, boot, seq, count = _GROUP.unpack_from(group)
    return origin, boot, seq, count


class Slice:
    """The request frames of one client connection, at `batch[start:end]`."""

    __slots__ = ("attach_epoch", "end", "session", "start")

    def __init__(self, session: int, attach_epoch: int, start: i64, end: i64) -> None:
        self.session = session
        self.attach_epoch = attach_epoch
        self.start: i64 = start
        self.end: i64 = end


class CreateSession:
    """Opens a session for a connection of the group's origin."""

    __slots__ = ("conn", "password_hash", "timeout_ms")

    def __init__(self, conn: int, timeout_ms: int, password_hash: bytes) -> None:
        self.conn = conn
        self.timeout_ms = timeout_ms
        self.password_hash = password_hash


class Attach:
    """Moves a session to a connection of the group's origin."""

    __slots__ = ("conn", "password_hash", "session", "timeout_ms")

    def __init__(self, conn: int, session: int, timeout_ms: int, password_hash: bytes) -> None:
        self.conn = conn
        self.session = session
        self.timeout_ms = timeout_ms
        self.password_hash = password_hash


class Auth:
    """An identity that a session has proved."""

    __slots__ = ("attach_epoch", "identity", "scheme", "session", "xid")

    def __init__(self, session: int, attach_epoch: int, xid: int, scheme: bytes, identity: bytes) -> None:
        self.session = session
        self.attach_epoch = attach_epoch
        self.xid = xid
        self.scheme = scheme
        self.identity = identity


type Item = Slice | CreateSession | Attach | Auth


class Group:
    """The items that one origin forwarded together."""

    __slots__ = ("boot", "items", "origin", "seq")

    def __init__(self, origin: int, boot: int, seq: int, items: list[Item]) -> None:
        self.origin = origin
        self.boot = boot
        self.seq = seq
        self.items = items


class Opening:
    """Marks the point at which the leader of this ballot takes over."""

    __slots__ = ("ballot",)

    def __init__(self, ballot: Ballot) -> None:
        self.ballot = ballot


class Liveness:
    """The leader's decision about a session: expired, unresponsive since `since_cell_ms`, or responsive again."""

    __slots__ = ("attach_epoch", "ballot", "kind", "session", "since_cell_ms")

    def __init__(self, kind: int, session: int, attach_epoch: int, ballot: Ballot, since_cell_ms: int) -> None:
        self.kind = kind
        self.session = session
        self.attach_epoch = attach_epoch
        self.ballot = ballot
        self.since_cell_ms = since_cell_ms


class DigestNow:
    """Compute a digest of the state after this slot."""

    __slots__ = ()


class Raise:
    """Raises the cell's feature level to this one, if it is higher."""

    __slots__ = ("level",)

    def __init__(self, level: int) -> None:
        self.level = level


class AddressesOf:
    """The client and HTTP addresses of replicas."""

    __slots__ = ("addresses",)

    def __init__(self, addresses: Addresses) -> None:
        self.addresses = addresses


type Command = Group | Opening | Liveness | DigestNow | Raise | AddressesOf


class Batch:
    """A parsed batch. The frames of its slices stay in the original bytes. `proposer` is None if it is absent."""

    __slots__ = ("cell_time_ms", "commands", "proposer", "wall_ms")

    def __init__(self, cell_time_ms: int, wall_ms: int, commands: list[Command], proposer: Ballot | None) -> None:
        self.proposer = proposer
        self.cell_time_ms = cell_time_ms
        self.wall_ms = wall_ms
        self.commands = commands


def parse_batch(data: bytes, supported_level: int = FEATURE_LEVEL) -> Batch:
    """Parse a batch, and check its whole layout before anything is applied. The frames in slices are not parsed.

    Args:
        data: the value of a slot.
        supported_level: the highest feature level that this replica supports.

    Raises:
        UnknownCommand: the batch has an unknown version, level or kind, or its layout is broken.
    """
    if len(data) < _BATCH_BYTES:
        raise UnknownCommand(f"a batch of {len(data)} bytes has no header")
    # mypyc does not know the types that struct returns. Declared variables are unboxed, and adding them needs no call.
    version: int
    level: int
    cell_time_ms: int
    wall_ms: int
    count: int
    version, level, cell_time_ms, wall_ms, count = _UNPACK_BATCH(data)
    if version != BATCH_VERSION:
        raise UnknownCommand(f"the batch has layout version {version}; this replica knows {BATCH_VERSION}")
    check_level(level, supported_level)
    commands: list[Command] = []
    proposer: Ballot | None = None
    at: i64 = _BATCH_BYTES
    size: i64 = len(data)
    for _ in range(count):
        if size - at < _LENGTH_BYTES:
            raise UnknownCommand("a batch ends before its last command")
        length = uint32_at(data, at)
        at += _LENGTH_BYTES
        if not 1 <= length <= size - at:
            raise UnknownCommand(f"a command of {length} bytes does not fit into its batch")
        if data[at] == COMMAND_PROPOSER:
            proposer = _parse_ballot(data, at, at + length)
        else:
            command = _parse_command(data, at, at + length)
            if isinstance(command, Raise):
                check_level(command.level, supported_level)
            commands.append(command)
        at += length
    if at != size:
        raise UnknownCommand("bytes follow the last command of a batch")
    return Batch(cell_time_ms, wall_ms, commands, proposer)


def wall_ms_of(data: bytes) -> int | None:
    """Return the leader's wall clock in the value of a slot; None if the value is not a batch of a known layout."""
    if len(data) < _BATCH_BYTES or data[0] != BATCH_VERSION:
        return None
    wall_ms: int = _UNPACK_BATCH(data)[3]
    return wall_ms


def check_level(level: int, supported_level: int) -> None:
    """Check that this version supports a feature level.

    Raises:
        UnknownCommand: it does not, and would apply the log differently from its peers.
    """
    if not FEATURE_LEVEL_FIRST <= level <= supported_level:
        raise UnknownCommand(
            f"the cell runs at feature level {level}, but this version of synod only supports levels "
            f"{FEATURE_LEVEL_FIRST} to {supported_level}. Start this replica with the version that its peers run"
        )


def _parse_command(data: bytes, at: i64, end: i64) -> Command:
    kind = data[at]
    if kind == COMMAND_GROUP:
        return _parse_group(data, at, end)
    if kind == COMMAND_OPENING:
        return Opening(_parse_ballot(data, at, end))
    if kind in (COMMAND_EXPIRE, COMMAND_AWAKE):
        _require(end - at == _EXPIRE.size, "expiry")
        _, session, attach_epoch, round_, replica = _EXPIRE.unpack_from(data, at)
        return Liveness(kind, session, attach_epoch, Ballot(round_, replica), 0)
    if kind == COMMAND_SILENT:
        _require(end - at == _SILENT.size, "silence")
        _, session, attach_epoch, round_, replica, since = _SILENT.unpack_from(data, at)
        return Liveness(kind, session, attach_epoch, Ballot(round_, replica), since)
    if kind == COMMAND_DIGEST_NOW:
        _require(end - at == _KIND.size, "digest")
        return DigestNow()
    if kind == COMMAND_RAISE:
        _require(end - at == _RAISE.size, "raise")
        return Raise(_RAISE.unpack_from(data, at)[1])
    if kind == COMMAND_ADDRESSES:
        return _parse_addresses(data, at, end)
    raise UnknownCommand(f"the batch has a command of the unknown kind {kind}")


def _parse_ballot(data: bytes, at: i64, end: i64) -> Ballot:
    _require(end - at == _OPENING.size, "ballot")
    return _decode_ballot(data[at:end])


@functools.lru_cache(maxsize=1)
def _decode_ballot(command: bytes) -> Ballot:
    """Cached, because all batches of a leader name the same ballot, and a `Ballot` is created by interpreted code."""
    _, round_, replica = _OPENING.unpack(command)
    return Ballot(round_, replica)


def _parse_addresses(data: bytes, at: i64, end: i64) -> AddressesOf:
    _require(end - at >= _ADDRESSES.size, "addresses")
    count = data[at + 1]
    at += _ADDRESSES.size
    found: Addresses = {}
    for _replica in range(count):
        _require(end - at >= _ADDRESS.size, "addresses")
        id_: int
        client: int
        http: int
        id_, client, http = _ADDRESS.unpack_from(data, at)
        at += _ADDRESS.size
        _require(client + http <= end - at, "addresses")
        middle = at + client
        found[id_] = (data[at:middle].decode(errors="replace"), data[middle : middle + http].decode(errors="replace"))
        at = middle + http
    _require(at == end, "addresses")
    return AddressesOf(found)


def _parse_group(data: bytes, at: i64, end: i64) -> Group:
    _require(end - at >= _GROUP_BYTES, "group")
    origin: int
    boot: int
    seq: int
    count: int
    _, origin, boot, seq, count = _UNPACK_GROUP(data, at)
    at += _GROUP_BYTES
    items: list[Item] = []
    for _item in range(count):
        _require(end - at >= _ITEM_BYTES, "item")
        kind, item_end = data[at], at + _ITEM_BYTES + uint32_at(data, at + 1)
        _require(item_end <= end, "item")
        items.append(_parse_item(kind, data, at + _ITEM_BYTES, item_end))
        at = item_end
    _require(at == end, "group")
    return Group(origin, boot, seq, items)


def _parse_item(kind: int, data: bytes, at: i64, end: i64) -> Item:
    if kind == ITEM_SLICE:
        _require(end - at >= _SLICE_BODY_BYTES, "slice")
        return Slice(int64_at(data, at), uint32_at(data, at + 8), at + _SLICE_BODY_BYTES, end)
    if kind == ITEM_CREATE_SESSION:
        _require(end - at == _CREATE_SESSION_BODY.size, "session")
        return CreateSession(*_CREATE_SESSION_BODY.unpack_from(data, at))
    if kind == ITEM_ATTACH:
        _require(end - at == _ATTACH_BODY.size, "attach")
        return Attach(*_ATTACH_BODY.unpack_from(data, at))
    if kind == ITEM_AUTH:
        _require(end - at >= _AUTH_BODY.size, "auth")
        session: int
        attach_epoch: int
        xid: int
        scheme_bytes: int
        session, attach_epoch, xid, scheme_bytes = _AUTH_BODY.unpack_from(data, at)
        at += _AUTH_BODY.size
        _require(scheme_bytes <= end - at, "auth")
        return Auth(session, attach_epoch, xid, data[at : at + scheme_bytes], data[at + scheme_bytes : end])
    raise UnknownCommand(f"a group has an item of the unknown kind {kind}")


def _require(holds: bool, what: str) -> None:
    if not holds:
        raise UnknownCommand(f"the layout of a batch is broken in a command or item: {what}")
