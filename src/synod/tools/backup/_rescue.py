"""`synod backup --from-dir`: make a backup from the data directory of a stopped replica, without changing the directory.

`synod.core.rescue` explains which writes the backup has, and how survivors are ranked.

A directory with any damage is refused. One that the cell has rejected, such as an older copy or `refused-ORIGIN/`, can
be read as long as it is intact.
"""

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from synod.base import Corruption, DataDirError, UserError, counted
from synod.core.rescue import Survivor, replay
from synod.core.storage import IDENTITY, BackupHeader, RealFileSystem, Stored, find_rescued, read_directory
from synod.core.tree import Tree, UnknownCommand
from synod.runtime.paths import is_directory
from synod.tools.common import replicas_in

from ._file import Damaged, open_backup

_REPAIRS: Final = (". Replace the replica", "; it will be fetched")
"""How messages about damage begin their advice for a cell that has a majority. That advice is wrong here."""


@dataclass(frozen=True, slots=True)
class Rescued:
    """A backup that was made from a data directory.

    Args:
        header: of the backup.
        parts: the bytes of the whole file.
        statement: for the operator: how recent the data is, and what may be missing.
        facts: the same for `--json`.
    """

    header: BackupHeader
    parts: list[bytes]
    statement: str
    facts: dict[str, object]


@dataclass(frozen=True, slots=True)
class _Replayed:
    """The state that one directory holds. `replica` is None for a backup that a replica has saved from memory."""

    directory: Path
    cell_id: str
    replica: int | None
    state: Survivor


def rescue(directory: str, *, target: str | None = None) -> Rescued:
    """Make a backup from a data directory. Of the replicas of `synod up`, the newest sound one is used.

    Args:
        directory: of a stopped replica, of a machine with `--join`, or of `synod up`.
        target: the file to which the caller will write the backup.

    Raises:
        UserError: the directory has no data, is in use or unreadable, was written by a newer version, or contains `target`.
        Damaged: the data is corrupted.
    """
    root = Path(directory)
    if target not in (None, "-") and Path(str(target)).resolve().is_relative_to(root.resolve()):
        raise UserError(f"{target} is inside {directory}. Nothing was written. Choose a file in another directory.")
    newest: _Replayed | None = None
    damage: list[str] = []
    with _without_supervisor(root):
        for data in _replicas_in(root):
            try:
                found = _read(data)
            except UnknownCommand as newer:
                raise UserError(f"{data} was written by a newer synod: {newer}. Use that version.") from newer
            except (Corruption, Damaged) as broken:
                damage.append(_without_repair(str(broken)))
                continue
            if found.state.tree.zxid > 1 and (newest is None or found.state.position > newest.state.position):
                newest = found
    if newest is None and damage:
        raise Damaged(
            f"{damage[0]}. No backup was made. Keep this directory, and use that of another replica, or your latest "
            f"backup. `synod verify` lists all the damage. If only one of several snapshots is damaged, copy the "
            "directory, remove that snapshot from the copy, and use the copy."
        )
    if newest is None:
        raise UserError(
            f"the replica in {directory} has never received any data. No backup was made. Use the directory of "
            "another replica, or your latest backup."
        )
    return _as_backup(newest, damage)


@contextlib.contextmanager
def _without_supervisor(root: Path) -> Iterator[None]:
    """Hold the lock of the directory. With `--join`, its supervisor could otherwise start or replace the replica."""
    try:
        if not is_directory(root):
            raise UserError(f"{root} is not a directory. Specify the data directory of a stopped replica.")
        next(root.iterdir(), None)
        with contextlib.closing(RealFileSystem(read_only=True).lock(str(root / "lock"))):
            yield
    except (DataDirError, PermissionError) as refusal:
        if isinstance(refusal, PermissionError) or isinstance(refusal.__cause__, PermissionError):
            raise UserError(f"you may not read {root}. Run the command as its owner, or with sudo.") from refusal
        raise


def _replicas_in(root: Path) -> list[Path]:
    if found := replicas_in(root):
        return found
    raise UserError(
        f"{root} contains no replica's data, because it has no {IDENTITY}. Specify the `data_dir` of a replica's "
        "config, or the --data-dir of `synod up` or `synod run --join`. Check that the disk is mounted."
    )


def _without_repair(damage: str) -> str:
    for advice in _REPAIRS:
        damage = damage.partition(advice)[0]
    return damage


def _read(directory: Path) -> _Replayed:
    """Read a directory. A backup that its replica has saved from memory is newer than any other file in it."""
    rescued = find_rescued(directory)
    if rescued is None:
        return _replay(directory, read_directory(RealFileSystem(read_only=True), str(directory)))
    position, path = rescued
    with open_backup(str(path)) as (reader, _):
        state = Survivor(Tree.restore(reader.chunks()), position, reader.header.taken_ms)
        return _Replayed(directory, reader.header.cell_id.hex(), None, state)


def _replay(directory: Path, stored: Stored) -> _Replayed:
    """Apply the log to the snapshot.

    Raises:
        Corruption: the snapshot is not a valid state.
        UnknownCommand: a newer version wrote the data.
    """
    first = stored.identity.configuration
    tree = Tree(zxid=first.zxid_first, configuration=first.encode())
    if stored.snapshot_slot:
        tree = Tree.restore(stored.chunks)
        if tree.slot != stored.snapshot_slot or not tree.configuration:
            raise Corruption(f"{directory}: the snapshot of slot {stored.snapshot_slot} holds another state")
    state = replay(tree, stored.entries, stored.chosen_mark)
    return _Replayed(directory, first.cell_id, stored.identity.replica_id, state)


def _as_backup(found: _Replayed, skipped: list[str]) -> Rescued:
    now_ms = int(time.time() * 1000)
    header, parts = found.state.backup(found.cell_id, now_ms)
    facts: dict[str, object] = {
        "directory": str(found.directory),
        "replica": found.replica,
        "position": list(found.state.position),
        "last_write_ms": found.state.written_ms or None,
        "unconfirmed_entries": found.state.unconfirmed,
        "omitted_entries": found.state.after_gap,
    }
    return Rescued(header, parts, _statement(found, skipped, now_ms), facts)


def _statement(found: _Replayed, skipped: list[str], now_ms: int) -> str:
    position, when = ".".join(map(str, found.state.position)), "an unknown time"
    if found.state.written_ms:
        when = f"{datetime.fromtimestamp(found.state.written_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
    source = "the data that was saved from memory" if found.replica is None else f"replica {found.replica}"
    lines = [
        *(f"Skipped a damaged replica: {damage}." for damage in skipped),
        f"Read {source} in {found.directory}: position {position}, last write at {when}.",
        "Later writes are missing, if the cell acknowledged any while this replica was down or behind.",
    ]
    if found.state.unconfirmed:
        lines.append(
            f"Included {counted(found.state.unconfirmed, 'log record')} that this replica did not know to be committed. "
            "Their clients may not have received a response."
        )
    if found.state.after_gap:
        lines.append(f"Left out {counted(found.state.after_gap, 'log record')} after a gap in the log.")
    if found.state.written_ms > now_ms:
        lines.append("This machine's clock is behind the last write. Correct the clocks before you restore.")
    lines.append("If other replicas have survived, read them too, and restore the one with the highest position.")
    return "\n".join(lines)
