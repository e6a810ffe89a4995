"""Check a backup or a stopped replica's data directory for corruption, without changing it."""

from pathlib import Path
from typing import NamedTuple

from synod.base import UserError, counted, read_json
from synod.runtime.files import read_file
from synod.runtime.paths import is_directory, path_exists
from synod.tools.common import nodes_in, replica_in, replicas_in
lazy from synod.core.storage import RealFileSystem, verify_directory
lazy from synod.core.tree import Summary, UnknownCommand, summarize

from ._file import STREAM, Damaged, facts_of, name_of, open_backup, taken_at


class Verdict(NamedTuple):
    """The result of a check.

    Attributes:
        name: of what was checked.
        facts: its description for `--json`.
        text: its description in a sentence.
        damage: one sentence for each finding; empty if it is sound.
    """

    name: str
    facts: dict[str, object]
    text: str
    damage: list[str]


def verify(path: str) -> Verdict:
    """Check a backup or a data directory without changing it.

    Raises:
        UserError: it is neither of them, or is in use.
    """
    if path != STREAM and is_directory(Path(path)):
        return _verify_directory(path)
    damage: list[str] = []
    facts: dict[str, object] = {"file": path}
    try:
        with open_backup(path) as (reader, summary):
            header = reader.header
            facts |= facts_of(header, summary)
            text = (
                f"{counted(header.znodes, 'znode')} at slot {header.slot} of the cell {header.cell_id.hex()}, taken at "
                f"{taken_at(header):%Y-%m-%d %H:%M:%S} UTC"
            )
    except Damaged as found:
        damage.append(str(found))
        text = ""
    return Verdict(name_of(path), facts, text, damage)


def _verify_directory(path: str) -> Verdict:
    root = Path(path)
    nodes = nodes_in(root)
    directories = sorted({*replicas_in(root), *nodes})
    if len(directories) <= 1:
        return _verify_replica(str(nodes[0]) if nodes else path)
    verdicts = [_verify_replica(str(directory)) for directory in directories]
    replicas = [verdict.facts | {"sound": not verdict.damage, "damage": verdict.damage} for verdict in verdicts]
    lines = [counted(len(verdicts), "replica"), *(f"  {verdict.name}: {verdict.text}" for verdict in verdicts)]
    damage = [sentence for verdict in verdicts for sentence in verdict.damage]
    return Verdict(path, {"directory": path, "replicas": replicas}, "\n".join(lines), damage)


def _verify_replica(path: str) -> Verdict:
    directory = replica_in(path)
    try:
        found = verify_directory(RealFileSystem(read_only=True), directory, summarize)
    except UnknownCommand as newer:
        raise UserError(f"{directory} was written by a newer synod: {newer}") from newer
    facts: dict[str, object] = {"directory": directory}
    text = ""
    if found.identity is not None:
        snapshots: dict[int, dict[str, object]] = {}
        for slot, one in found.snapshots.items():
            assert isinstance(one, Summary)
            if not one.head.configuration:
                found.damage.append(f"{directory}: the snapshot of slot {slot} lists no members")
            elif one.head.slot != slot:
                found.damage.append(f"{directory}: the snapshot of slot {slot} holds the state of slot {one.head.slot}")
            else:
                snapshots[slot] = {"znodes": one.znodes - 1, "digest": one.digest.to_bytes(16, "big").hex()}
        facts |= {
            "cell_id": found.identity.cell_id,
            "id": found.identity.replica_id,
            "segments": found.segments,
            "records": found.records,
            "slots": found.slots,
            "snapshots": snapshots,
        }
        text = (
            f"replica {found.identity.replica_id} of the cell {found.identity.cell_id}, {counted(found.records, 'record')} in "
            f"{counted(found.segments, 'log segment')}, "
            + (f"snapshots of the slots {', '.join(map(str, snapshots))}" if snapshots else "no snapshot")
        )
    return Verdict(directory, facts, text, found.damage + _seat_damage(Path(path)))


def _seat_damage(root: Path) -> list[str]:
    """Check the one file outside the replica's own directory that a machine with `--join` cannot write again."""
    seat = root / "replica" / "seat.json"
    if is_directory(seat.parent) and path_exists(root / "lock"):
        try:
            read_json(read_file(seat))
        except OSError, ValueError:
            return [f"{seat} is missing or corrupted"]
    return []
