"""What a machine sees of its disk and of the other machines, and the step that it takes."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, Self

from synod.admin import ReplicaStatus
from synod.base import parse_address

from ._list import Entry


class CellKey(NamedTuple):
    """What tells cells apart: the id, the peer addresses of the first members, and the origin, which a blank disk lacks.

    `restored_from` is the digest of the backup from which the cell began, if it did.
    """

    id: str
    first: tuple[str, ...]
    origin: str | None
    restored_from: str | None = None

    def admits(self, other: CellKey) -> bool:
        """Whether a disk with the other key belongs to this cell, or still could."""
        return (self.id, self.first) == (other.id, other.first) and other.origin in (None, self.origin)


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """This machine's replica directory.

    Args:
        entry: the machine for which it was formatted.
        number: the random number by which the log names it.
        generation: of the members when it got its seat.
        is_outdated: it was formatted for another list, secret or backup than the machine has now.
        is_refused: a peer has shown that it is not the disk that the log names, or an older copy of that disk.
    """

    entry: Entry
    id: int
    incarnation: int
    number: int
    generation: int
    cell: CellKey
    has_data: bool
    is_outdated: bool = False
    is_refused: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """What a replica says about itself.

    Args:
        votes: also means that it is in contact with a quorum.
        is_serving: whether it is in contact with a quorum, with or without a vote.
        learners: how many of its `members` do not vote.
        creates_with: the peer addresses with which its machine would create a cell on an empty disk. Empty if the machine
            would create none, and None if the replica was started without its machine's command.
        callers: the machines whose replicas have this cell's id, and were recently rejected or unknown when they called.
    """

    cell: CellKey
    has_data: bool
    is_refused: bool
    votes: bool
    members: int
    is_serving: bool = False
    generation: int = 0
    is_learner: bool = False
    learners: int = 0
    creates_with: tuple[str, ...] | None = None
    callers: tuple[Entry, ...] = ()

    @property
    def rank(self) -> tuple[int, int, str]:
        """Orders the cells of one secret. A cell that has grown outranks a cell from one of its old lists."""
        return self.members, self.generation, self.cell.origin or ""

    def preference(self, disk: Disk | None) -> tuple[object, ...]:
        """Orders the leaders that a machine could ask: that of its data comes first, and then that of the latest secret."""
        return disk is not None and disk.has_data and self.cell.admits(disk.cell), self.cell.id, self.rank

    @classmethod
    def of(cls, status: ReplicaStatus) -> Self:
        """Read a replica's status."""
        machine = status["machine"]
        roles = [status["member_role"], *(peer["member_role"] for peer in status["peers"])]
        lacks_vote = [role in ("learner", "observer") for role in roles]
        return cls(
            cell=CellKey(status["cell_id"], tuple(status["first_members"]), status["origin"], status["restored_from"]),
            has_data=status["has_data"],
            is_refused=status["refused"] is not None,
            votes=status["votes"] and status["readable"] and not status["abstaining"],
            members=len(status["peers"]) + 1,
            is_serving=status["readable"],
            generation=status["generation"],
            is_learner=lacks_vote[0],
            learners=sum(lacks_vote),
            creates_with=None if machine is None else tuple(machine["creates_with"]),
            callers=tuple(Entry(*parse_address(address)) for address in status["unknown_callers"]),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Seat:
    """A member as the leader sees it. `disk` is 0 until the log names one, and `away_s` is None while it is connected."""

    id: int
    address: str
    incarnation: int
    role: str
    disk: int
    away_s: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Members:
    """The members of a cell, from a leader that has a quorum."""

    cell: CellKey
    generation: int
    all: tuple[Seat, ...]

    def member(self, id_: int) -> Seat | None:
        """Return the member with this id, if there is one."""
        return next((member for member in self.all if member.id == id_), None)

    @property
    def seats(self) -> list[Seat]:
        """The voters and the learners."""
        return [member for member in self.all if member.role != "observer"]

    @property
    def voters(self) -> list[Seat]:
        """The members that vote."""
        return [member for member in self.all if member.role == "voter"]


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """Everything that a step depends on.

    Args:
        me: None on a machine that is not listed.
        is_running: whether this machine's replica runs. Only while it does not is `disk` certain to be up to date.
        is_clone: whether another machine has responded at this machine's entry, as the replica of `disk`.
        own: the report of that replica.
        reports: of the other listed replicas that answer, and of the callers that have data.
        silent: why each of the rest does not answer, as the end of a sentence.
        strangers: the fingerprint of each machine that has another secret.
        members: None if no leader answers.
        obstacle: why this machine cannot start a replica, or empty.
        no_new_cell: why the secret may not create a cell, or empty.
        secret_id: the id of the cell that the secret would create.
        is_before_deadline: whether the secret may create a cell now or later.
        halted_by: the machines in whose favor this one has halted, or empty.
    """

    listed: tuple[Entry, ...]
    me: Entry | None
    disk: Disk | None = None
    is_running: bool = False
    is_clone: bool = False
    own: Report | None = None
    reports: Mapping[Entry, Report] = field(default_factory=dict)
    silent: Mapping[Entry, str] = field(default_factory=dict)
    strangers: Mapping[Entry, str] = field(default_factory=dict)
    members: Members | None = None
    obstacle: str = ""
    no_new_cell: str = ""
    secret_id: str = ""
    is_before_deadline: bool = True
    halted_by: str = ""
    fingerprint: str = ""
    directory: str = "the data directory"


class Step(NamedTuple):
    """What to do next. The replica runs after `serve` and `promote`, and is stopped by `wait`, and for good by `halt`.

    Args:
        text: what is done, or why the machine waits.
        id: the seat that the action is about.
        is_ready: whether instances may start.
        is_final: whether there is nothing more to do until the replica exits, or a rival appears.
        advice: what the operator must do once the action has succeeded.
    """

    action: Literal["serve", "promote", "replace", "add", "format", "wait", "halt"]
    text: str
    id: int = 0
    is_ready: bool = False
    is_final: bool = False
    advice: str = ""

    @property
    def is_mismatch(self) -> bool:
        """Whether the machines differ in their secret, list or backup. Waiting does not cure that."""
        return "Give all machines the same" in self.text


def names(things: Iterable[object]) -> str:
    """Join names for a sentence."""
    *rest, last = [*map(str, things)] or ["the other machines"]
    return f"{', '.join(rest)} and {last}" if rest else last
