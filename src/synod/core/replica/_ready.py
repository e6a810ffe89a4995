"""What a replica asks of its host: one value object, taken after every batch of inputs.

The host writes, sends and reads as it is told, in any order between the kinds and in order within each. A message or an
answer that depends on a write is not in here before `persisted` was called for that write, so that the host cannot send
it too early.
"""

from __future__ import annotations

from dataclasses import dataclass

from synod.base import Ballot, Entry, ReplicaId, Slot
from synod.core.paxos import LogRead, Note

from ._messages import ReplicaMessage, encode_message


class DiskWrite:
    """One write of the log. Several may share a sync: `persisted(id)` covers all earlier ones, too."""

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
    """A chunk of this replica's own snapshot.

    Answered by `snapshot_written`, also when there was no room for it; the last one by `snapshot_saved`, once all is
    durable.

    Args:
        keep: with the last one, older snapshots that must stay, with the log behind them, because peers are fetching
            them.
    """

    slot: Slot
    chunk: bytes
    first: bool
    last: bool
    keep: tuple[Slot, ...] = ()


@dataclass(frozen=True, slots=True)
class SnapshotRead:
    """Read bytes of a stored snapshot's file, for a peer; answered by `snapshot_read`."""

    id: int
    slot: Slot
    offset: int
    bytes_max: int


@dataclass(frozen=True, slots=True)
class TransferWrite:
    """Keep bytes of a peer's snapshot file; those at offset 0 begin a new one, others continue what came before.

    Answered by `transfer_written`, or by `snapshot_refused` when there is no room, or the bytes are damaged.
    """

    slot: Slot
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class TransferRead:
    """Read the chunks of the peer's snapshot file that has come, so that its state can be loaded.

    Answered by `transfer_read`, or by `snapshot_refused` when the file is not whole.
    """

    slot: Slot


@dataclass(frozen=True, slots=True)
class SnapshotInstall:
    """Replace everything at or below `slot` by the peer's snapshot file that has come, and whose state is valid.

    Answered by `snapshot_installed`, or by `snapshot_refused`.
    """

    slot: Slot
    promised: Ballot


class Ready:
    """Everything that should happen now.

    It is no dataclass, because one is made in every turn, and mypyc compiles no generated `__init__`. Kinds that are
    rare are kept in tuples, since an empty tuple is no new object.

    Args:
        messages: (peer, bytes, whether it goes by the bulk connection).
        client_closes: connections to close after their output is flushed, each with the reason.
        client_pauses: connections to stop reading from (True), or to read from again (False).
        peer_closes: peers that are no longer members: close their connections once the messages to them are on their
            way.
        forgetful: this disk may never be used again, and `stop` says why; mark it so before the process ends.
        more: do all this, then call `ready` again: chosen batches wait to be applied.
        stop: why this replica must stop at once.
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

    @property
    def forgetful(self) -> bool:  # TEMPORARY
        return self.disk_rolled_back
