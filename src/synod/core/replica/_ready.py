"""The output of a replica: the work that its host must do after a batch of inputs.

The host may handle different kinds of work in any order, but must keep the order within each kind. A message or
response that depends on a log write appears only after `persisted` was called for that write, so the host cannot send
it too early.
"""

from dataclasses import dataclass

from synod.base import Ballot, Entry, ReplicaId, Slot
from synod.core.paxos import LogRead, Note

from ._messages import ReplicaMessage, encode_message


class DiskWrite:
    """One append to the log. Several appends may share a sync: `persisted(id)` also covers all earlier ids."""

    __slots__ = ("chosen_mark", "entries", "id", "peers", "promised")

    def __init__(
        self,
        id: int,  # noqa: A002 -- the word of `persisted`
        promised: Ballot,
        chosen_mark: Slot,
        entries: tuple[Entry, ...],
        peers: bytes,
    ) -> None:
        self.id = id
        self.promised = promised
        self.chosen_mark = chosen_mark
        self.entries = entries
        self.peers = peers


@dataclass(frozen=True, slots=True)
class SnapshotWrite:
    """A request to write one chunk of this replica's own snapshot.

    The host responds with `snapshot_written`, even if the disk was full. For the last chunk it responds with
    `snapshot_saved`, once the whole snapshot is durable.

    Args:
        keep: in the last chunk, the older snapshots that peers are downloading. They and the log after them must not be
            deleted.
        ends_segment: in the last chunk, whether the log continues in a new segment, so that a later snapshot can delete the
            present one.
    """

    slot: Slot
    chunk: bytes
    first: bool
    last: bool
    keep: tuple[Slot, ...] = ()
    ends_segment: bool = False


@dataclass(frozen=True, slots=True)
class SnapshotRead:
    """A request to read part of a stored snapshot for a peer. The host responds with `snapshot_read`."""

    id: int
    slot: Slot
    offset: int
    bytes_max: int


@dataclass(frozen=True, slots=True)
class TransferWrite:
    """A request to store part of a peer's snapshot. Offset 0 starts a new file, and other offsets append.

    The host responds with `transfer_written`, or with `snapshot_refused` if the disk is full or the data is corrupted.
    """

    slot: Slot
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class TransferRead:
    """A request to read the downloaded snapshot, so that its state can be loaded.

    The host responds with `transfer_read`, or with `snapshot_refused` if the file is incomplete.
    """

    slot: Slot


@dataclass(frozen=True, slots=True)
class SnapshotInstall:
    """A request to replace all stored data up to `slot` with the downloaded and validated snapshot.

    The host responds with `snapshot_installed` or `snapshot_refused`.
    """

    slot: Slot
    promised: Ballot


class Ready:
    """All the work that the host must do now.

    This is not a dataclass, because one is created in every turn and mypyc does not compile a generated `__init__`.
    Rare kinds of work are tuples, since an empty tuple needs no allocation.

    Attributes:
        messages: (peer, bytes, whether to use the bulk connection).
        client_closes: connections to close after flushing their output, each with the reason.
        client_pauses: connections to stop reading from (True) or to resume reading from (False).
        peer_closes: peers to disconnect once the messages to them have been sent, such as former members.
        disk_rolled_back: this disk must never be used again, and `stop` says why. Mark it before the process exits.
        more: call `ready` again after this work, because chosen batches wait to be applied.
        stop: why this replica must stop immediately.
    """

    __slots__ = (
        "client_closes",
        "client_output",
        "client_pauses",
        "disk_rolled_back",
        "log_reads",
        "messages",
        "more",
        "notes",
        "peer_closes",
        "snapshot_install",
        "snapshot_reads",
        "snapshot_writes",
        "stop",
        "transfer_read",
        "transfer_writes",
        "writes",
    )

    def __init__(self) -> None:
        self.writes: tuple[DiskWrite, ...] = ()
        self.messages: list[tuple[ReplicaId, bytes, bool]] = []
        self.client_output: list[tuple[int, bytes]] = []
        self.client_closes: tuple[tuple[int, str], ...] = ()
        self.client_pauses: tuple[tuple[int, bool], ...] = ()
        self.log_reads: tuple[LogRead, ...] = ()
        self.snapshot_writes: tuple[SnapshotWrite, ...] = ()
        self.snapshot_reads: tuple[SnapshotRead, ...] = ()
        self.transfer_writes: tuple[TransferWrite, ...] = ()
        self.transfer_read: TransferRead | None = None
        self.snapshot_install: SnapshotInstall | None = None
        self.notes: tuple[Note, ...] = ()
        self.peer_closes: tuple[ReplicaId, ...] = ()
        self.disk_rolled_back = False
        self.more = False
        self.stop: str | None = None

    def send(self, peer: ReplicaId, message: ReplicaMessage, *, bulk: bool = False) -> None:
        """Send a message to a peer, on its main connection or on the bulk one."""
        self.messages.append((peer, encode_message(message), bulk))

    def note(self, kind: str, text: str) -> None:
        """Tell the operator something; see `Note`."""
        self.notes += (Note(kind, text),)
