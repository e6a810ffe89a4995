"""A backup is found in a directory by its time."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from _backup_files import CELL, CONFIGURATION, file_of
from synod.base import UserError
from synod.core.tree import Tree
from synod.tools.backup import backup_at


def at(hour: int, second: int = 0) -> datetime:
    return datetime(2026, 1, 5, hour, 0, second, tzinfo=UTC)


def write(directory: Path, hour: int, name: str = "", cell: str = CELL) -> Path:
    path = directory / (name or f"{cell[:8]}-0a0a0a0a-20260105T{hour:02}0000.500Z.synod")
    taken_ms = int(at(hour).timestamp()) * 1000 + 500
    path.write_bytes(file_of(Tree(configuration=CONFIGURATION.encode()), cell=cell, taken_ms=taken_ms))
    return path


def test_the_last_backup_until_a_time_is_chosen_even_if_it_is_corrupted(tmp_path):
    first, renamed, corrupted = write(tmp_path, 1), write(tmp_path, 2, "monday.synod"), write(tmp_path, 3)
    corrupted.write_bytes(b"")
    (tmp_path / "notes.synod").write_text("not a backup")
    chosen = [backup_at(tmp_path, time) for time in (at(1), at(1, 59), at(2), at(4), None)]
    assert chosen == [first, first, renamed, corrupted, corrupted]


def test_without_such_a_backup_the_error_says_why(tmp_path):
    with pytest.raises(UserError, match="missing cannot be read"):
        backup_at(tmp_path / "missing", None)
    with pytest.raises(UserError, match="contains no backup"):
        backup_at(tmp_path, None)
    write(tmp_path, 1)
    with pytest.raises(UserError, match="taken at 2026-01-05 01:00:00 UTC"):
        backup_at(tmp_path, at(0))


def test_the_backups_of_two_cells_are_not_mixed(tmp_path):
    """A recovered cell has a new id, and can still use the backups from before."""
    ours = write(tmp_path, 1)
    assert backup_at(tmp_path, None, "ff" * 16) == ours
    write(tmp_path, 2, cell="ab" * 16)
    assert backup_at(tmp_path, None, CELL) == ours
    with pytest.raises(UserError, match="several cells"):
        backup_at(tmp_path, None)
