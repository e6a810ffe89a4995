"""Simulates the timing of a server's disk thread. The jobs run through the server's own `JobRunner`."""

from collections import deque
from collections.abc import Iterator
from typing import Final

from synod.base import SECOND, Entry, Micros, NoSpace, Slot, StorageError
from synod.core.disk_jobs import Job, JobRunner
from synod.core.replica import DiskWrite, LogRead, Ready, Replica, SnapshotRead, SnapshotWrite, TransferWrite
from synod.core.storage import Store

lazy from ._machine import Machine

DISK_FULL_RETRY: Final[Micros] = 500_000
"""Time until the next check for free space on a full disk."""


class PowerLost(BaseException):
    """The machine lost power between two disk operations."""


def _bytes_written(job: DiskWrite | Job) -> int:
    if isinstance(job, DiskWrite):
        return sum(len(entry.value) for entry in job.entries)
    if isinstance(job, SnapshotWrite):
        return len(job.chunk)
    return len(job.data) if isinstance(job, TransferWrite) else 0


class DiskThread:
    """The disk jobs of one process, from its start until it exits.

    All queued jobs start together, and become durable after a random latency. On a disk with `sync_takes`, they first wait for each
    sync that the store made for files other than the log.
    """

    def __init__(self, machine: Machine, store: Store) -> None:
        self._machine = machine
        self._store = store
        self._waiting: deque[DiskWrite | Job] = deque()
        self._busy: list[DiskWrite | Job] = []
        self._is_full = False
        self._results = _Results(machine, store)
        self._runner = JobRunner(store, self._results, self._results.on_full)
        self._other_syncs = 0  # made by the store, and not told to the core yet
        self.waits_for_room = False
        """Whether a write ran out of disk space, so that nothing starts until it is retried."""
        store.watch_syncs(self._synced)

    def _synced(self) -> None:
        self._other_syncs += 1

    def _time_of_next_sync(self) -> Micros:
        """How long the next sync takes on a disk with `sync_takes`; 0 if the jobs wait for none."""
        syncs = self._other_syncs or any(isinstance(job, DiskWrite) for job in self._busy)
        return self._machine.sync_takes if syncs else 0

    def take(self, ready: Ready) -> bool:
        """Queue the replica's disk jobs. Returns False if the disk fails immediately."""
        for jobs in (
            ready.writes,
            ready.log_reads,
            ready.snapshot_writes,
            ready.snapshot_reads,
            ready.transfer_writes,
        ):
            if jobs:
                self._waiting.extend(jobs)
        if ready.transfer_read is not None:
            self._waiting.append(ready.transfer_read)
        if ready.snapshot_install is not None:
            self._waiting.append(ready.snapshot_install)
        if any("too slow: stopped voting" in note.text for note in ready.notes):
            self._machine.world.count("disk falls behind")
        if self._waiting and not self._busy:
            self._begin()
        return self._machine.replica is not None

    def _begin(self) -> None:
        """Start all queued jobs."""
        machine, world = self._machine, self._machine.world
        if self._busy or self.waits_for_room or not self._waiting or machine.store is None:
            return
        self._busy = list(self._waiting)
        self._waiting.clear()
        try:
            for job in self._busy:
                if isinstance(job, DiskWrite):
                    self._store.append(
                        promised=job.promised, chosen_mark=job.chosen_mark, entries=job.entries, peers=job.peers
                    )
        except NoSpace:
            # Nothing of this job was written: try it again a little later.
            written = self._busy.index(job)
            self._waiting.extendleft(reversed(self._busy[written:]))
            self._busy = self._busy[:written]
            self._say_room(has_room=False)
            self.waits_for_room = True
            world.after(DISK_FULL_RETRY, "retry", machine.id, machine.life)
            if not self._busy:
                return
        except StorageError:
            machine.die()
            return
        latency = machine.rng.randrange(60, 400)
        if world.now < machine.slow_until:
            latency = machine.rng.randrange(1_000, 900_000)
            world.count("slow sync")
        if world.plan.throttled and not world.healed:
            latency += sum(map(_bytes_written, self._busy)) * SECOND // world.plan.throttled
            world.count("sync throttled")
        latency += self._time_of_next_sync()
        if machine.doomed and any(isinstance(job, DiskWrite) for job in self._busy):
            machine.doomed = False
            world.after(machine.rng.randrange(latency), "crash", machine.id, machine.life)
        world.after(latency, "disk", machine.id, machine.life)

    def retry(self) -> None:
        """Retry the write that failed for lack of disk space."""
        self.waits_for_room = False
        self._begin()

    def done(self) -> None:
        """Finish the started jobs, and report their results to the replica."""
        machine, store, jobs = self._machine, self._store, self._busy
        if machine.replica is None:
            return
        if machine.sync_takes and self._other_syncs:
            self._other_syncs -= 1
            machine.replica.disk_worked(machine.now())
            machine.world.after(self._time_of_next_sync(), "disk", machine.id, machine.life)
            return
        self._busy = []
        try:
            store.sync()
            self._other_syncs = 0  # their time has passed
            writes = [job for job in jobs if isinstance(job, DiskWrite)]
            machine.durability.synced(writes)
            for job in jobs:
                if not isinstance(job, DiskWrite):
                    machine.light_fuse()
                    self._run(job)
            machine.fuse = 0
            if writes and machine.replica is not None:
                machine.replica.persisted(writes[-1].id, machine.now())
            try:
                self._prepare()
                self._say_room(has_room=True)
            except NoSpace:
                self._say_room(has_room=False)
                machine.world.after(DISK_FULL_RETRY, "room", machine.id, machine.life)
        except PowerLost:
            machine.lose_power()
            return
        except StorageError:
            machine.die()
            return
        if self._other_syncs and not machine.sync_takes and machine.replica is not None:
            self._other_syncs = 0
            machine.replica.disk_worked(machine.now())
        machine.drain()
        self._begin()

    def _prepare(self) -> None:
        """Prepare the next segment. If the disk is full, first delete what only peers need."""
        try:
            self._store.prepare()
        except NoSpace:
            if not self._store.reclaim():
                raise
            self._machine.world.count("room reclaimed")
            self._store.prepare()

    def check_free_space(self) -> None:
        """Check whether a full disk has space again."""
        if self._machine.replica is None:
            return
        machine = self._machine
        try:
            self._prepare()
            self._say_room(has_room=True)
        except NoSpace:
            machine.world.after(DISK_FULL_RETRY, "room", machine.id, machine.life)
        except StorageError:
            machine.die()
            return
        machine.drain()

    def _say_room(self, *, has_room: bool) -> None:
        machine = self._machine
        if self._is_full == has_room and machine.replica is not None:
            self._is_full = not has_room
            machine.replica.abstain(not has_room, machine.now())

    def _run(self, job: Job) -> None:
        """Run a job with the server's code. A snapshot's commit takes no time of its own here."""
        if self._machine.replica is None:
            return
        if isinstance(job, SnapshotWrite) and job.first:
            self._results.snapshot_dropped = False
        self._runner.run(job)
        self._runner.finish_commit()


class _Results:
    """Checks and counts the results of disk jobs, and passes them to the replica; see `JobResults`."""

    def __init__(self, machine: Machine, store: Store) -> None:
        self._machine = machine
        self._store = store
        self.snapshot_dropped = False

    @property
    def _replica(self) -> Replica:
        assert self._machine.replica is not None
        return self._machine.replica

    def on_full(self, _: NoSpace) -> None:
        self.snapshot_dropped = True

    def log_read(self, request: LogRead, entries: list[Entry]) -> None:
        machine = self._machine
        if not entries and request.from_slot > self._store.log_start:  # the replica would never get past that slot
            machine.world.violated(f"replica {machine.id} does not find slot {request.from_slot} in its log")
        self._replica.log_read(request.id, entries, machine.now())

    def snapshot_written(self) -> None:
        self._replica.snapshot_written(self._machine.now())

    def snapshot_saved(self, slot: Slot, log_start: Slot) -> None:
        if not self.snapshot_dropped:
            self._machine.world.count("snapshot")
        self._replica.snapshot_saved(slot, log_start, self._machine.now())

    def snapshot_read(self, request: SnapshotRead, data: bytes, total: int) -> None:
        self._replica.snapshot_read(request.id, data, total, self._machine.now())

    def transfer_written(self, slot: Slot, upto: int) -> None:
        self._replica.transfer_written(slot, upto, self._machine.now())

    def transfer_read(self, slot: Slot, chunks: Iterator[bytes]) -> None:
        # All chunks are read here, so that an injected disk error is raised within the job.
        self._replica.transfer_read(slot, list(chunks), self._machine.now())

    def snapshot_installed(self, slot: Slot) -> None:
        machine, world, replica = self._machine, self._machine.world, self._replica
        world.count("snapshot installed")
        machine.durability.check_history(self._store, slot)  # as the next start will see it
        replica.snapshot_installed(slot, machine.now())
        if replica.snapshot_slot < slot <= replica.tree.slot:  # the log was faster: its state stays
            world.violated(f"replica {machine.id} has installed the snapshot of slot {slot}, and offers it to none")

    def snapshot_refused(self, slot: Slot, upto: int, no_room: bool, reason: str) -> None:  # noqa: ARG002
        if not no_room:
            self._machine.world.count("snapshot refused")
        self._replica.snapshot_refused(slot, upto, no_room, self._machine.now())
