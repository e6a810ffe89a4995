"""Cell membership: which replicas belong to a cell, and how that changes, one replica at a time.

A configuration has a canonical encoding and a digest, so that replicas can compare theirs. `synod format` writes the
initial configuration into each data directory; it is not in the log. Its digest is in the identity file and in every
`Hello`, so replicas of different cells, or with different initial members, never talk to each other.

Each later configuration comes from a chosen `Change`, which is the whole value of a slot. Start with
`Configuration.after`: Paxos, the state machine and the operator's commands all use it to compute the result of a
change.
"""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, Literal, get_args

from ._change import CHANGE_MARK, is_change
from ._errors import ConfigError
from ._types import REPLICA_ID_MAX, ReplicaId, Slot

Role = Literal["voter", "learner", "observer"]

CELL_ID_DIGITS: Final = 32  # 128 random bits as hexadecimal digits

VOTERS_MAX: Final = 7
"""Maximum number of voters. Seven survive three failures; more would make the cell slower, and hardly safer."""

CHANGE_VERSION: Final = 1
MOVE_VERSION: Final = 2
"""Version of a change that moves a member to another address."""

MOVE_LEVEL: Final = 2
"""Feature level from which on members may be moved. At this level, every member can read such a change."""

NAMING_VERSION: Final = 3
"""Version of a change that names the disks of members."""

NAMING_LEVEL: Final = 3
"""Feature level from which on the leader names disks. At this level, every member can read such a change."""

BY_CLOCK_AT_EACH_START: Final = "clock at each start"
"""Like `BY_CLOCK`, but every leader raises the zxid by the wall clock. Only a private cell, which has one replica, uses it."""

BY_CLOCK: Final = "clock"
"""Takes the place of the digest of a backup; see `Configuration.zxid_first`."""

_DIGEST_BYTES: Final = 16
_CHANGE_ID_BYTES: Final = 16


@dataclass(frozen=True, slots=True, order=True)
class Member:
    """A replica in the configuration.

    Args:
        id: 1 to 255, unique in the cell.
        address: `host:port` of its peer socket. It may change, and does not identify the replica.
        incarnation: rises when the replica is replaced after a lost disk, or joins again after it was removed.
        role: only a `voter` counts in quorums.
        disk: the random number of its data directory: no other disk may take its place. 0 until the log names it.
    """

    id: ReplicaId
    address: str
    incarnation: int = 1
    role: Role = "voter"
    disk: int = 0


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of a cell.

    Args:
        members: sorted by id.
        generation: number of changes since the first configuration, apart from those that only name disks.
        retired: sorted (id, incarnation) pairs of removed replicas; they can never join again.
        backup: for a cell that was restored from a backup, the digest of that state. So a replica that was restored
            from another backup, or from none, has another configuration. `BY_CLOCK` for a cell that started empty and
            takes its first zxid from the wall clock.
        begins_at: the slot of that backup: everything up to it was chosen before the cell existed.

    Invariant: members are sorted by id, ids are unique, and there is at least one voter.
    Invariant: no id is both in `members` and in `retired`.

    Raises:
        ConfigError: an invariant does not hold.
    """

    cell_id: str
    members: tuple[Member, ...]
    generation: int = 0
    retired: tuple[tuple[ReplicaId, int], ...] = ()
    backup: str = ""
    begins_at: Slot = 0

    def __post_init__(self) -> None:
        ids = [member.id for member in self.members]
        gone = [id_ for id_, _ in self.retired]
        if ids != sorted(set(ids)) or gone != sorted(set(gone)) or not set(ids).isdisjoint(gone):
            raise ConfigError("the ids of a cell's replicas must be unique and in ascending order")
        if any(not 1 <= id_ <= REPLICA_ID_MAX for id_ in (*ids, *gone)):
            raise ConfigError(f"a replica's id must be between 1 and {REPLICA_ID_MAX}")
        if any(member.role not in get_args(Role) or member.incarnation < 1 for member in self.members):
            raise ConfigError(
                "a member must be a voter, a learner or an observer, and its incarnation must be at least 1"
            )
        if not self.voters:
            raise ConfigError("a cell needs at least one voting replica")
        if len(self.cell_id) != CELL_ID_DIGITS or set(self.cell_id) - set("0123456789abcdef"):
            raise ConfigError(
                f"cell_id must be {CELL_ID_DIGITS} hexadecimal digits. Generate one with `synod format --new-cell`."
            )

    @property
    def voters(self) -> tuple[ReplicaId, ...]:
        """Ids of the members that count in quorums, in ascending order."""
        return tuple(member.id for member in self.members if member.role == "voter")

    @property
    def restored_from(self) -> str | None:
        """The digest of the backup from which the cell began; None if it began empty."""
        return None if self.backup in ("", BY_CLOCK, BY_CLOCK_AT_EACH_START) else self.backup

    @property
    def zxid_first(self) -> int:
        """The zxid of the empty state. If it is not 0, the first leader raises it by the wall clock: see `Tree.apply`.

        So the fencing tokens of a new cell are higher than those of any earlier cell.
        """
        return int(self.backup in (BY_CLOCK, BY_CLOCK_AT_EACH_START))

    def member(self, id_: ReplicaId) -> Member | None:
        """The member with this id, or None."""
        return next((member for member in self.members if member.id == id_), None)

    def holds(self, id_: ReplicaId, incarnation: int) -> bool:
        """Whether this incarnation of a replica is a member."""
        member = self.member(id_)
        return member is not None and member.incarnation == incarnation

    def has_left(self, id_: ReplicaId, incarnation: int) -> bool:
        """Whether this incarnation of a replica was removed or replaced."""
        member = self.member(id_)
        if member is not None:
            return member.incarnation > incarnation
        return dict(self.retired).get(id_, 0) >= incarnation

    def votes(self, id_: ReplicaId, incarnation: int, disk: int, *, is_veteran: bool = True) -> bool:
        """Whether this incarnation of a replica, with this disk, counts in quorums.

        A voter whose disk is not named votes only with a *veteran*: a data directory of format 1 that holds a promise.
        """
        member = self.member(id_)
        return (
            member is not None
            and member.role == "voter"
            and member.incarnation == incarnation
            and (member.disk == disk if member.disk else is_veteran)
        )

    # -- how it changes --------------------------------------------------------------------------------------

    def added(self, id_: ReplicaId, address: str, role: Role = "learner") -> Configuration:
        """Add a member that does not vote. An id that was removed before gets a higher incarnation.

        Raises:
            ConfigError: the id or the address belongs to a member already, or the role is `voter`.
        """
        if self.member(id_) is not None:
            raise ConfigError(f"replica {id_} is already a member")
        if role == "voter":
            raise ConfigError(f"replica {id_} cannot vote before it has caught up. Add it as a learner first.")
        self._demand_free(address, id_)
        member = Member(id_, address, dict(self.retired).get(id_, 0) + 1, role)
        return self._next((*self.members, member), tuple(gone for gone in self.retired if gone[0] != id_))

    def promoted(self, id_: ReplicaId, disk: int) -> Configuration:
        """Let a learner vote from now on, with this disk and no other.

        Raises:
            ConfigError: the member is not a learner, or the cell has the maximum number of voters.
        """
        member = self._known(id_)
        if member.role != "learner":
            article = {"voter": "already a voter", "observer": "an observer, which never votes"}[member.role]
            raise ConfigError(f"replica {id_} is {article}: only a learner can be promoted")
        if len(self.voters) >= VOTERS_MAX:
            raise ConfigError(
                f"the cell already has {VOTERS_MAX} voters, which is the maximum. More voters would make it slower "
                "and hardly safer."
            )
        return self._changed(replace(member, role="voter", disk=disk))

    def removed(self, id_: ReplicaId) -> Configuration:
        """Remove a member.

        Raises:
            ConfigError: there is no such member, or it is the last voter.
        """
        member = self._known(id_)
        if self.voters == (id_,):
            raise ConfigError(f"replica {id_} is the only voter, so it cannot be removed")
        members = tuple(other for other in self.members if other.id != id_)
        return self._next(members, tuple(sorted((*self.retired, (id_, member.incarnation)))))

    def replaced(self, id_: ReplicaId, address: str) -> Configuration:
        """Replace a member by a new incarnation with an empty disk. It does not vote until it is promoted.

        Raises:
            ConfigError: there is no such member, it is the last voter, or another member has that address.
        """
        member = self._known(id_)
        if self.voters == (id_,):
            raise ConfigError(
                f"replica {id_} is the only voter, so no other replica has its data. Restore the cell from a backup."
            )
        self._demand_free(address, id_)
        role: Role = "observer" if member.role == "observer" else "learner"
        return self._changed(Member(id_, address, member.incarnation + 1, role))

    def moved(self, id_: ReplicaId, address: str) -> Configuration:
        """Move a member to another address. Its disk and its vote stay the same.

        Raises:
            ConfigError: there is no such member, or a member has that address already, perhaps this one.
        """
        member = self._known(id_)
        if member.address == address:
            raise ConfigError(f"replica {id_} is already at {address}")
        self._demand_free(address, id_)
        return self._changed(replace(member, address=address))

    def named(self, disks: Mapping[ReplicaId, int]) -> Configuration:
        """Name the disks of members that have none. The members and the generation stay the same.

        Raises:
            ConfigError: there is no such member, or its disk is named already.
        """
        for id_ in disks:
            if self._known(id_).disk:
                raise ConfigError(f"the disk of replica {id_} is named already")
        return replace(self, members=tuple(replace(m, disk=disks.get(m.id, m.disk)) for m in self.members))

    def after(self, value: bytes) -> Configuration:
        """Apply a chosen change. Returns the new configuration, or this one if the change does not fit it.

        Raises:
            ConfigError: a newer version of synod wrote the change, so this replica must stop.
        """
        change = Change.decode(value)
        fits = change.replaces == self.digest() and self._is_step(change)
        return change.configuration if fits else self

    def _is_step(self, change: Change) -> bool:
        """Whether one of the six methods above leads from this configuration to the new one."""
        new = change.configuration
        ids = sorted({member.id for member in (*self.members, *new.members)})
        differing = [id_ for id_ in ids if self.member(id_) != new.member(id_)]
        if change.names:
            unnamed = {member.id for member in self.members if not member.disk}
            return bool(differing) and self.named({m.id: m.disk for m in new.members if m.id in unnamed}) == new
        if len(differing) != 1:
            return False
        id_ = differing[0]
        before, after = self.member(id_), new.member(id_)
        try:
            if change.moves:
                return after is not None and self.moved(id_, after.address) == new
            if after is None:
                return self.removed(id_) == new
            if before is None:
                return self.added(id_, after.address, after.role) == new
            if before.incarnation == after.incarnation:
                return self.promoted(id_, after.disk) == new
            return self.replaced(id_, after.address) == new
        except ConfigError:
            return False

    def _known(self, id_: ReplicaId) -> Member:
        member = self.member(id_)
        if member is None:
            known = ", ".join(str(other.id) for other in self.members)
            raise ConfigError(f"there is no replica {id_} in this cell; its members are {known}")
        return member

    def _demand_free(self, address: str, id_: ReplicaId) -> None:
        for other in self.members:
            if other.address == address and other.id != id_:
                raise ConfigError(f"replica {other.id} is at {address}; two replicas cannot share an address")

    def _changed(self, member: Member) -> Configuration:
        return self._next(tuple(member if other.id == member.id else other for other in self.members), self.retired)

    def _next(self, members: tuple[Member, ...], retired: tuple[tuple[ReplicaId, int], ...]) -> Configuration:
        return replace(self, members=tuple(sorted(members)), generation=self.generation + 1, retired=retired)

    # -- bytes -----------------------------------------------------------------------------------------------

    def encode(self) -> bytes:
        """Encode as canonical bytes: equal configurations give equal bytes on every machine."""
        document: dict[str, object] = {
            "cell_id": self.cell_id,
            "generation": self.generation,
            "members": [[m.id, m.address, m.incarnation, m.role, m.disk] for m in self.members],
            "retired": self.retired,
        }
        if self.backup:
            document |= {"backup": self.backup, "begins_at": self.begins_at}
        return json.dumps(document, sort_keys=True, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes) -> Configuration:
        """Decode a configuration.

        Raises:
            ConfigError: the bytes are not a configuration.
        """
        try:
            document = json.loads(data)
            members = tuple(Member(int(i), str(a), int(n), r, int(d)) for i, a, n, r, d in document["members"])
            retired = tuple((int(i), int(n)) for i, n in document["retired"])
            began = (str(document.get("backup", "")), int(document.get("begins_at", 0)))
            return cls(str(document["cell_id"]), members, int(document["generation"]), retired, *began)
        except (ValueError, KeyError, TypeError, RecursionError) as broken:
            raise ConfigError(f"these bytes are not a configuration: {broken}") from broken

    def digest(self) -> bytes:
        """A digest of the whole configuration, 16 bytes."""
        return hashlib.blake2b(self.encode(), digest_size=_DIGEST_BYTES).digest()


@dataclass(frozen=True, slots=True)
class Change:
    """A membership change. It is the whole value of a log slot.

    Args:
        configuration: the new configuration.
        replaces: the digest of the previous configuration; if another one is in force, the change has no effect.
        id: 16 random bytes by which the replica that asked for the change recognizes it.
        moves: whether the change only moves a member to another address.
        names: whether the change only names disks.
    """

    configuration: Configuration
    replaces: bytes
    id: bytes
    moves: bool = False
    names: bool = False

    def encode(self) -> bytes:
        """Encode the change as the value of a slot."""
        version = NAMING_VERSION if self.names else MOVE_VERSION if self.moves else CHANGE_VERSION
        return bytes((CHANGE_MARK, version)) + self.replaces + self.id + self.configuration.encode()

    @classmethod
    def decode(cls, data: bytes) -> Change:
        """Decode a change.

        Raises:
            ConfigError: the bytes are not a change, or a newer version wrote it.
        """
        version = data[1] if is_change(data) and len(data) > 1 else 0
        if version not in (CHANGE_VERSION, MOVE_VERSION, NAMING_VERSION):
            raise ConfigError("these bytes are not a membership change that this version supports")
        replaces, rest = data[2 : 2 + _DIGEST_BYTES], data[2 + _DIGEST_BYTES :]
        configuration = Configuration.decode(rest[_CHANGE_ID_BYTES:])
        return cls(configuration, replaces, rest[:_CHANGE_ID_BYTES], version == MOVE_VERSION, version == NAMING_VERSION)
