"""Verifies or reads a data directory without changing it.

The log is read by the same code as at startup, except that it collects all errors instead of stopping at the first.

A second reader would drift away from the first. A snapshot's records are checked without building their state, so a
snapshot that was wrong before its checksums were computed is only noticed when a replica loads it.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from synod.base import Corruption, DataDirError, Entry, Slot

from ._boot import Boot, read_boot
from ._files import FileSystem, join
from ._identity import IDENTITY, LOCK, DamagedIdentity, Identity, load_identity, require_not_rolled_back
from ._log import Log
from ._segment import BLOCK
from ._snapshots import NAME, SnapshotReader, Snapshots


@dataclass(slots=True)
class VerifyReport:
    """Result of `verify_directory`.

    Args:
        identity: which replica the directory belongs to. None when that file is damaged; then nothing else was checked.
        damage: one sentence per damaged file or record.
        segments: number of log segments.
        records: number of sync groups in them.
        slots: the lowest and highest readable slot of the log; None when there is none.
        snapshots: by slot, what `look` returned for each good snapshot.
    """

    identity: Identity | None = None
    damage: list[str] = field(default_factory=list)
    segments: int = 0
    records: int = 0
    slots: tuple[Slot, Slot] | None = None
    snapshots: dict[Slot, object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Stored:
    """Result of `read_directory`.

    Args:
        snapshot_slot: the slot of the newest snapshot; 0 if there is none.
        chunks: of that snapshot.
        entries: the values accepted after that slot, in slot order. There may be gaps after `chosen_mark`.
        chosen_mark: every slot up to here was known to be chosen.
    """

    identity: Identity
    snapshot_slot: Slot
    chunks: list[bytes]
    entries: tuple[Entry, ...]
    chosen_mark: Slot


def read_directory(fs: FileSystem, directory: str) -> Stored:
    """Read the newest snapshot and the log of a stopped replica. A directory that may no longer vote can still be read.

    Args:
        fs: a file system that opens files for reading only.
        directory: the data directory.

    Raises:
        DataDirError: it is in use, or a newer version wrote it.
        Corruption: any part of it is damaged; the text names the first one.
    """
    report = VerifyReport()
    with contextlib.closing(fs.lock(join(directory, LOCK))), _checked(fs, directory, list, report) as log:
        if report.damage:
            raise Corruption(report.damage[0])
        assert log is not None
        assert report.identity is not None
        slot = max(report.snapshots, default=0)
        chunks = report.snapshots.get(slot, [])
        assert isinstance(chunks, list)
        return Stored(report.identity, slot, chunks, log.votes(slot), max(log.chosen_mark, slot))


def verify_directory(fs: FileSystem, directory: str, look: Callable[[Iterator[bytes]], object]) -> VerifyReport:
    """Check everything in a data directory that has a checksum.

    Args:
        fs: a file system that opens files for reading only.
        directory: the data directory of a stopped replica.
        look: reads all chunks of a snapshot; raises Corruption when they are not a valid state.

    Raises:
        DataDirError: this is not a data directory, it is in use, or a newer version wrote it.
    """
    if not fs.exists(directory):
        raise DataDirError(f"{directory} does not exist")
    if not fs.exists(join(directory, IDENTITY)):
        raise DataDirError(f"{directory} is not a replica's data directory: it has no {IDENTITY}")
    report = VerifyReport()
    with contextlib.closing(fs.lock(join(directory, LOCK))), _checked(fs, directory, look, report):
        try:
            require_not_rolled_back(fs, directory)
        except DataDirError as mark:
            report.damage.append(str(mark))
    return report


@contextlib.contextmanager
def _checked(
    fs: FileSystem, directory: str, look: Callable[[Iterator[bytes]], object], report: VerifyReport
) -> Iterator[Log | None]:
    """Fill in the report, and yield the open log; None if the identity is damaged."""
    boot = Boot(floor=None)
    try:
        identity = report.identity = load_identity(fs, directory)
        boot = read_boot(fs, directory)
    except DamagedIdentity as damage:
        report.damage.append(str(damage))
        if report.identity is None:
            yield None
            return
        identity = report.identity
    cell_id = bytes.fromhex(identity.cell_id)
    log = Log(
        fs,
        directory,
        cell_id=cell_id,
        replica=identity.replica_id,
        incarnation=identity.incarnation,
        configuration=identity.configuration.digest(),
        segment_bytes=BLOCK,
        draw_nonce=bytes,
        damage=report.damage,
    )
    report.segments, report.records, report.slots = log.segments, log.groups, log.slots
    report.damage += log.unknown.values()
    with contextlib.closing(log):
        stored = Snapshots.stored(fs, directory)
        log.raise_floor(boot.floor_of(stored, alone=identity.began_alone and not log.peers))
        _check_snapshots(fs, directory, look, report, log, stored)
        yield log


def _check_snapshots(
    fs: FileSystem,
    directory: str,
    look: Callable[[Iterator[bytes]], object],
    report: VerifyReport,
    log: Log,
    stored: list[Slot],
) -> None:
    """Add the snapshots to the report, and check that the log continues from the newest one."""
    identity = report.identity
    assert identity is not None
    cell_id = bytes.fromhex(identity.cell_id)
    for slot in stored:
        path = join(directory, NAME.format(slot))
        file = fs.open(path)
        try:
            reader = SnapshotReader(file.pread, file.size(), path)
            if (reader.cell_id, reader.slot) != (cell_id, slot):
                report.damage.append(f"{path} holds slot {reader.slot} of the cell {reader.cell_id.hex()}")
                continue
            report.snapshots[slot] = look(reader.chunks())
        except Corruption as damage:
            text = str(damage)
            report.damage.append(text if path in text else f"{path}: {text}")
        finally:
            file.close()
    if log.empty and (identity.has_log or (stored and stored[-1] > identity.configuration.begins_at)):
        report.damage.append(f"{directory}: the log with this replica's promises is gone")
    elif report.snapshots and log.missing_upto(max(report.snapshots)):
        report.damage.append(
            f"{directory}: the log does not reach back to the snapshot of slot {max(report.snapshots)}"
        )
    if not stored and (log.trimmed or log.floor or identity.needs_snapshot):
        report.damage.append(f"{directory}: the log continues from a snapshot that is missing")
