"""State transfer: downloads a peer's snapshot over the bulk connection, one chunk at a time.

Each request names an offset, so a broken connection costs only the chunk in flight. All chunks must come from the same
peer: snapshots of one slot contain the same state on all replicas, but in a different order.

A chunk is written to disk immediately, and the next chunk is requested once that write is done. A replica therefore
holds at most one chunk in memory, and a slow disk slows the transfer down. The sender adapts the chunk size to the link
(`_snapshot_sender`). A replica that receives a chunk twice waits longer for the next chunk.

The complete file is loaded before it is installed. Its checksums may be correct even though its state is invalid, and
installing it deletes this replica's own log.

Another peer is asked if the first one is disconnected or sends nothing for 10 s, however often it reconnects, or if it has
lost the file of its latest snapshot. If the disk is full, the partial download is deleted to leave its space to the log,
and the transfer is retried later.

The peer retains its snapshot and log only while this replica keeps requesting data: at least every 10 s for the log, and
every five minutes while it downloads or loads the snapshot. The retention also ends an hour after the first request, after
a million slots, or when the peer installs a snapshot itself. With a round-trip time of 200 ms, an hour is enough to
transfer 2 GB, if the link has the bandwidth.

The snapshot is loaded in small steps that yield to other work. Pausing between the steps only prolongs the load, and
does not improve the latency of writes.
"""

from collections.abc import Collection, Iterator
from typing import Final

from synod.base import MILLISECOND, SECOND, Corruption, Micros, ReplicaId, Slot
from synod.core.paxos import Paxos
from synod.core.tree import Tree

from ._messages import SnapshotAsk, SnapshotChunk
from ._ready import Ready, SnapshotInstall, TransferRead, TransferWrite

ASK_AGAIN_AFTER: Final = 2 * SECOND
"""Time after which a chunk that did not come is asked for again, until a chunk has come twice."""

ASK_AGAIN_AFTER_MAX: Final = 8 * SECOND
"""Maximum of that time. It is below `DOWNLOAD_TIMEOUT`, so that a lost chunk does not end a download."""

BULK_WITHIN: Final = 200 * MILLISECOND
"""Time that the bulk connection to a peer is given, counted from the first."""

DOWNLOAD_TIMEOUT: Final = 10 * SECOND
"""Time without an answer after which a download is given up, so that another peer can be asked: this one may be away,
or hang."""

DISK_FULL_PAUSE: Final = 10 * SECOND
"""Time after which a snapshot that found no disk space is fetched again: each try fills the disk completely."""

SNAPSHOT_BYTES_MAX: Final = 8 << 30
"""Maximum size of a snapshot: a chunk that announces more is refused."""


class Download:
    """One snapshot download in progress.

    Invariant: the first `received` bytes of the file have arrived without a gap, and were handed to the disk.

    Args:
        missing: the slot that no peer's log had.
    """

    __slots__ = (
        "_asked_at",
        "_chunk_timeout",
        "_retried",
        "_unanswered_since",
        "is_writing",
        "missing",
        "peer",
        "received",
        "slot",
        "total",
    )

    def __init__(self, peer: ReplicaId, missing: Slot, now: Micros) -> None:
        self.peer = peer
        self.missing = missing
        self.slot: Slot = 0
        self.total = 0
        self.received = 0
        self.is_writing = False
        """Whether the disk has not written the last chunk yet: nothing is asked until then."""
        self._asked_at = now
        self._chunk_timeout = ASK_AGAIN_AFTER
        self._unanswered_since: Micros | None = None
        self._retried = False  # since the last part came

    def ask(self, now: Micros) -> SnapshotAsk:
        """The message that asks for the next chunk."""
        self.is_writing = False
        self._asked_at = now
        if self._unanswered_since is None:
            self._unanswered_since = now
        return SnapshotAsk(self.slot, self.received)

    def ask_again_at(self) -> Micros:
        """When a peer that did not answer is asked again."""
        return self._asked_at + self._chunk_timeout

    def came_twice(self, now: Micros) -> None:
        """A chunk was late, and not lost: wait longer for the next one, which is on its way behind this copy."""
        self._chunk_timeout = min(2 * self._chunk_timeout, ASK_AGAIN_AFTER_MAX)
        self._asked_at = now
        if self._unanswered_since is not None:
            self._unanswered_since = now

    def came(self, now: Micros) -> None:
        """The next chunk is with the disk. If it came quickly, wait less for the one after it."""
        self.is_writing = True
        if now - self._asked_at < self._chunk_timeout // 8:
            self._chunk_timeout = max(self._chunk_timeout // 2, ASK_AGAIN_AFTER)

    def retry_soon(self, now: Micros) -> None:
        """The peer is back: ask it for the rest as soon as its bulk connection should stand.

        It gets the whole time to answer again, but only once until it has sent something: a peer that comes back
        repeatedly may never answer.
        """
        self._asked_at = min(self._asked_at, now - self._chunk_timeout + BULK_WITHIN)
        if not self._retried:
            self._retried = True
            self._unanswered_since = None

    def has_timed_out(self, now: Micros) -> bool:
        """Whether the peer has not answered for too long. While the disk here is slow nothing is asked."""
        return self._unanswered_since is not None and now - self._unanswered_since >= DOWNLOAD_TIMEOUT

    def is_late(self, chunk: SnapshotChunk) -> bool:
        """Whether this answers a request of an earlier download; to start again would make the next chunk late, too."""
        return chunk.slot != self.slot if self.slot else chunk.offset > 0

    def take(self, chunk: SnapshotChunk) -> bool:
        """Count a chunk, unless it is a repeat. False when the peer no longer has this snapshot: fetch another one."""
        self._unanswered_since = None
        self._retried = False
        if chunk.total == 0 or chunk.total > SNAPSHOT_BYTES_MAX or (self.slot and chunk.slot != self.slot):
            return False
        if chunk.offset != self.received:
            return True  # a repeat of a chunk that was asked for twice
        if not chunk.data:
            return False
        self.slot, self.total = chunk.slot, chunk.total
        self.received += len(chunk.data)
        return self.received <= self.total

    @property
    def complete(self) -> bool:
        """Whether every byte has come."""
        return self.received == self.total > 0


LOG_SOURCE_TRIES_MAX: Final = 5
"""How often the peer that keeps the log for this replica is asked for the next slot. It may answer late on a narrow link."""


class StateTransfer:
    """Downloads and loads a peer's snapshot when no peer still has the log entries that this replica lacks."""

    def __init__(self, paxos: Paxos, now: Micros) -> None:
        self._paxos = paxos
        self.download: Download | None = None
        self.installing: Slot | None = None
        """The slot of a snapshot that has come as a whole and whose state is not taken over yet."""
        self.loading: Iterator[Tree | None] | None = None
        self.loaded: Tree | None = None
        """The state of that snapshot, while the disk installs it."""
        self.dissolving: Iterator[None] | None = None
        """The old state, whose memory is given back in steps."""
        self._source: ReplicaId | None = None
        self.bad_sources: dict[ReplicaId, None] = {}
        """Peers whose snapshot is no help: they hang, or it is corrupted, or holds nothing that is missing here."""
        self._asked_others: tuple[Slot, int] = (0, 0)  # the mark at that time, and the peer
        self._log_source: ReplicaId | None = None  # whose snapshot was taken over: it keeps the log behind that
        self._log_source_asked: tuple[Slot, int] = (0, 0)  # the mark at that time, and how often since
        self._not_before = now

    # -- fetching ------------------------------------------------------------------------------------------

    def want(
        self, peer: ReplicaId, connected: Collection[ReplicaId], now: Micros, out: Ready, *, has_space: bool
    ) -> bool:
        """Fetch a snapshot from a peer whose log no longer has the next slot. One that is in progress continues if it can.

        Returns whether another peer is asked for its log instead.
        """
        self._drop_if_timed_out(now, out)
        if now < self._not_before or not has_space:
            return False
        if self.installing is None and self.download is None:
            mark = self._paxos.chosen_mark
            at, asked = self._log_source_asked
            asked = asked if at == mark else 0
            if self._log_source not in (None, peer) and self._log_source in connected and asked < LOG_SOURCE_TRIES_MAX:
                # The leader may have changed while the snapshot came, and the new one need not have the log behind it.
                if self._paxos.asked != self._log_source:
                    self._log_source_asked = (mark, asked + 1)
                    self._paxos.fetch_from(self._log_source)
                return True
            self._log_source = None
            if peer in self.bad_sources:
                # Another peer may have the log, or say that its snapshot holds what is missing here.
                known, asked = self._asked_others
                if asked and self._paxos.asked == asked:
                    return False  # it has not answered yet
                if asked and known == mark:
                    self.bad_sources[asked] = None  # it has nothing newer, or does not answer
                self._asked_others = (0, 0)
                others = [other for other in connected if other not in self.bad_sources]
                if others:
                    self._asked_others = (mark, others[0])
                    self._paxos.fetch_from(others[0])
                    return True
                self.bad_sources.clear()
            self._source = peer
            self.download = Download(peer, mark + 1, now)
            out.note("catch-up", f"fetching a snapshot from replica {peer}, whose log no longer has slot {mark + 1}")
            out.send(peer, self.download.ask(now), bulk=True)
        return False

    def _drop_if_timed_out(self, now: Micros, out: Ready) -> None:
        if self.download is not None and self.download.has_timed_out(now):
            self.bad_sources[self.download.peer] = None  # away, or there and stuck
            self._drop(out)

    def tick(self, applied: Slot, now: Micros, out: Ready, *, has_space: bool) -> None:
        """Give up a download that is not needed any more; ask again for a part that did not come.

        A download from a silent peer waits until another peer offers a snapshot, except on a full disk. A replica without
        space fetches nothing, so it gets no offer, and the received part may hold the space that it waits for.
        """
        if not has_space:
            self._drop_if_timed_out(now, out)
        download = self.download
        if download is None:
            return
        if self.installing is None and self._is_needless(download, applied):
            self._drop(out)
        elif not download.is_writing and now >= download.ask_again_at():
            out.send(download.peer, download.ask(now), bulk=True)

    def _is_needless(self, download: Download, applied: Slot) -> bool:
        """Whether a peer's log has brought what the snapshot was wanted for.

        The slot of a snapshot is known once its first part has come. Until then the mark decides: a request that stays
        open would bring any later snapshot, long after this replica has caught up.
        """
        if download.slot:
            return download.slot <= applied
        return self._paxos.chosen_mark >= download.missing

    def _drop(self, out: Ready) -> None:
        """Give a download up, and the space that it has on the disk."""
        download, self.download = self.download, None
        if download is not None and download.received:
            out.transfer_writes += (TransferWrite(download.slot, 0, b""),)

    def take(self, peer: ReplicaId, chunk: SnapshotChunk, applied: Slot, now: Micros, out: Ready) -> None:
        """A part of a snapshot has come: hand it to the disk."""
        download = self.download
        if download is None or download.peer != peer or download.is_late(chunk):
            return
        before = download.received
        if chunk.slot == download.slot and chunk.total and chunk.offset != before:
            download.came_twice(now)
            return  # it was asked for twice: the answer to the other request carries on
        if 0 < chunk.slot <= applied:
            self._drop(out)
            if not before:
                self.bad_sources[peer] = None  # it holds nothing that is missing here
        elif self._is_needless(download, applied):
            self._drop(out)  # this replica may lead by now, and a leader that serves must keep its tree
        elif not download.take(chunk):
            self._drop(out)  # the next fetch tells again where to ask
            if before and not chunk.total:
                out.note(
                    "catch-up",
                    f"replica {peer} no longer has the snapshot that was being fetched, so the transfer starts over. If "
                    f"this repeats, free disk space on replica {peer}: it keeps a snapshot for a peer only while its free "
                    "space is at least the size of its own data",
                )
            # A later part may be missing because the peer has a newer snapshot. Without the first part it has lost the file.
            if self.bad_sources or not before:
                self.bad_sources[peer] = None  # this one has none, or no longer
        elif download.received > before:
            download.came(now)
            out.transfer_writes += (TransferWrite(download.slot, before, chunk.data),)

    def written(self, slot: Slot, upto: int, applied: Slot, now: Micros, out: Ready) -> bool:
        """The disk has this many bytes of a snapshot: ask for more, or have it read. True when it is whole."""
        download = self.download
        if download is None or (download.slot, download.received) != (slot, upto):
            return False  # of a download that was given up, or more has come already
        if not download.complete:
            out.send(download.peer, download.ask(now), bulk=True)
            return False
        if slot <= applied:
            self._drop(out)
            return False
        self.download = None
        self.installing = slot
        out.transfer_read = TransferRead(slot)
        return True

    def refused(self, slot: Slot, upto: int, disk_full: bool, now: Micros) -> None:
        """See `Replica.snapshot_refused`."""
        download = self.download
        if self.installing != slot and (download is None or download.slot != slot or upto > download.received):
            return
        self.download = None
        self.give_up()
        if disk_full:
            self._not_before = now + DISK_FULL_PAUSE
        elif self._source is not None:
            self.bad_sources[self._source] = None

    # -- taking the state over -----------------------------------------------------------------------------

    def begin_loading(self, loading: Iterator[Tree | None]) -> None:
        """Start loading the downloaded snapshot. `load_some` advances the iterator."""
        self.loading = loading

    def stop_loading(self) -> None:
        """Stop loading a snapshot that cannot be read."""
        self.loading = None

    def load_some(self, now: Micros, out: Ready) -> None:
        """Continue loading the state of a peer's snapshot. Have it installed when it is whole, and refuse one that is not valid.

        Raises:
            UnknownCommand: a later version has made it.
            StorageError: the disk failed.
        """
        if self.dissolving is not None:
            if next(self.dissolving, self.dissolving) is self.dissolving:
                self.dissolving = None
            return
        slot = self.installing
        if self.loading is None or slot is None:
            return
        try:
            tree = next(self.loading)
        except Corruption as damage:
            self._refuse_state(slot, str(damage), now, out)
            return
        if tree is None:
            return
        self.loading, self.loaded = None, tree
        if not tree.configuration:
            self._refuse_state(slot, "it has no member list", now, out)
        elif tree.slot == slot:
            out.snapshot_install = SnapshotInstall(slot, self._paxos.ballot)
        else:
            self._refuse_state(slot, f"it is for slot {tree.slot} instead of slot {slot}", now, out)

    def _refuse_state(self, slot: Slot, why: str, now: Micros, out: Ready) -> None:
        """Delete a snapshot that holds no valid state, and ask another peer. Nothing here was changed for it."""
        out.note("catch-up", f"the snapshot from replica {self._source} is invalid: {why}")
        out.transfer_writes += (TransferWrite(slot, 0, b""),)
        self.refused(slot, 0, False, now)

    def give_up(self) -> None:
        """Forget the snapshot that has come, and free the memory of its state."""
        if self.loaded is not None:
            self.dissolving = self.loaded.free_in_steps()
        self.installing = None
        self.loading = None
        self.loaded = None

    def state_replaced(self, old: Tree) -> None:
        """A peer's state has taken the place of the old one."""
        self.installing = None
        self.loaded = None
        self.dissolving = old.free_in_steps()
        self._log_source = self._source
        self._log_source_asked = (0, 0)
        self.bad_sources.clear()
        self._asked_others = (0, 0)
