"""Durable before visible: everything that depends on a write passes through this gate.

What must become durable (a promise, an accepted entry) is put here, and `flush` makes one write of all changes since
the last one. A consequence (a message, this replica's own acceptance, fetched slots) is handed to `after`. It may happen
at once if nothing is being written, else once every change that was made before it is durable. So no caller can send
anything too early, and no host can forget to wait.

Ref: Lamport 2001 s2.5 (an acceptor records its intended response in stable storage before sending it).
"""

from __future__ import annotations

from typing import Final

from synod.base import Ballot, Entry, Micros, ReplicaId, Slot, invariant

from ._host import Write
from ._messages import PaxosMessage, Promise

SLOWDOWN_FACTOR_MAX: Final = 4
"""How many times as long a disk may take whose last write was slow, and a ballot while the disks of others are."""

WRITES_REMEMBERED: Final = 16
"""Number of its last writes of which one must have been slow. A disk that others use as well is slow and quick by turns."""

BLOCK_BYTES: Final = 4096
"""Minimum size of a write to the log: smaller ones all take as long."""

SLOT_BYTES: Final = 1 << 20
"""Size of the largest batch. A write of several such slots may take `SLOWDOWN_FACTOR_MAX` times as long for each of them."""


class Send:
    """A message for a peer."""

    __slots__ = ("message", "peer")

    def __init__(self, peer: ReplicaId, message: PaxosMessage) -> None:
        self.peer = peer
        self.message = message


class OwnPromise:
    """This replica's promise of its own ballot. Once it is durable, it counts, and the peers may be asked."""

    __slots__ = ("ballot",)

    def __init__(self, ballot: Ballot) -> None:
        self.ballot = ballot


class OwnAccepted:
    """This leader's own acceptance of its proposal. Once it is durable, it counts."""

    __slots__ = ("ballot", "slot")

    def __init__(self, ballot: Ballot, slot: Slot) -> None:
        self.ballot = ballot
        self.slot = slot


class Fetched:
    """Fetched entries up to `slot`. Once they are durable, they may be applied."""

    __slots__ = ("slot",)

    def __init__(self, slot: Slot) -> None:
        self.slot = slot


DeferredAction = Send | OwnPromise | OwnAccepted | Fetched


class DiskTimes:
    """How long the disk took for its last writes, and for its last write of each size, in classes whose sizes double.

    The last writes alone say too little. On a disk of little throughput a promise is quick, and the large slot that the
    new leader proposes again is not: each leader would stand down before that slot is chosen.
    """

    __slots__ = ("_by_class", "_last", "_noted")

    def __init__(self) -> None:
        self._last: list[Micros] = [0] * WRITES_REMEMBERED
        self._noted = 0
        self._by_class: list[Micros] = []

    def note(self, size: int, took: Micros) -> None:
        """Note how long a write took. A smaller one takes no longer."""
        self._noted = (self._noted + 1) % WRITES_REMEMBERED
        self._last[self._noted] = took
        own = (size // BLOCK_BYTES).bit_length()
        while len(self._by_class) <= own:
            self._by_class.append(0)
        for smaller in range(own):
            self._by_class[smaller] = min(self._by_class[smaller], took)
        self._by_class[own] = took

    def allowed(self, size: int, timeout: Micros) -> Micros:
        """How long a write may take: twice as long as one of the last ones, or as the last one of any size up to its own."""
        allowed = min(2 * max(self._last), SLOWDOWN_FACTOR_MAX * timeout)
        for number, took in enumerate(self._by_class[: (size // BLOCK_BYTES).bit_length() + 1]):
            slots = max(1, (BLOCK_BYTES << number) // SLOT_BYTES)  # rounded up to a power of two
            allowed = max(allowed, min(2 * took, slots * SLOWDOWN_FACTOR_MAX * timeout))
        return allowed


class PendingWrite:
    """A write that the host was given: when, the size of its values, and the consequences that wait for it, in order."""

    __slots__ = ("begun_at", "id", "size", "waiting")

    def __init__(self, write: Write, begun_at: Micros, waiting: list[DeferredAction]) -> None:
        self.id = write.id
        self.size = 0
        for entry in write.entries:
            self.size += len(entry.value)
        self.begun_at = begun_at
        self.waiting = waiting


class WriteBarrier:
    """The next write, the writes under way, and the consequences that wait for them.

    Invariant: ids of `_writing` rise without a gap up to `_next` - 1: all before them are durable.
    Invariant: a consequence waits only for changes that were put in before it.
    """

    __slots__ = ("_dirty", "_entries", "_next", "_persisted_at", "_times", "_waiting", "_worked_at", "_writing")

    def __init__(self) -> None:
        self._next = 1
        self._dirty = False
        self._entries: dict[Slot, Entry] = {}
        self._waiting: list[DeferredAction] = []  # for the next write
        self._writing: list[PendingWrite] = []
        self._persisted_at: Micros = 0  # when the disk finished a write last
        self._worked_at: Micros = 0  # when it finished other work last
        self._times = DiskTimes()

    def mark_dirty(self) -> None:
        """Note that the promise or the mark has changed: the next write has it."""
        self._dirty = True

    def put(self, entry: Entry) -> None:
        """Add an entry to the next write; a second one for the same slot replaces the first."""
        self._entries[entry.slot] = entry
        self._dirty = True

    def after(self, action: DeferredAction) -> bool:
        """Return True if every change so far is durable, and the consequence may happen; else `persisted` returns it later."""
        if self._dirty:
            self._waiting.append(action)
        elif self._writing:
            self._writing[-1].waiting.append(action)
        else:
            return True
        return False

    def flush(self, promised: Ballot, mark: Slot, now: Micros) -> Write | None:
        """Make the next write, if anything has changed."""
        if not self._dirty:
            return None
        entries = list(self._entries.values())
        if len(entries) > 1:
            entries.sort()
        write = Write(self._next, promised, mark, tuple(entries))
        self._writing.append(PendingWrite(write, now, self._waiting))
        self._next += 1
        self._waiting = []
        self._entries = {}
        self._dirty = False
        return write

    def persisted(self, write_id: int, now: Micros) -> list[DeferredAction]:
        """Note that this write and all before it are durable; returns the consequences that waited for them, in order."""
        invariant(write_id < self._next, "only a write that was handed out can be durable")
        out: list[DeferredAction] = []
        if not self._writing or self._writing[0].id > write_id:
            return out
        took, size = self._writes_for(now), 0
        while self._writing and self._writing[0].id <= write_id:
            size += self._writing[0].size
            out.extend(self._writing.pop(0).waiting)
        self._times.note(size, took)
        self._persisted_at = now
        return out

    def disk_worked(self, now: Micros) -> None:
        """Note that the disk has finished other work than a write. A write that has waited behind it begins only now."""
        self._worked_at = now

    def forget(self, peer: ReplicaId) -> None:
        """Send nothing of what waits for a peer: it belongs to a connection that is lost."""
        for waiting in (self._waiting, *(writing.waiting for writing in self._writing)):
            waiting[:] = [c for c in waiting if not isinstance(c, Send) or c.peer != peer]

    def drop(self, upto: Slot) -> None:
        """Write none of the entries up to this slot: a snapshot has their state."""
        self._entries = {slot: entry for slot, entry in self._entries.items() if slot > upto}

    @property
    def unsynced(self) -> int:
        """Number of writes that are not durable yet, the next one included if there is anything to write."""
        return len(self._writing) + self._dirty

    def stalled(self, now: Micros, timeout: Micros) -> bool:
        """Whether the disk hangs: it has had a write for longer than `timeout`, and has finished nothing in that time.

        A disk that was slow before may take longer: see `DiskTimes`. If those of a quorum are, as on one machine with much
        else to write, then no replica could lead otherwise.
        """
        if not self._writing:
            return False
        busy_for = min(self._writes_for(now), now - self._worked_at)
        if busy_for <= timeout:
            return False
        size = sum([writing.size for writing in self._writing])  # the host may sync them all at once
        return busy_for > self._times.allowed(size, timeout)

    def _writes_for(self, now: Micros) -> Micros:
        """How long the disk has been busy with the oldest write, without its wait for the one before it."""
        return now - max(self._writing[0].begun_at, self._persisted_at)

    @property
    def has_promise(self) -> bool:
        """Whether a promise to another candidate waits for the disk."""
        for waiting in (self._waiting, *(writing.waiting for writing in self._writing)):
            for action in waiting:
                if isinstance(action, Send) and isinstance(action.message, Promise):
                    return True
        return False

    def check(self) -> None:
        """Assert the invariants."""
        invariant(not self._writing or self._writing[-1].id == self._next - 1, "ids are in order")
        invariant(
            self._dirty or not self._waiting, "outputs wait for the next write only if there is a change to write"
        )
