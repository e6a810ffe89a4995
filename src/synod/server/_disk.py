"""Disk I/O of a replica: a thread does the blocking work, and io_uring writes the log without it where the kernel supports that.

The thread takes jobs from a queue and reports their results on the event loop. Log writes that are queued together share one sync
(group commit). All other jobs run through `core.disk_jobs.JobRunner`. An error in the active segment is reported once and ends the
thread; the process then stops.

With a `Ring`, the event loop submits log writes directly to the kernel. Either the loop or the thread owns the store. The thread
owns it from its first job until it reports that all its jobs are done. Jobs that arrive in between wait, so that all run in the
order in which they were queued. Only the preparation of the next segment runs concurrently with the loop's writes, because it does
not touch the active segment.

A write may wait behind many syncs of other files. Each finished sync is reported, so that the core does not mistake the wait for a
hung disk.

Files in memory never block, so they need no thread: the event loop can run each job when it is submitted.
"""

import contextlib
import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from synod.base import NoSpace, StorageError
from synod.core.disk_jobs import Job, JobRunner
from synod.core.replica import DiskWrite
from synod.core.storage import Composed, Store

from ._disk_events import DiskEvents

ROOM_RETRY_S: Final = 0.5
"""Time between two attempts to write to a full disk."""

STOP_S: Final = 10.0
"""Maximum time that a stopping replica waits for its disk."""


class _Prepare:
    """A job for the thread: prepare the next segment."""

    __slots__ = ()


class _Reclaim:
    """A job for the thread: free disk space for the next segment."""

    __slots__ = ()


type Other = Job | _Reclaim

PREPARE: Final = _Prepare()
RECLAIM: Final = _Reclaim()


class _RingWrite:
    """The ring's write in flight: `writes` log writes, up to the id `last`, joined into `bytes` bytes for `path`."""

    __slots__ = ("began", "bytes", "last", "path", "writes")

    def __init__(self, last: int, writes: int, size: int, path: str) -> None:
        self.last = last
        self.writes = writes
        self.bytes = size
        self.path = path
        self.began = time.perf_counter()


class LogWriter(Protocol):
    """Writes the log from the event loop; implemented by `storage.Ring`."""

    @property
    def room(self) -> int: ...

    def add(self, data: bytes | bytearray) -> None: ...

    def start(self, fd: int, offset: int) -> None: ...

    def result(self) -> int | None: ...

    def wait(self, timeout_s: float) -> int | None: ...

    def close(self) -> None: ...


class Disk:
    """Runs a replica's log writes and other disk jobs on its `Store`, without blocking the event loop.

    Args:
        store: an open store. From `start` on only this object may use it.
        events: receives the results.
        call: runs a function on the event loop; may be called from any thread.
        ring: for log writes without the thread. Call `written` when its file descriptor is readable.
        has_thread: False runs each job inside `submit`, which raises the job's errors. The store must never block or be full.
    """

    def __init__(
        self,
        store: Store,
        events: DiskEvents,
        call: Callable[..., object],
        ring: LogWriter | None = None,
        *,
        has_thread: bool = True,
    ) -> None:
        assert has_thread or ring is None
        self._has_thread = has_thread
        self._store = store
        self._events = events
        self._call = call
        self._ring = ring
        self._queue: queue.SimpleQueue[DiskWrite | Other | _Prepare | None] = queue.SimpleQueue()
        # Used on the event loop, with a ring: the number of jobs that the thread has not finished, and the jobs that wait.
        self._handed = 0
        self._preparing = False
        self._waiting: deque[DiskWrite | Other] = deque()
        self._in_flight: _RingWrite | None = None
        # Used by the thread: jobs finished while a snapshot is committed. They are reported when the commit ends.
        self._done = 0
        self._worker = threading.Thread(target=self._run, name="synod-disk", daemon=True)
        self._stopping = False
        self._stop_by_s = 0.0  # on the monotonic clock, once it is stopping
        self._is_closing_store = False
        self._first_to_leave = threading.Lock()  # of the thread and `close_store`; the other one closes the store
        self._full = False
        self._reclaimed = False  # since there was no disk space for the next segment
        self._runner = JobRunner(store, events, self._snapshot_dropped, call)
        self._ends_write = False  # whether `persisted` follows the sync in progress
        self.log_bytes = store.log_bytes
        store.watch_syncs(self._synced)

    def start(self) -> None:
        """Start the disk thread, if there is one."""
        if self._has_thread:
            self._worker.start()
        else:
            self._prepare()

    def submit(self, job: DiskWrite | Other) -> None:
        """Queue a job. Writes become durable in the order in which they were queued."""
        if self._ring is None:
            if self._has_thread:
                self._enqueue(job)
            else:
                self._run_now(job)
            return
        self._waiting.append(job)
        self._dispatch()

    def begin_stop(self) -> None:
        """Tell the thread to end after the queued jobs. `STOP_S` counts from here, so several disks can share that wait."""
        if self._stopping:
            return
        self._stopping = True
        self._stop_by_s = time.monotonic() + STOP_S
        ring, self._ring = self._ring, None
        if ring is not None:
            result = 0 if self._in_flight is None else ring.wait(STOP_S)
            if result is not None and (self._in_flight is None or self._complete(self._in_flight, result)):
                self._enqueue_waiting()
            ring.close()
        self._queue.put(None)

    def stop(self) -> bool:
        """Finish the queued jobs and end the thread. Returns False if the disk has not done so within `STOP_S`."""
        self.begin_stop()
        if self._worker.is_alive():
            self._worker.join(timeout=max(0.0, self._stop_by_s - time.monotonic()))
        return self._in_flight is None and not self._worker.is_alive()

    def close_store(self) -> None:
        """Close the store after `stop`. If the thread still hangs, it closes the store when it ends.

        The directory must stay locked until then. The thread could otherwise rename or delete the files of the next run.
        """
        if self._is_closing_store:
            return
        self._is_closing_store = True
        if self._worker.is_alive():
            self._leave_store()
        else:
            self._store.close()

    def _leave_store(self) -> None:
        if not self._first_to_leave.acquire(blocking=False):
            self._store.close()

    # -- on the event loop -----------------------------------------------------------------------------------

    def _run_now(self, job: DiskWrite | Other) -> None:
        """Do the thread's work for one job."""
        if isinstance(job, DiskWrite):
            self._write([job])
        else:
            self._other(job)
            self._runner.finish_commit()
        self._prepare()

    def _enqueue(self, job: DiskWrite | Other) -> None:
        self._handed += 1
        self._queue.put(job)

    def _dispatch(self) -> None:
        """If the store is free, start a single write of the waiting jobs, or hand them all to the thread."""
        ring = self._ring
        if ring is None or self._handed or self._in_flight is not None or not self._waiting:
            return
        try:
            started = self._start(ring)
        except StorageError as failure:
            with contextlib.suppress(StorageError):
                self._store.composed(str(failure))  # the store must not count the composed data as written
            self._events.failed(str(failure))
            return
        if not started:
            self._enqueue_waiting()
        elif self._store.wants_preparing and not self._preparing:
            self._preparing = True
            self._queue.put(PREPARE)

    def _enqueue_waiting(self) -> None:
        while self._waiting:
            self._enqueue(self._waiting.popleft())

    def _start(self, ring: LogWriter) -> bool:
        """Group commit without the thread: join the waiting writes that are adjacent in a segment into one write.

        Returns False if the first job must be done by the thread.
        """
        waiting = self._waiting
        first: Composed | None = None
        last = writes = size = 0
        while waiting:
            write = waiting[0]
            if not isinstance(write, DiskWrite):
                break
            group = self._store.compose(
                promised=write.promised,
                chosen_mark=write.chosen_mark,
                entries=write.entries,
                peers=write.peers,
                bytes_max=ring.room,
            )
            if group is None:
                break
            waiting.popleft()
            ring.add(group.data)
            first = first or group
            last, writes, size = write.id, writes + 1, size + len(group.data)
        if first is None:
            return False
        ring.start(first.fd, first.offset)
        self._in_flight = _RingWrite(last, writes, size, first.path)
        return True

    def written(self) -> None:
        """Handle the result of the ring's write; called when the ring is readable."""
        ring, in_flight = self._ring, self._in_flight
        if ring is None or in_flight is None:
            return
        result = ring.result()
        if result is not None and self._complete(in_flight, result):
            self._dispatch()

    def _complete(self, written: _RingWrite, result: int) -> bool:
        """Report the result of the ring's write. Returns False if the write failed."""
        self._in_flight = None
        failure = None
        if result < 0:
            failure = f"writing {written.path}: {os.strerror(-result)}; writes since the last sync may be lost"
        elif result != written.bytes:
            failure = f"writing {written.path}: only {result} of {written.bytes} bytes were written"
        try:
            self._store.composed(failure)
        except StorageError as failed:
            self._events.failed(str(failed))
            return False
        self._events.persisted(written.last, time.perf_counter() - written.began, written.writes)
        return True

    def _persisted(self, last: int, seconds: float, writes: int, done: int) -> None:
        self._handed -= done
        self._events.persisted(last, seconds, writes)
        self._dispatch()

    def _returned(self, done: int) -> None:
        """Note that the thread has finished `done` jobs, and start the waiting ones.

        While the thread commits a snapshot it reports 0 and keeps the store. The waiting jobs then go to the thread, which
        writes the log between the steps of the commit.
        """
        self._handed -= done
        if done:
            self._dispatch()
        else:
            self._enqueue_waiting()

    def _worked(self) -> None:
        """Report a sync of the thread, unless the ring has a write in flight: that write did not wait for the sync, and may hang."""
        if self._in_flight is None:
            self._events.disk_worked()

    def _prepared(self) -> None:
        self._preparing = False

    def _reclaim(self) -> None:
        """Have the thread free disk space. This must be a job, because the thread must not touch the log during the loop's writes."""
        if not self._stopping:
            self.submit(RECLAIM)

    # -- in the thread ---------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._serve()
        except StorageError as failure:
            self._call(self._events.failed, str(failure))
        except BaseException as failure:  # a replica must not continue without its disk thread
            self._call(self._events.failed, f"the disk thread died: {failure!r}")
            raise
        finally:
            self._leave_store()

    def _serve(self) -> None:
        self._prepare()
        while True:
            try:
                committing = self._runner.commit is not None
                jobs = [self._queue.get(block=not committing, timeout=ROOM_RETRY_S if self._full else None)]
            except queue.Empty:
                jobs = []
            while not self._queue.empty():  # safe: only this thread takes jobs out
                jobs.append(self._queue.get())
            writes: list[DiskWrite] = []
            prepares = 0
            for job in jobs:
                if isinstance(job, DiskWrite):
                    writes.append(job)
                    continue
                if isinstance(job, _Prepare):
                    prepares += 1
                    continue
                self._write(writes)
                writes = []
                if job is None:
                    self._runner.finish_commit()
                    return
                self._other(job)
            self._done += len(jobs) - prepares
            self._write(writes, is_last=True)
            if self._runner.commit is not None:  # avoids a call of interpreted code for each log write
                self._runner.commit_step()
            if self._done:
                self._call(self._returned, self._take_done())
            self._prepare()
            if prepares:
                self._call(self._prepared)

    def _synced(self) -> None:
        if not self._ends_write:
            self._call(self._worked)

    def _take_done(self) -> int:
        """The number of finished jobs that were not reported to the loop yet; 0 while a snapshot is being committed."""
        if self._runner.commit is not None:
            return 0
        done, self._done = self._done, 0
        return done

    def _write(self, writes: list[DiskWrite], *, is_last: bool = False) -> None:
        """Append all writes and sync once. `is_last`: no other job follows in this round."""
        if not writes:
            return
        began = time.perf_counter()
        for write in writes:
            self._append(write)
        self._ends_write = self._store.identity.has_log  # after the first write the identity is synced, too
        self._store.sync()
        self._ends_write = False
        # Report both in one call, so that the loop owns the store again when it handles the result.
        done = self._take_done() if is_last else 0
        self._call(self._persisted, writes[-1].id, time.perf_counter() - began, len(writes), done)

    def _append(self, write: DiskWrite) -> None:
        while True:
            try:
                self._store.append(
                    promised=write.promised, chosen_mark=write.chosen_mark, entries=write.entries, peers=write.peers
                )
            except NoSpace as full:
                if self._runner.free_space(full):
                    continue
                # Nothing was written, and no message that depends on this write was sent: wait for space.
                self._report_space(has_room=False, reason=str(full))
                if self._stopping:
                    raise
                time.sleep(ROOM_RETRY_S)
            else:
                return

    def _prepare(self) -> None:
        try:
            self._store.prepare()
        except NoSpace as full:
            if self._runner.commit is not None:
                return  # the commit will delete outdated files; preparing is retried after each of its steps
            if not self._reclaimed:
                self._reclaimed = True
                self._call(self._reclaim)  # preparing is retried after it
                return
            self._report_space(has_room=False, reason=str(full))
        else:
            self._reclaimed = False
            self._report_space(has_room=True, reason="")
        self.log_bytes = self._store.log_bytes

    def _report_space(self, *, has_room: bool, reason: str) -> None:
        if self._full == has_room:
            self._full = not has_room
            self._call(self._events.room, has_room, reason)

    def _snapshot_dropped(self, full: NoSpace) -> None:
        self._report_space(has_room=False, reason=str(full))

    def _other(self, job: Other) -> None:
        if isinstance(job, _Reclaim):
            self._runner.finish_commit()
            self._store.reclaim()
        else:
            self._runner.run(job)
