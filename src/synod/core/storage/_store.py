"""`Store`: a single interface to a replica's identity, log and snapshots.

A write is `append` followed by `sync`. With io_uring it is `compose`, the caller's own write, and `composed`.

Calls block, and only one thread may call at a time. The exceptions are `compose` and `composed`: they do not block, and
another thread may run `prepare` concurrently.

After an I/O error in the active segment, the store is *dead* and rejects all further writes. A failed sync may have
dropped the data, and a retry would wrongly report success.

Ref: Rebello et al. 2020 (after a failed fsync pages are marked clean).

A full disk is detected early: the next log segment is allocated when the current one is half full. If that fails, the
files that are kept only for a lagging peer are deleted, and if it still fails, the replica stops voting. A replica that
starts on a full disk deletes its unfinished files, and starts without voting. If that frees no space, it exits with
code 3: each start must be recorded, or peers could confuse its requests with those of its previous run.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from synod.base import BALLOT_ZERO, Ballot, Corruption, DataDirError, Entry, NoSpace, Slot, StorageError

from ._boot import Boot, read_boot, write_boot
from ._files import FileSystem, join
from ._identity import IF_LOST, LOCK, Identity, load_identity, require_not_rolled_back, write_identity
from ._log import PREPARED_NAME, Composed, Log
from ._snapshots import KEPT, NAME, PARTIAL, TEMPORARY, ForeignSnapshot, Snapshots
from ._sync_reporting import SyncReportingFileSystem
from ._unloaded import UnloadedEntries

SEGMENT_BYTES: Final = 16 << 20
"""Size of a log segment. It holds about 4,000 small groups; zero-filling and syncing it takes about 10 ms."""

LOADED_BYTES: Final = 4 << 20
"""Size of the last chosen entries that a start loads. Earlier ones stay on disk until the replica applies them."""

UNFINISHED: Final = (PREPARED_NAME, TEMPORARY, PARTIAL)
"""Files that a start deletes in any case."""


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """The size settings of a `Store`, in bytes."""

    segment_bytes: int = SEGMENT_BYTES
    loaded_bytes: int = LOADED_BYTES


@dataclass(frozen=True, slots=True)
class Recovered:
    """The state that was recovered from disk at startup.

    Args:
        promised: the highest ballot promised.
        entries: per slot past the snapshot and past `unloaded`, the value accepted at the highest ballot. Values up to
            `chosen_mark` are chosen. For a later slot, another value may have been chosen.
        chosen_mark: every slot up to here was known to be chosen.
        log_start: slots up to here are only in the snapshot.
        unknown: slots past the snapshot whose record is damaged.
        snapshot_slot: the slot of the snapshot that `snapshot_chunks` reads; 0 if there is none.
        peers: what the last sync group recorded about the peers' disks.
        lost_upto: 0, or the last slot of the state that a damaged snapshot held and that this disk cannot restore.
            `entries` then lacks the values that a peer's snapshot had replaced. So this replica must not vote until it
            has learned every slot up to here.
        warnings: one sentence per damaged file or record.
        unloaded: the chosen entries between the snapshot and `entries`, if the log is long. `entries` then begins with
            the next chosen slot.
    """

    promised: Ballot
    entries: tuple[Entry, ...]
    chosen_mark: Slot
    log_start: Slot
    unknown: frozenset[Slot]
    snapshot_slot: Slot
    peers: bytes
    warnings: tuple[str, ...] = ()
    lost_upto: Slot = 0
    unloaded: UnloadedEntries | None = None


class Store:
    """The durable state of one replica. Create it with `open`."""

    def __init__(self, fs: FileSystem, directory: str, identity: Identity, options: StoreOptions) -> None:
        self._fs = SyncReportingFileSystem(fs)
        self._directory = directory
        self.identity = identity
        self._cell_id = bytes.fromhex(identity.cell_id)
        self._loaded_bytes = options.loaded_bytes
        self._dead: str | None = None
        self._committing = False  # between the steps of `snapshot_commit_steps`
        self._lock = fs.lock(join(directory, LOCK))
        try:
            boot = read_boot(fs, directory)
            self._boot = replace(boot, starts=boot.starts + 1)
            # A start counts even if it fails below.
            try:
                write_boot(fs, directory, self._boot)
            except NoSpace:
                for name in UNFINISHED:
                    if fs.exists(join(directory, name)):
                        fs.unlink(join(directory, name), at_once=True)
                write_boot(fs, directory, self._boot)
            self._nonces = 0
            self._snapshots = Snapshots(self._fs, directory, self._cell_id)
            self._log = Log(
                self._fs,
                directory,
                cell_id=self._cell_id,
                replica=identity.replica_id,
                incarnation=identity.incarnation,
                configuration=identity.configuration.digest(),
                segment_bytes=options.segment_bytes,
                draw_nonce=self._draw_nonce,
            )
            if self.identity.has_log and self._log.empty:
                advice = (
                    "Restore the cell from a backup"
                    if identity.began_alone
                    else "Replace the replica with `synod member replace`"
                )
                raise Corruption(f"{directory}: the log with this replica's promises is gone. {advice}")
            self._unusable: dict[Slot, str] = {}
            self._determine_floor()
            self._recover()
            self._upgrade_if_blank()
            if self._log.peers or self.recovered.promised > BALLOT_ZERO:
                self._note_log()  # the previous process may have ended between its first write and that note
            self._log.shrink()  # last, so that a directory that is refused keeps its segments as they are
        except BaseException:
            self._lock.close()
            raise

    def _upgrade_if_blank(self) -> None:
        """Give the current format to an old directory of an initial member that has never promised anything.

        It may be a wiped one. With its first promise, it would look like the disk that has voted in that seat.
        """
        identity = self.identity
        is_first = identity.configuration.holds(identity.replica_id, identity.incarnation)
        if identity.is_veteran and is_first and self.recovered.promised == BALLOT_ZERO:
            self.identity = replace(identity, disk=identity.disk or 1, is_veteran=False)
            write_identity(self._fs, self._directory, self.identity)

    def _determine_floor(self) -> None:
        """Find the floor of the log (see `_boot`), and store it if `boot.json` did not state it."""
        alone = self.identity.began_alone and not self._log.peers
        floor = self._boot.floor_of(self._snapshots.slots(), alone=alone)
        self._log.raise_floor(floor)
        self._write_boot(Boot(self._boot.starts, floor))

    def _write_boot(self, boot: Boot) -> None:
        if boot != self._boot:
            write_boot(self._fs, self._directory, boot)
            self._boot = boot

    def _recover(self) -> None:
        self._chunks, self.snapshot_slot, lost_upto, warnings = self._best_snapshot()
        unloaded = self._log.leave_unloaded(self.snapshot_slot, self._loaded_bytes)
        self.recovered = Recovered(
            promised=self._log.promised,
            entries=self._log.votes(self.snapshot_slot if unloaded is None else unloaded.last),
            chosen_mark=max(self._log.chosen_mark, self.snapshot_slot),
            log_start=self.log_start,
            unknown=frozenset(slot for slot in self._log.unknown if slot > self.snapshot_slot),
            snapshot_slot=self.snapshot_slot,
            peers=self._log.peers,
            warnings=(*warnings, *self._log.unknown.values()),
            lost_upto=lost_upto,
            unloaded=unloaded,
        )

    def take_recovered(self) -> Recovered:
        """Return `recovered`, and keep it without its entries, so that the replica alone decides when they are freed."""
        recovered = self.recovered
        self.recovered = replace(recovered, entries=(), unloaded=None)
        return recovered

    def snapshot_unusable(self, why: str) -> None:
        """Treat the latest snapshot as damaged: its checksums fit, but its content is not a valid state.

        This replaces `recovered`.

        Raises:
            Corruption: no older snapshot is complete with the log, and no peer can have the state.
        """
        path = join(self._directory, NAME.format(self.snapshot_slot))
        self._unusable[self.snapshot_slot] = f"{path}: {why}"
        self._recover()

    @classmethod
    def open(
        cls,
        fs: FileSystem,
        directory: str,
        *,
        cell_id: str,
        replica_id: int,
        incarnation: int | None = None,
        options: StoreOptions | None = None,
    ) -> Store:
        """Open a formatted directory, lock it, count the start, and read its content.

        Raises:
            DataDirError: the directory is not formatted, belongs to another replica or cell, was written by a newer
                version, is not writable, is in use, or is marked as rolled back.
            Corruption: durable data is missing or damaged; the text names the file and the record.
            StorageError: the disk failed.
        """
        if not fs.exists(directory):
            raise DataDirError(
                f"{directory} does not exist. For a new replica, run `synod format CONFIG` once to create it. {IF_LOST}"
            )
        identity = load_identity(fs, directory)
        if identity.cell_id != cell_id:
            raise DataDirError(
                f"{directory} belongs to the cell {identity.cell_id}, but the config is for the cell {cell_id}. Check "
                "data_dir and cell_id"
            )
        if identity.replica_id != replica_id:
            raise DataDirError(
                f"{directory} belongs to replica {identity.replica_id}, but the config is for replica {replica_id}. "
                "Check data_dir and id"
            )
        if incarnation is not None and identity.incarnation != incarnation:
            raise DataDirError(
                f"{directory} belongs to incarnation {identity.incarnation} of replica {replica_id}, but the config "
                f"is for incarnation {incarnation}. A new incarnation needs an empty directory. Move the old "
                "directory away, and format again"
            )
        require_not_rolled_back(fs, directory)
        return cls(fs, directory, identity, options or StoreOptions())

    def watch_syncs(self, on_sync: Callable[[], None]) -> None:
        """Call a function after each finished sync of a file or of the directory, in the thread that made it."""
        self._fs.on_sync = on_sync

    @property
    def directory(self) -> str:
        """Path of the data directory."""
        return self._directory

    @property
    def boot(self) -> int:
        """Number of this start: higher than every earlier one, those of earlier incarnations included."""
        return (self.identity.incarnation - 1) << 32 | self._boot.starts

    def _draw_nonce(self) -> bytes:
        """Make a nonce from the boot count and a counter: unique in this directory without randomness."""
        self._nonces += 1
        return (self._boot.starts << 24 | self._nonces).to_bytes(8, "big")

    def _best_snapshot(self) -> tuple[list[bytes], Slot, Slot, list[str]]:
        """Load the newest good snapshot: its chunks, its slot, `lost_upto` and the warnings of `Recovered`.

        A snapshot holds only chosen values. So a replica that lost one has lost no vote of its own. It learns the state
        from its peers again, and does not vote until then.
        """
        slots = self._snapshots.slots()
        warnings: list[str] = []
        foreign = False
        for slot in reversed(slots):
            try:
                if slot in self._unusable:
                    raise Corruption(self._unusable[slot])
                chunks = list(self._snapshots.load(slot))
            except Corruption as damage:
                self._snapshots.damaged.add(slot)
                warnings.append(str(damage))
                foreign = foreign or isinstance(damage, ForeignSnapshot)
                continue
            break
        else:
            slot, chunks = 0, []
        if slots and not foreign and self._log.empty and slots[-1] > self.identity.configuration.begins_at:
            raise Corruption(
                f"{self._directory}: there is a snapshot of slot {slots[-1]}, but the log with this replica's "
                "promises is gone. Replace the replica with `synod member replace`"
            )
        if slots:
            lost = self._log.missing_upto(slot)
            if lost and not warnings:
                warnings.append(f"{self._directory}: the log does not reach back to the snapshot of slot {slot}")
            if slot != slots[-1] and self._log.first_slot(slots[-1]) > slot + 1:
                lost = max(lost, slots[-1])
            if not lost:
                return chunks, slot, 0, warnings
            if foreign:
                raise Corruption(
                    f"{warnings[0]}, and no older snapshot is complete. Replace the replica with `synod member replace`"
                )
            if self.identity.began_alone:
                # Peers in the log joined later, and the list of members that includes them was in the lost state.
                advice = "Restore the cell from a backup"
                if self._log.peers:
                    advice = (
                        f"Replace the replica with `synod member replace`. If none of its peers votes, {advice.lower()}"
                    )
                raise Corruption(f"{warnings[0]}, and no older snapshot is complete. {advice}")
            warnings.append(f"{warnings[0]}, and no older snapshot is complete; the state will be fetched from a peer")
            return chunks, slot, lost, warnings
        if self._log.trimmed or self._log.floor or self.identity.needs_snapshot:
            raise Corruption(
                f"{self._directory}: the log continues from a snapshot that is missing. Replace the replica with "
                "`synod member replace`"
            )
        return [], 0, 0, warnings

    # -- the log -------------------------------------------------------------------------------------------

    def append(self, *, promised: Ballot, chosen_mark: Slot, entries: Sequence[Entry], peers: bytes = b"") -> None:
        """Write one sync group. It is durable after `sync`.

        Raises:
            NoSpace: there is no disk space for the next segment, even after `reclaim`. Nothing was written, and the
                caller may retry.
            StorageError: the active segment failed, and the store is dead.
        """
        self._require_alive()
        try:
            try:
                self._log.append(promised=promised, chosen_mark=chosen_mark, entries=entries, peers=peers)
            except NoSpace:
                if not self.reclaim():
                    raise
                self._log.append(promised=promised, chosen_mark=chosen_mark, entries=entries, peers=peers)
        except NoSpace:
            raise
        except StorageError as failure:
            self._dead = str(failure)
            raise

    def compose(
        self, *, promised: Ballot, chosen_mark: Slot, entries: Sequence[Entry], peers: bytes, bytes_max: int
    ) -> Composed | None:
        """Encode the next sync group for a caller that writes and syncs it itself and then calls `composed`.

        Returns None, and changes nothing, when the group must go through `append`: it is the first one, is larger than
        `bytes_max`, or needs more than one write.

        Raises:
            StorageError: the store is dead.
        """
        self._require_alive()
        if not self.identity.has_log:
            return None  # `sync` records in the identity that there is a log
        return self._log.compose(
            promised=promised, chosen_mark=chosen_mark, entries=entries, peers=peers, bytes_max=bytes_max
        )

    def composed(self, failure: str | None = None) -> None:
        """Record the result of the caller's write: either every composed group is durable, or the write failed.

        Raises:
            StorageError: always with a `failure`; the groups may be lost, and the store is dead.
        """
        if failure is None:
            self._log.composed()
        else:
            self._dead = failure
            raise StorageError(failure)

    def sync(self) -> None:
        """Make everything appended durable.

        Raises:
            StorageError: the sync failed; the store is dead, and the appended groups may be lost.
        """
        self._require_alive()
        try:
            self._log.sync()
            self._note_log()
        except StorageError as failure:
            self._dead = str(failure)
            raise

    def _note_log(self) -> None:
        """Record in the identity that there is a log, before the replica sends a message that depends on it."""
        if self.identity.has_log or self._log.empty:
            return
        identity = replace(self.identity, has_log=True)
        with contextlib.suppress(NoSpace):  # the next sync tries again
            write_identity(self._fs, self._directory, identity)
            self.identity = identity

    @property
    def wants_preparing(self) -> bool:
        """Whether `prepare` has work to do: the next segment is not ready as far as it should be."""
        return self._log.wants_preparing

    def prepare(self) -> None:
        """Prepare the next segment before it is needed, and drop old log pages from the page cache.

        Raises:
            NoSpace: the disk is full. The store still works until the active segment is full. Call `reclaim`, which may
                free space, and retry.
        """
        self._require_alive()
        self._log.uncache()
        self._log.prepare()

    def read(self, from_slot: Slot, bytes_max: int, upto: Slot | None = None) -> list[Entry]:
        """Read chosen entries from a slot on, without a gap: at least one if there is one, then up to `bytes_max`.

        `upto` is the last slot that the caller knows to be chosen and written here. None stands for the log's own mark,
        which may be lower.

        Raises:
            Corruption: a record is damaged; the text names it.
        """
        return self._log.chosen(from_slot, bytes_max, upto)

    @property
    def log_start(self) -> Slot:
        """Slots up to here are only in the snapshot.

        The log has the chosen value of every later slot, up to that of the snapshot.
        """
        return self._log.first_slot(self.snapshot_slot) - 1

    @property
    def log_bytes(self) -> int:
        """Size of the log on the disk."""
        return self._log.size_bytes

    def _require_alive(self) -> None:
        if self._dead is not None:
            raise StorageError(f"the disk failed earlier ({self._dead}), so the replica must stop")

    # -- snapshots -----------------------------------------------------------------------------------------

    def snapshot_chunks(self) -> Iterator[bytes]:
        """Yield the chunks of the snapshot at `snapshot_slot`, in order; none without a snapshot.

        The first call yields the chunks that the start has read, and frees each one. Later calls read the file, in the
        thread of the caller.

        Raises:
            Corruption: the file is damaged.
        """
        chunks, self._chunks = self._chunks, []
        if not chunks and self.snapshot_slot:
            yield from self._snapshots.load(self.snapshot_slot)
        chunks.reverse()
        while chunks:
            yield chunks.pop()

    def snapshot_begin(self, slot: Slot) -> None:
        """Start writing this replica's own snapshot of a slot.

        Raises:
            NoSpace: the disk is full, even after `reclaim`. `snapshot_write` raises it too.
        """
        self._retry_after_reclaim(lambda: self._snapshots.begin(slot))

    def snapshot_write(self, chunk: bytes) -> None:
        """Add a chunk."""
        self._retry_after_reclaim(lambda: self._snapshots.write(chunk))

    def _retry_after_reclaim(self, write: Callable[[], None]) -> None:
        """Write part of a snapshot. If the disk is full and `reclaim` frees space, retry once."""
        try:
            write()
        except NoSpace:
            if not self.reclaim():
                raise
            write()

    def snapshot_commit(self, keep: Collection[Slot] = ()) -> None:
        """Make the snapshot durable, then delete older ones and the log before the oldest one that is kept.

        Args:
            keep: slots after which a peer needs the log, and the snapshots of these slots, if there are any. They are kept
                only while `_has_space_for_peers`.
        """
        for _ in self.snapshot_commit_steps(keep):
            pass

    def snapshot_commit_steps(self, keep: Collection[Slot] = ()) -> Iterator[None]:
        """Do what `snapshot_commit` does, one wait for the disk per step, so that writes need not wait for all of it.

        Making a changed file name durable writes the file system's journal, which takes as long as about ten syncs of
        the log. Between two steps the caller may only write the log, and read the log or a snapshot.
        """
        self._committing = True
        try:
            self._snapshots.finish()
            yield
            self.snapshot_slot = max(self.snapshot_slot, self._snapshots.publish())
            yield
            trim_to = self._snapshots.prune(keep if keep and self._has_space_for_peers() else ())
            yield
            # The segments to delete may hold the only durable copy of the chosen mark and of the peers' record.
            self.sync()
            yield from self._log.trim_steps(trim_to)
        finally:
            self._committing = False

    def end_segment_steps(self) -> Iterator[None]:
        """Continue the log in a new segment, unless the disk is full. The steps are like those of `snapshot_commit_steps`.

        Raises:
            StorageError: the store is dead.
        """
        self._require_alive()
        try:
            yield from self._log.end_segment_steps()
        except NoSpace:
            pass  # the next timed snapshot tries again
        except StorageError as failure:
            self._dead = str(failure)
            raise

    def _has_space_for_peers(self) -> bool:
        """Whether there is enough disk space to retain snapshots and log segments for peers that are catching up.

        The free space must be at least what this replica itself uses, which is more than it needs until the next
        snapshot repeats the check. So a slow peer cannot fill this disk.
        """
        return self._fs.free_bytes(self._directory) >= (self.own_bytes() or 0)

    def own_bytes(self) -> int | None:
        """Size of the files that this replica itself needs; None while that is all, since it has too few snapshots."""
        own = self._snapshots.own()
        if len(own) < KEPT:
            return None
        return sum(map(self._snapshots.size, own)) + self._log.bytes_past(own[0])

    def reclaim(self) -> bool:
        """Free disk space by deleting what only peers need: older snapshots, and the log before this replica's own.

        Returns whether anything was deleted. Nothing is deleted during a snapshot commit, which may free space itself.
        A file system that needs free space to delete may fail, in which case the files remain.
        """
        if self._committing:
            return False
        before = len(self._snapshots.slots()), self._log.segments
        with contextlib.suppress(NoSpace):
            trim_to = self._snapshots.prune(at_once=True)
            if trim_to:
                self.sync()  # as in `snapshot_commit_steps`
                self._log.trim(trim_to, at_once=True)
        return before != (len(self._snapshots.slots()), self._log.segments)

    def snapshot_abort(self) -> None:
        """Delete the unfinished snapshot, and free its disk space before returning."""
        self._snapshots.abort(at_once=True)

    def snapshot_read(self, slot: Slot, offset: int, bytes_max: int) -> tuple[bytes, int]:
        """Read bytes of a snapshot file for a peer, and the file's size; (b"", 0) when it was deleted or is damaged."""
        return self._snapshots.read(slot, offset, bytes_max)

    def transfer_write(self, slot: Slot, offset: int, data: bytes) -> None:
        """Store the next bytes of a peer's snapshot file; offset 0 begins a new file.

        Raises:
            Corruption: the bytes are damaged, belong to another cell or slot, or do not continue the stored part; start
                again at offset 0.
            NoSpace: the disk is full; the stored part was deleted.
        """
        self._snapshots.transfer(slot, offset, data)

    def transfer_chunks(self, slot: Slot) -> Iterator[bytes]:
        """Yield the chunks of a peer's snapshot that was received completely. They are read in the thread of the caller.

        Raises:
            Corruption: immediately if the snapshot is incomplete; possibly later if the file is corrupted.
        """
        return self._snapshots.load_transferred(slot)

    def transfer_install(self, slot: Slot, *, promised: Ballot) -> None:
        """Install a peer's snapshot that was received completely: it replaces all state up to its slot.

        Accepted values past the slot and the promise stay. If this replica has a snapshot of the same or a later slot,
        the peer's is only deleted.

        Raises:
            Corruption: the snapshot is incomplete; nothing was changed.
            NoSpace: the disk is full; only the promise was stored. Call `transfer_abort` next.
            StorageError: the store is dead. The next start continues from the old state or from the new one.
        """
        self._snapshots.transferred(slot)
        # The promise goes into the log first, so that trimming cannot lose it.
        self.append(promised=promised, chosen_mark=self._log.chosen_mark, entries=(), peers=self._log.peers)
        self.sync()
        if slot <= self.snapshot_slot:
            self._snapshots.abort_transfer()
            return
        with self._fatal(but=NoSpace):
            # The announced floor takes effect with the rename of the snapshot: see `_boot`.
            self._write_boot(Boot(self._boot.starts, self._log.floor, installing=slot))
            self._snapshots.install(slot)
        with self._fatal():
            self._fs.sync_dir(self._directory)
            self._chunks = []
            self.snapshot_slot = slot
            self._log.raise_floor(slot)
            with contextlib.suppress(NoSpace):  # later snapshots delete what stays
                self._snapshots.prune()
                self._log.trim(slot)
            with contextlib.suppress(NoSpace):  # the announced floor means the same while the snapshot exists
                self._write_boot(Boot(self._boot.starts, self._log.floor))

    @contextlib.contextmanager
    def _fatal(self, but: type[StorageError] | None = None) -> Iterator[None]:
        """Declare the store dead after an error in the block, except a `but`: disk and memory may differ."""
        try:
            yield
        except StorageError as failure:
            if but is not None and isinstance(failure, but):
                raise
            self._dead = str(failure)
            raise StorageError(f"{failure}. Restart the replica to recover from the data on its disk") from failure

    def transfer_abort(self) -> None:
        """Delete the received part of a peer's snapshot, and free its disk space before returning."""
        self._snapshots.abort_transfer(at_once=True)

    def close(self) -> None:
        """Close the files and the lock; nothing is written."""
        self._fs.on_sync = None  # it leads back to the log's index, which the cycle collector does not see
        self._log.close()
        self._lock.close()
