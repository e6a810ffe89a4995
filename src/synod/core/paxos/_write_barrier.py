"""The write barrier: holds back every action that depends on a disk write until that write is durable.

An acceptor that sends a vote and then loses it in a crash can cause two values to be chosen for one slot. The barrier
enforces the order "persist, then act" in one place, so that neither a message handler nor the host can get it wrong:

1. `put` and `mark_dirty` record a change that must become durable: an accepted entry or a promise.
2. `after` registers an action that depends on the changes so far: sending a message, counting this replica's own vote,
   or applying fetched slots. If everything is already durable, the action may run immediately.
3. `flush` combines all changes since the last flush into one write for the host (group commit).
4. `persisted` returns the actions that were waiting for a finished write.

Since the barrier sees every write start and finish, it also detects a stalled disk.

A disk is stalled only if it has finished no sync, of any file, for an election timeout. The age of a write would also count
its wait behind other syncs. A disk may take twice as long as for its last write, or its last write of that size: a new
leader's promise is quick, but the open slots that it rewrites may not be. So a leader whose disk hangs steps down within:

- one election timeout and one timer tick, if no recent write was slow;
- four election timeouts, if one of the last 16 writes was slow, or the latest write in any size class up to the current
  write's;
- eight election timeouts for each MiB, if in addition the current write is 1 MiB or larger.

Elections allow for slow disks too. A candidate counts its time from its own durable promise, gives the other disks as long
as its own took, and waits longer after each ballot that got no quorum in time. A replica starts no ballot while a promise
waits for its disk.

Ref: Lamport 2001 s2.5 (an acceptor records its intended response in stable storage before sending it).
"""

from typing import Final

from synod.base import Ballot, Entry, Micros, ReplicaId, Slot, invariant

from ._host import Write
from ._messages import PaxosMessage, Promise

SLOWDOWN_FACTOR_MAX: Final = 4
"""Maximum factor by which a timeout is extended: for a disk that was recently slow, and for a ballot while the peers'
disks are slow."""

WRITES_REMEMBERED: Final = 16
"""Number of recent writes that are considered when extending the timeout. The latency of a shared disk fluctuates."""

BLOCK_BYTES: Final = 4096
"""Minimum size of a write to the log: smaller ones all take as long."""

SLOT_BYTES: Final = 1 << 20
"""Size of the largest batch. A write of several such slots may take `SLOWDOWN_FACTOR_MAX` times as long for each of them."""


class Send:
    """A message that is sent to a peer once the changes before it are durable."""

    __slots__ = ("message", "peer")

    def __init__(self, peer: ReplicaId, message: PaxosMessage) -> None:
        self.peer = peer
        self.message = message


class OwnPromise:
    """A candidate's promise to its own ballot. Once the promise is durable, it counts, and Prepares may be sent."""

    __slots__ = ("ballot",)

    def __init__(self, ballot: Ballot) -> None:
        self.ballot = ballot


class OwnAccepted:
    """A leader's acceptance of its own proposal. It counts toward the quorum once it is durable."""

    __slots__ = ("ballot", "slot")

    def __init__(self, ballot: Ballot, slot: Slot) -> None:
        self.ballot = ballot
        self.slot = slot


class Fetched:
    """Fetched entries up to `slot`. Once they are durable, they may be applied."""

    __slots__ = ("slot",)

    def __init__(self, slot: Slot) -> None:
        self.slot = slot


type DeferredAction = Send | OwnPromise | OwnAccepted | Fetched


class DiskTimes:
    """The latencies of recent writes, and of the latest write in each power-of-two size class.

    Recent writes alone are not enough. On a disk with low throughput, a promise is fast, but the large slot that a new
    leader proposes again is slow. Every leader would then step down before that slot is chosen.
    """

    __slots__ = ("_by_class", "_last", "_noted")

    def __init__(self) -> None:
        self._last: list[Micros] = [0] * WRITES_REMEMBERED
        self._noted = 0
        self._by_class: list[Micros] = []

    def note(self, size: int, took: Micros) -> None:
        """Record the latency of a write. It is also an upper bound for smaller writes."""
        self._noted = (self._noted + 1) % WRITES_REMEMBERED
        self._last[self._noted] = took
        own = (size // BLOCK_BYTES).bit_length()
        while len(self._by_class) <= own:
            self._by_class.append(0)
        for smaller in range(own):
            self._by_class[smaller] = min(self._by_class[smaller], took)
        self._by_class[own] = took

    def allowed(self, size: int, timeout: Micros) -> Micros:
        """Return the time limit for a write: twice the latency of a recent write, or of the last one up to its size."""
        allowed = min(2 * max(self._last), SLOWDOWN_FACTOR_MAX * timeout)
        for number, took in enumerate(self._by_class[: (size // BLOCK_BYTES).bit_length() + 1]):
            slots = max(1, (BLOCK_BYTES << number) // SLOT_BYTES)  # rounded up to a power of two
            allowed = max(allowed, min(2 * took, slots * SLOWDOWN_FACTOR_MAX * timeout))
        return allowed


class PendingWrite:
    """A write in progress: its start time, the size of its values, and the actions that wait for it, in order."""

    __slots__ = ("begun_at", "id", "size", "waiting")

    def __init__(self, write: Write, begun_at: Micros, waiting: list[DeferredAction]) -> None:
        self.id = write.id
        self.size = 0
        for entry in write.entries:
            self.size += len(entry.value)
        self.begun_at = begun_at
        self.waiting = waiting


class WriteBarrier:
    """The next write, the writes in progress, and the actions that wait for them.

    Invariant: the ids in `_writing` are consecutive and end at `_next` - 1. All earlier writes are durable.
    Invariant: an action waits only for changes that were recorded before it.
    """

    __slots__ = ("_dirty", "_entries", "_next", "_persisted_at", "_times", "_waiting", "_worked_at", "_writing")

    def __init__(self) -> None:
        self._next = 1
        self._dirty = False
        self._entries: dict[Slot, Entry] = {}
        self._waiting: list[DeferredAction] = []  # for the next write
        self._writing: list[PendingWrite] = []
        self._persisted_at: Micros = 0  # when the disk last finished a write
        self._worked_at: Micros = 0  # when the disk last finished other work
        self._times = DiskTimes()

    def mark_dirty(self) -> None:
        """Record that the promise or the chosen mark has changed, so that the next flush writes it."""
        self._dirty = True

    def put(self, entry: Entry) -> None:
        """Add an entry to the next write; a second one for the same slot replaces the first."""
        self._entries[entry.slot] = entry
        self._dirty = True

    def after(self, action: DeferredAction) -> bool:
        """Return True if the action may run immediately. Otherwise queue it, and `persisted` returns it later."""
        if self._dirty:
            self._waiting.append(action)
        elif self._writing:
            self._writing[-1].waiting.append(action)
        else:
            return True
        return False

    def flush(self, promised: Ballot, mark: Slot, now: Micros) -> Write | None:
        """Return one write with all changes since the last flush, or None if there are none."""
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
        """Record that all writes up to this one are durable, and return the actions that waited for them, in order."""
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
        """Record that the disk finished other work. A write that was queued behind that work starts only now."""
        self._worked_at = now

    def forget(self, peer: ReplicaId) -> None:
        """Drop the queued messages for a peer, because they belong to a closed connection."""
        for waiting in (self._waiting, *(writing.waiting for writing in self._writing)):
            waiting[:] = [c for c in waiting if not isinstance(c, Send) or c.peer != peer]

    def drop(self, upto: Slot) -> None:
        """Drop the unwritten entries up to this slot, because a snapshot covers them."""
        self._entries = {slot: entry for slot, entry in self._entries.items() if slot > upto}

    @property
    def unsynced(self) -> int:
        """Number of writes that are not durable yet, the next one included if there is anything to write."""
        return len(self._writing) + self._dirty

    def stalled(self, now: Micros, timeout: Micros) -> bool:
        """Whether the disk is stalled: a write is pending, and nothing has finished for longer than `timeout`.

        A disk that was slow before gets more time; see `DiskTimes`. Otherwise no replica could lead while the disks of
        a quorum are slow, as on a single machine with heavy I/O.
        """
        busy_for = self.silence(now)
        if busy_for <= timeout:
            return False
        size = sum([writing.size for writing in self._writing])  # the host may sync them together
        return busy_for > self._times.allowed(size, timeout)

    def silence(self, now: Micros) -> Micros:
        """How long a write has been pending while the disk has finished nothing."""
        if not self._writing:
            return 0
        return min(self._writes_for(now), now - self._worked_at)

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
