"""Runs a replica's disk jobs on its `Store`. The server, the simulator and the model checker all use this code.

A `Replica` does no I/O. It lists disk jobs in its `Ready`, and expects one result for each:

    job               what the store does                         result
    LogRead           reads chosen entries                        log_read
    SnapshotWrite     writes a chunk of the replica's snapshot    snapshot_written; the last chunk: snapshot_saved
    SnapshotRead      reads part of a snapshot for a peer         snapshot_read
    TransferWrite     stores part of a peer's snapshot            transfer_written, or snapshot_refused
    TransferRead      opens the received snapshot for loading     transfer_read, or snapshot_refused
    SnapshotInstall   replaces the state by that snapshot         snapshot_installed, or snapshot_refused

Log writes (`DiskWrite`) are not in the table. Each is a single `Store.append`, and the host decides how many share a sync.

A full disk never fails a snapshot job: the snapshot is deleted, and the replica still gets its result. Any other
`StorageError` propagates, and the host must stop the replica.
"""

import operator
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Protocol

from synod.base import Corruption, Entry, NoSpace, Slot
from synod.core.replica import LogRead, SnapshotInstall, SnapshotRead, SnapshotWrite, TransferRead, TransferWrite
from synod.core.storage import Store

type TransferJob = TransferWrite | TransferRead | SnapshotInstall
type Job = LogRead | SnapshotWrite | SnapshotRead | TransferJob


class JobResults(Protocol):
    """Receives the results of disk jobs, and passes each to the replica's method of the same name."""

    def log_read(self, request: LogRead, entries: list[Entry]) -> None:
        """The requested log entries were read."""
        ...

    def snapshot_written(self) -> None:
        """A chunk of this replica's snapshot, other than the last, was written, or dropped because the disk is full."""
        ...

    def snapshot_saved(self, slot: Slot, log_start: Slot) -> None:
        """This replica's snapshot is finished. `slot` is that of the newest durable one: an older one, if it was dropped."""
        ...

    def snapshot_read(self, request: SnapshotRead, data: bytes, total: int) -> None:
        """Part of a stored snapshot was read. `total` is the size of the file."""
        ...

    def transfer_written(self, slot: Slot, upto: int) -> None:
        """The first `upto` bytes of a peer's snapshot were written."""
        ...

    def transfer_read(self, slot: Slot, chunks: Iterator[bytes]) -> None:
        """A peer's snapshot has been received completely. `chunks` reads it lazily."""
        ...

    def snapshot_installed(self, slot: Slot) -> None:
        """A peer's snapshot is durable on this disk."""
        ...

    def snapshot_refused(self, slot: Slot, upto: int, no_room: bool, reason: str) -> None:
        """A peer's snapshot is corrupted or does not fit on the disk. The received part was deleted.

        `upto` is the offset that the failed write would have reached; 0 if reading or installing failed.
        """
        ...


class JobRunner:
    """Runs disk jobs one at a time, and tracks the unfinished snapshots between them. All methods block.

    The last chunk of a snapshot only starts its commit, which takes several slow syncs. The caller advances it with
    `commit_step` and may write the log between the steps, or calls `finish_commit`.

    Args:
        on_full: called directly, with the error, when this replica's snapshot is dropped because the disk is full.
        call: invokes a method of `results`. The server passes a function that does so on its event loop.
    """

    def __init__(
        self,
        store: Store,
        results: JobResults,
        on_full: Callable[[NoSpace], None],
        call: Callable[..., object] = operator.call,
    ) -> None:
        self._store = store
        self._results = results
        self._on_full = on_full
        self._call = call
        self._snapshot_open = False  # whether a snapshot is being written and was not dropped
        self._received: TransferWrite | None = None  # the last part of a peer's snapshot that is not installed
        self.commit: Iterator[None] | None = None
        """The remaining steps of a snapshot's commit; None if no commit is in progress. Callers only read it."""

    def run(self, job: Job) -> None:
        """Run one job and report its result.

        Raises:
            StorageError: the disk failed.
        """
        store, results = self._store, self._results
        # Reads do not end a commit: it may delete a long log that was kept for a peer, and writes would wait for seconds.
        if not isinstance(job, LogRead | SnapshotRead):
            self.finish_commit()
        match job:
            case LogRead():
                self._call(results.log_read, job, store.read(job.from_slot, job.bytes_max, job.upto))
            case SnapshotWrite():
                self._write_snapshot(job)
            case SnapshotRead():
                self._call(results.snapshot_read, job, *store.snapshot_read(job.slot, job.offset, job.bytes_max))
            case TransferWrite() | TransferRead() | SnapshotInstall():
                try:
                    self._transfer(job)
                except (Corruption, NoSpace) as failure:
                    self._refuse(job, failure)

    def free_space(self, full: NoSpace) -> bool:
        """Finish or delete one unfinished snapshot, because a log write does not fit. Returns False if there is none.

        The jobs that would complete such a snapshot are queued behind the write, so waiting for them would deadlock.
        """
        if self.commit is not None:
            self.finish_commit()  # deletes outdated files, or the snapshot if it fails
            return True
        if self._snapshot_open:
            self._drop_snapshot()
            return True
        if self._received is not None:
            self._refuse(self._received, full)
            return True
        return False

    # -- this replica's snapshot -----------------------------------------------------------------------------

    def _write_snapshot(self, job: SnapshotWrite) -> None:
        store = self._store
        try:
            if job.first:
                self._snapshot_open = True
                store.snapshot_begin(job.slot)
            if self._snapshot_open:
                store.snapshot_write(job.chunk)
        except NoSpace as full:
            self._drop_snapshot()
            self._on_full(full)
        if job.last:
            self.commit = store.snapshot_commit_steps(job.keep) if self._snapshot_open else iter(())
            if job.ends_segment:
                self.commit = chain(self.commit, store.end_segment_steps())
            self._snapshot_open = False
        else:
            self._call(self._results.snapshot_written)

    def commit_step(self) -> None:
        """Run one step of a snapshot's commit, if one is in progress. The last step reports `snapshot_saved`."""
        if self.commit is None:
            return
        try:
            next(self.commit)
        except NoSpace as full:
            self._drop_snapshot()
            self._on_full(full)
        except StopIteration:
            pass
        else:
            return
        self.commit = None
        self._call(self._results.snapshot_saved, self._store.snapshot_slot, self._store.log_start)

    def finish_commit(self) -> None:
        """Run all remaining steps of a snapshot's commit."""
        while self.commit is not None:
            self.commit_step()

    def _drop_snapshot(self) -> None:
        """Delete the unfinished snapshot to free space for the log. The next one is tried when the log has grown.

        The replica still sends the remaining chunks of this snapshot; they are ignored.
        """
        self._snapshot_open = False
        self._store.snapshot_abort()

    # -- a peer's snapshot -----------------------------------------------------------------------------------

    def _transfer(self, job: TransferJob) -> None:
        store, results = self._store, self._results
        if isinstance(job, TransferWrite):
            store.transfer_write(job.slot, job.offset, job.data)
            self._received = job if job.data else None
            self._call(results.transfer_written, job.slot, job.offset + len(job.data))
        elif isinstance(job, TransferRead):
            self._drop_snapshot()  # the core has abandoned its own, whether or not this one is installed
            self._call(results.transfer_read, job.slot, store.transfer_chunks(job.slot))
        else:
            store.transfer_install(job.slot, promised=job.promised)
            self._received = None
            self._call(results.snapshot_installed, job.slot)

    def _refuse(self, job: TransferJob, failure: Corruption | NoSpace) -> None:
        """Delete the received part of a peer's snapshot, and report why."""
        self._received = None
        self._store.transfer_abort()
        upto = job.offset + len(job.data) if isinstance(job, TransferWrite) else 0
        no_room = isinstance(failure, NoSpace)
        if no_room:
            self._store.reclaim()  # the peer's snapshot is fetched again later
        self._call(self._results.snapshot_refused, job.slot, upto, no_room, str(failure))
