"""The private cell of a directory keeps its data, is shared by its users, and is closed to other accounts."""

import contextlib
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import synod
from _waiting import wait_for
from synod.base import DataDirError
from synod.server.embedded import NoPrivateDirectory, PrivateCell, find_directory

HOLDER = """
import os, pathlib, sys, time, synod
from synod.client._internal import allow_pauses
from synod.server.embedded import PrivateCell

cell = PrivateCell(pathlib.Path(sys.argv[1]))
if sys.argv[2] == "server":
    allow_pauses(cell.hosts)
client = synod.BlockingCell(cell.hosts, session_timeout_ms=300_000)
client.create("/held", ephemeral=True)
client.create("/kept", b"1")
print(flush=True)
sys.stdin.readline()
if (child := os.fork()) != 0:
    print(child, flush=True)
time.sleep(600)
"""


@pytest.fixture
def directory(tmp_path):
    return find_directory(tmp_path)


@contextlib.contextmanager
def joined(directory: Path) -> Iterator[synod.BlockingCell]:
    with contextlib.closing(PrivateCell(directory)) as cell, synod.BlockingCell(cell.hosts) as client:
        yield client


@contextlib.contextmanager
def holder(directory: Path, role: str = "server") -> Iterator[subprocess.Popen[bytes]]:
    """Another process that uses the cell, and holds an ephemeral znode. After a line of input, it forks."""
    command = [sys.executable, "-c", HOLDER, str(directory), role]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            assert process.stdout.readline()
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextlib.contextmanager
def system_in(directory: Path) -> Iterator[synod.DistributedSystem]:
    with (
        contextlib.closing(PrivateCell(directory)) as cell,
        synod.DistributedSystem(["a"], cell=cell.hosts) as system,
    ):
        yield system


def new_token(client: synod.BlockingCell) -> int:
    return client.exists(client.create("/token-", sequential=True)).czxid


def test_each_start_issues_higher_tokens_than_a_temporary_cell_before_it(directory):
    """Otherwise a database that a test has used would refuse the service's writes."""
    with joined(directory) as client:
        first = new_token(client)
    with synod.local() as temporary:
        between = new_token(temporary)
    with joined(directory) as client:
        assert first < between < new_token(client)
        assert client.exists("/token-0000000000").czxid == first  # the replay gives the same zxids


def test_a_start_after_a_kill_has_the_data_and_none_of_the_locks(directory):
    with holder(directory):
        pass
    with joined(directory) as client:
        assert client.get("/kept")[0] == b"1"
        assert client.exists("/held") is None


def test_a_script_keeps_its_locks_for_as_long_as_it_trusts_its_lease(directory):
    """It may still run, and cannot find the port of the next run."""
    with holder(directory, "script"):
        pass
    with contextlib.closing(PrivateCell(directory)) as cell, synod.BlockingCell(cell.hosts) as client:
        cell.expire_disconnected()
        assert client.exists("/held") is not None


def test_lifetimes_pass_between_runs(directory, monkeypatch):
    with system_in(directory) as system:
        system.write("offer", 1, ttl_s=3_600)
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 7_200 * 10**9)
    with system_in(directory) as system:
        wait_for(lambda: system.read("offer") is None, "the end of the lifetime")


def test_another_user_takes_over_and_sessions_continue(directory):
    first = PrivateCell(directory)
    with contextlib.closing(first), joined(directory) as client:
        client.create("/mine", ephemeral=True)
        first.close()
        wait_for(lambda: _responds(client), "the takeover")
        assert client.exists("/mine") is not None


def _responds(client: synod.BlockingCell) -> bool:
    with contextlib.suppress(synod.SynodError):
        return client.exists("/") is not None
    return False


@pytest.mark.slow
def test_a_killed_process_loses_its_locks_and_the_replica_although_its_forked_child_lives(directory):
    with holder(directory) as process, joined(directory) as client:
        client.create("/mine", ephemeral=True)
        process.stdin.write(b"\n")
        process.stdin.flush()
        assert process.stdout.readline()
        process.kill()
        wait_for(lambda: _responds(client), "the takeover")
        wait_for(lambda: _responds(client) and client.exists("/held") is None, "the end of the dead session")
        assert client.exists("/mine") is not None


@pytest.mark.parametrize("loss", ["all", "data", "replaced"])
def test_the_replica_stops_when_its_directory_is_deleted(directory, caplog, loss):
    """Otherwise it would acknowledge writes that reach no file, beside the new cell of the next process."""
    with contextlib.closing(PrivateCell(directory)) as cell:
        if loss == "replaced":
            (directory / "copy").touch()
            (directory / "copy").replace(directory / "users.lock")
        else:
            shutil.rmtree(directory if loss == "all" else directory / "data")
        wait_for(lambda: not _listens(cell.hosts), "the end of the replica")
    assert f"{directory} was deleted or moved" in caplog.text


def _listens(hosts: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(hosts.partition(":")[2]))) == 0


def test_a_cell_in_the_state_directory_stays_there_when_its_home_becomes_writable(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for home in ("shop", "blog"):
        (tmp_path / home).mkdir()
        (tmp_path / home / "synod-local").touch()  # this stops root too
    spare = find_directory(tmp_path / "shop")
    assert spare.is_relative_to(tmp_path / "state")
    assert spare != find_directory(tmp_path / "blog")
    (tmp_path / "shop" / "synod-local").unlink()
    assert find_directory(tmp_path / "shop") == spare


def test_only_the_owner_can_read_the_directory_even_after_a_copy(directory):
    for _ in range(2):
        with joined(directory):
            assert stat.S_IMODE(directory.stat().st_mode) == 0o700
        directory.chmod(0o755)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_the_directory_of_another_account_is_refused_and_not_replaced_by_memory(directory):
    os.chown(directory, 65534, -1)
    with pytest.raises(DataDirError, match="belongs to another account") as refusal:
        PrivateCell(directory).close()
    assert not isinstance(refusal.value, NoPrivateDirectory)
    assert not list(directory.iterdir())


@pytest.mark.skipif(shutil.which("git") is None, reason="git is missing")
def test_git_ignores_the_directory(directory, tmp_path):
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    with joined(directory):
        assert subprocess.check_output(["git", "status", "--porcelain"], cwd=tmp_path) == b""


FULL_DISK = """
import errno, os, pathlib, sys, synod
from synod.server.embedded import PrivateCell

def write_little(descriptor, data, offset, write=os.pwrite):
    if len(data) > 8192:  # the small files fit, and a segment of the log does not
        raise OSError(errno.ENOSPC, "No space left on device")
    return write(descriptor, data, offset)

os.pwrite = write_little
try:
    PrivateCell(pathlib.Path(sys.argv[1]))
except synod.Unavailable as error:
    print(error)
"""


@pytest.mark.slow
def test_a_full_disk_is_named_in_a_program_that_configures_no_logging(directory):
    command = [sys.executable, "-c", FULL_DISK, str(directory)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert "cannot start, because its disk is full" in result.stdout
    assert "out of disk space" in result.stderr
