"""A round of `--backups` takes a backup when one is due, keeps within its space, and never loses the newest one."""

import contextlib
import io
import shutil
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from _backup_files import CELL, CONFIGURATION, file_of
from _cells import contents
from synod.admin import AdminResponse, ReplicaEndpoint
from synod.base import UserError
from synod.core.tree import Tree
from synod.tools.backup import CellBackups, Damaged, _hourly, back_up_if_due

MIDNIGHT_S = 20_000 * 86_400


class Machine:
    """A replica, a clock, and a disk whose sizes are counted in backups."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.hour, self.slot, self.origin = 0.0, 0, "0a" * 8
        self.total, self.used_by_others, self.is_truncating = 1_000, 0, False
        self.size = len(self.backup())

    def now(self) -> float:
        return MIDNIGHT_S + self.hour * 3_600

    def backup(self) -> bytes:
        tree = Tree(configuration=CONFIGURATION.encode())
        tree.slot = self.slot = self.slot + 1
        return file_of(tree, cell=CELL, taken_ms=int(self.now() * 1_000))

    def disk_usage(self, _path):
        used = self.used_by_others * self.size + sum(path.lstat().st_size for path in self.directory.iterdir())
        return shutil._ntuple_diskusage(self.total * self.size, used, self.total * self.size - used)

    def stream(self, *_, **__):
        data = self.backup()[: -1 if self.is_truncating else None]
        return Mock(status=200, headers={"Content-Length": len(data)}, read=io.BytesIO(data).read)

    def request(self, *_, **__):
        return AdminResponse(200, MagicMock(), b"{}")

    def round(self, hour: float, replica: int = 1) -> tuple[str, float]:
        self.hour = hour
        backups = CellBackups(
            replicas=[ReplicaEndpoint(replica, "", leads=False, cell_id=CELL, origin=self.origin)],
            connect=lambda *_: contextlib.nullcontext(self),
            timeout=1,
            warn=print,
            progress=print,
        )
        return back_up_if_due(backups, str(self.directory))

    def take(self, *hours: float) -> list[Path]:
        return [Path(self.round(hour)[0]) for hour in hours]

    def files(self) -> list[Path]:
        return sorted(self.directory.iterdir())


@pytest.fixture
def machine(tmp_path, monkeypatch) -> Machine:
    machine = Machine(tmp_path / "backups")
    monkeypatch.setattr(_hourly, "time", SimpleNamespace(time=machine.now, sleep=time.sleep))
    monkeypatch.setattr(shutil, "disk_usage", machine.disk_usage)
    return machine


def corrupt(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data[:200] + bytes([data[200] ^ 1]) + data[201:])


def test_a_restart_or_another_machine_continues_the_schedule(machine):
    [first] = machine.take(0)
    assert (machine.directory.stat().st_mode & 0o777, first.stat().st_mode & 0o777) == (0o700, 0o600)
    assert machine.round(0.25) == machine.round(0.25, replica=2) == ("", 2_700)
    second, pause_s = machine.round(1, replica=2)
    assert (machine.files(), pause_s) == ([first, Path(second)], 3_600)


def test_backups_are_hourly_for_a_day_and_then_daily(machine):
    paths = machine.take(*range(60))
    assert machine.files() == [paths[0], paths[24], *paths[36:]]


def test_a_long_stop_or_a_wrong_clock_does_not_empty_the_directory(machine):
    paths = machine.take(*range(0, 24 * 35, 24), 24 * 1_000, 24 * 35)
    assert machine.files() == sorted(paths[-31:])


def test_a_corrupted_backup_stands_neither_for_its_hour_nor_for_its_day(machine):
    corrupt(*machine.take(0))
    sound, _, newest = machine.take(0.5, 2, 48)
    assert machine.files() == [sound, newest]


def test_the_oldest_backups_make_way_at_the_share_of_the_disk(machine):
    machine.total = 20
    paths = machine.take(*range(6))
    assert machine.files() == paths[-4:]


def test_backups_continue_on_a_tight_disk_and_leave_the_replica_its_space(machine):
    machine.total, machine.used_by_others = 100, 77
    paths = machine.take(*range(6))
    assert machine.files() == paths[-2:]


@pytest.mark.parametrize(
    ("fault", "error", "text"),
    [
        ({"total": 4}, UserError, "larger than 20%"),
        ({"used_by_others": 797.5}, UserError, "too full"),
        ({"used_by_others": 998}, UserError, "too full"),
        ({"is_truncating": True}, Damaged, "truncated"),
    ],
)
def test_a_failed_backup_changes_nothing(machine, fault, error, text):
    machine.take(0, 1)
    before = contents(machine.directory)
    vars(machine).update(fault)
    with pytest.raises(error, match=text):
        machine.round(24 * 100)
    assert contents(machine.directory) == before


def test_only_this_cells_backups_and_its_own_leftover_are_deleted(machine):
    """The newest backup stays even on a disk that has shrunk."""
    [earlier_cell] = machine.take(0)
    machine.origin = "0b" * 8
    renamed, old, newest = machine.take(1, 2, 3)
    renamed = renamed.rename(renamed.with_name("monday.synod"))
    foreign = [old.with_name(name) for name in (old.name.replace("2024", "2023"), ".synod-backup-1234.tmp")]
    for path in (*foreign, old.with_name(f".synod-backup-{machine.origin}-1.tmp")):
        path.write_text("notes")
    machine.total = 4
    machine.round(3.5)
    assert machine.files() == sorted([earlier_cell, renamed, *foreign, newest])


def test_a_file_system_that_refuses_to_tell_its_size_gets_its_backups(machine, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", Mock(side_effect=OSError("Function not implemented")))
    assert machine.take(0, 1) == machine.files()
