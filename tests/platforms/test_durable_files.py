"""`synod.runtime.durable`: what it writes survives a power failure, wherever users keep their files."""

import errno
import os
import re
from pathlib import Path
from unittest import mock

import pytest

from _crash_points import all_durable
from synod.runtime import platform
from synod.runtime.durable import delete_file, edit_file, make_directory, write_file

SOURCE = Path(__file__).parents[2] / "src" / "synod"


def test_files_that_must_last_are_written_by_one_module() -> None:
    """A plain write or rename can be undone by a power failure. Use `runtime/durable.py`, or give a reason here."""
    plain = re.compile(
        r"(?<!formatter)\.write_(text|bytes)\(|open\((.*, )?\"([wax]|r\+)[b+]*\"|\bO_CREAT|\.mkdir\(|makedirs\("
        r"|\.rename\(|os\.replace\(|\.replace\([\w.]+ / |shutil\.(copy|move)|os\.fsync|sync_directory|write_atomically"
    )
    exempt = ("core/", "runtime/", "tools/demo/", "tools/torment/")  # the last two keep nothing
    found = {path.relative_to(SOURCE).as_posix() for path in SOURCE.rglob("*.py") if plain.search(path.read_text())}
    assert {name for name in found if not name.startswith(exempt)} == {
        "machine/_directory.py",  # a lock
        "machine/_edge.py",  # a lock
        "processes/_child.py",  # a log
        "processes/_windows.py",  # a pipe
        "server/_host.py",  # a place for a backup on its way to a client
        "server/_recorder.py",  # a log
        "server/embedded/_private_directory.py",  # locks
        "tools/backup/_file.py",  # temporary
        "tools/backup/_output.py",  # verifies a backup before `durable.rename` gives it its name
        "tools/backup/_source.py",  # temporary
        "tools/cli/dashboard/_command.py",  # temporary
        "tools/cli/state/_records.py",  # temporary
        "tools/cli/state/_sql.py",  # temporary
        "tools/proxy/_haproxy.py",  # temporary
        "tools/runner/_cell_directory.py",  # a lock, which `durable.sync_existing` makes last
    }


def failing(name: str, number: int):
    return mock.patch.object(platform, name, side_effect=OSError(number, os.strerror(number)))


@pytest.mark.parametrize("write", [write_file, edit_file])
def test_a_power_failure_leaves_the_old_file_or_the_new_one(tmp_path: Path, write) -> None:
    (tmp_path / "file").write_text("old")
    with all_durable(tmp_path) as points:
        write(tmp_path / "file", "new")
    assert {state["file"][1] for state in points.states} == {b"old", b"new"}


def test_new_directories_and_deletions_last(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir()
    (tmp_path / "old" / "file").touch()
    with all_durable(tmp_path):
        make_directory(tmp_path / "a" / "b" / "c")
        delete_file(tmp_path / "old" / "file")
        delete_file(tmp_path / "missing" / "file")


@pytest.mark.parametrize("write", [write_file, edit_file])
def test_an_unchanged_file_is_synced_and_needs_no_space(tmp_path: Path, write) -> None:
    path = tmp_path / "file"
    with all_durable(tmp_path):
        path.touch(0o600)
        path.write_text("same")
        inode = path.stat().st_ino
        write(path, "same")
    assert path.stat().st_ino == inode


def test_a_wrong_mode_is_corrected_although_the_content_is_the_same(tmp_path: Path) -> None:
    write_file(tmp_path / "key", "same", mode=0o644)
    write_file(tmp_path / "key", "same")
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("number", [errno.EACCES, errno.EINVAL])
def test_a_directory_that_cannot_be_synced_can_be_used(tmp_path: Path, number: int) -> None:
    with failing("sync_directory", number):
        make_directory(tmp_path / "new")
        write_file(tmp_path / "new" / "file", "text")
        assert (tmp_path / "new" / "file").read_text() == "text"
        delete_file(tmp_path / "new" / "file")


def test_a_failed_sync_is_reported(tmp_path: Path) -> None:
    with failing("sync_directory", errno.EIO), pytest.raises(OSError, match="Input/output error"):
        write_file(tmp_path / "file", "text")


@pytest.mark.parametrize("link", [Path.symlink_to, Path.hardlink_to])
def test_an_edited_file_keeps_its_links_mode_and_owner(tmp_path: Path, link) -> None:
    target, path = tmp_path / "target", tmp_path / "link"
    target.write_text("the old text")
    target.chmod(0o640)
    if platform.is_root():
        os.chown(target, 0, 4711)
    link(path, target)
    before = target.stat()
    edit_file(path, "new")
    after = target.stat()
    assert (target.read_text(), path.samefile(target)) == ("new", True)
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)


def test_a_file_that_is_a_mount_point_is_edited_in_place(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("the old text")
    with all_durable(tmp_path), failing("rename", errno.EBUSY):
        edit_file(tmp_path / "file", "new")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"file": "new"}
