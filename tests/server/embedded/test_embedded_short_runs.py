"""A short program keeps its directory small however it ends, and a full or hanging disk does not keep it from ending."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import threading
import time

import psutil
import pytest

import synod
from _waiting import PATIENCE_S, wait_for, wait_until
from synod.base import DataDirError, NoSpace
from synod.core.storage._files import RealFile
from synod.server import Host

NAMES = ["a", "b", "c"]


def size_of(directory):
    return sum(file.stat().st_size for file in directory.rglob("*"))


def test_a_local_cell_takes_little_space_for_each_start(tmp_path):
    for run in range(10):
        with synod.local(tmp_path) as cell:
            cell.create(f"/{run}")
            assert all(cell.exists(f"/{earlier}") for earlier in range(run))
    assert size_of(tmp_path) < 3 << 20


DAILY = """
import os, sys, time
folder, day, real_ns = sys.argv[1], int(sys.argv[2]), time.time_ns
time.time_ns = lambda: real_ns() + day * 86_400 * 10**9
import synod
{}
os._exit(0)
"""
LOCAL = """
cell = synod.local(folder)
for page in range(0 if day else 20):
    cell.create(f"/page{page}", bytes(900_000))
if not day:
    cell.create("/card", b"deleted-secret")
    cell.delete("/card")
cell.create(f"/day{day}")
assert all(cell.exists(f"/day{earlier}") for earlier in range(day))
"""
NODES = """
system = synod.DistributedSystem(["a"], data_dir=folder, join=False)
for page in range(0 if day else 200):
    system.write(f"page{page}", "x" * 60_000)
if not day:
    system.write("card", "deleted-secret")
    system.write("card", None)
assert system.read("day") == (day - 1 if day else None)
system.write("day", day)
"""


@pytest.mark.slow
@pytest.mark.parametrize("script", [LOCAL, NODES], ids=["local", "nodes"])
def test_a_daily_script_that_never_closes_trims_its_log(tmp_path, script):
    """Its data takes longer to snapshot than the script runs."""

    def has_secret_after(day):
        subprocess.run([sys.executable, "-c", DAILY.format(script), tmp_path, str(day)], check=True, timeout=PATIENCE_S)
        return any(b"deleted-secret" in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())

    assert has_secret_after(0)
    assert not all(has_secret_after(day) for day in range(1, 5))


CLOSES_IN_A_FINALIZER = """
import sys, synod
class App:
    def __init__(self):
        self.cell = synod.local(sys.argv[1])
    def __del__(self):
        self.cell.close()
app = App()
"""


def test_a_close_while_the_interpreter_exits_does_not_wait_for_a_stopped_thread(tmp_path):
    command = [sys.executable, "-c", CLOSES_IN_A_FINALIZER, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=PATIENCE_S)
    assert "have not stopped" not in done.stderr


@pytest.mark.slow
def test_many_starts_keep_few_files_open(tmp_path):
    """Each start adds a segment. Five nodes must fit into macOS's limit of 256 descriptors."""
    for _ in range(40):
        with synod.local(tmp_path) as cell:
            cell.exists("/")
            is_open = [file for file in psutil.Process().open_files() if str(tmp_path.resolve()) in file.path]
    assert len(list(tmp_path.glob("*.seg"))) > 30
    assert len(is_open) <= 25


class Faults:
    """Makes writes hang or fail, for the files whose name contains a text."""

    def __init__(self, monkeypatch):
        self.hangs = self.is_full = None
        self.released = threading.Event()
        write = RealFile.pwrite

        def pwrite(file, offset, data):
            name = file._path.rpartition("/")[2]
            if self.is_full is not None and self.is_full in name:
                raise NoSpace("no space left on the device")
            if self.hangs is not None and self.hangs in name:
                self.released.wait()
            write(file, offset, data)

        monkeypatch.setattr(RealFile, "pwrite", pwrite)


@pytest.fixture
def faults(monkeypatch):
    faults = Faults(monkeypatch)
    yield faults
    faults.released.set()


@pytest.fixture
def short_stop(monkeypatch):
    monkeypatch.setattr("synod.server._disk.STOP_S", 0.5)
    monkeypatch.setattr("synod.server._host.STOP_S", 0.5)


@pytest.fixture
def overdue(tmp_path, monkeypatch):
    """The directory of a local cell whose first write was a day ago."""
    real_ns = time.time_ns
    with monkeypatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: real_ns() - 86_400 * 10**9)
        with synod.local(tmp_path) as cell:
            cell.create("/key", b"kept")
    return tmp_path


def test_a_full_disk_ends_the_wait_for_a_snapshot(overdue, faults, caplog):
    faults.is_full = "snapshot"
    with synod.local(overdue):
        pass
    assert "out of disk space" in caplog.text
    assert "no progress" not in caplog.text
    faults.is_full = None
    with synod.local(overdue) as cell:
        assert list(overdue.glob("*.snap"))
        assert cell.get("/key")[0] == b"kept"


@pytest.mark.requires("pure")
@pytest.mark.usefixtures("short_stop")
def test_a_hanging_disk_ends_the_wait_for_a_snapshot_and_the_close(overdue, faults, caplog):
    faults.hangs = "snapshot"
    synod.local(overdue).close()
    assert caplog.text.count("a snapshot has made no progress") == 1
    assert "the disk has not finished its writes" in caplog.text


@pytest.mark.requires("pure")
@pytest.mark.usefixtures("short_stop")
def test_a_directory_stays_locked_until_its_hanging_disk_responds(overdue, faults):
    """The thread of the earlier run would otherwise wake up, and rename the files of the next run over each other."""

    def opens():
        with contextlib.suppress(DataDirError), synod.local(overdue) as cell:
            return cell.get("/key")[0] == b"kept"
        return False

    faults.hangs = "snapshot"
    synod.local(overdue).close()
    faults.hangs = None
    assert not opens()
    faults.released.set()
    wait_for(opens, "the end of the earlier run")


HANGS_AT_THE_START = """
import signal, sys, threading
import synod
from synod.core.storage._files import RealFile
from synod.server.embedded import _ending

def hang(file):
    print("hangs", flush=True)
    threading.Event().wait()

with {0}:
    pass
signal.signal(signal.SIGINT, signal.default_int_handler)
RealFile.sync, _ending.END_S = hang, 0.5
with {0}:
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "opening",
    ["synod.local(sys.argv[1])", "synod.DistributedSystem(['a'], data_dir=sys.argv[1], join=False)"],
    ids=["local", "nodes"],
)
def test_ctrl_c_ends_a_program_whose_disk_hangs_at_the_start(tmp_path, opening):
    command = [sys.executable, "-c", HANGS_AT_THE_START.format(opening), tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout.readline() == "hangs\n"
            program.send_signal(signal.SIGINT)
            _, errors = program.communicate(timeout=PATIENCE_S)
        finally:
            program.kill()
    assert "KeyboardInterrupt" in errors
    assert "Check the disk" in errors


@pytest.mark.requires("pure")
def test_an_orderly_stop_finishes_an_overdue_snapshot(overdue, faults, monkeypatch):
    """This is how a server trims its log in a restart loop, because it serves without waiting for the snapshot."""
    finish, hosts = Host.finish_overdue_snapshot, []

    async def only_at_the_stop(host):
        if hosts:
            faults.released.set()
            await finish(host)
        else:
            hosts.append(host)
            await wait_until(lambda: host.replica.snapshots.is_under_way)

    monkeypatch.setattr(Host, "finish_overdue_snapshot", only_at_the_stop)
    faults.hangs = "snapshot"
    synod.local(overdue).close()
    assert list(overdue.glob("*.snap"))


@pytest.mark.slow
@pytest.mark.requires("pure")
@pytest.mark.usefixtures("short_stop")
async def test_the_nodes_share_one_wait_for_a_hanging_disk(tmp_path, faults, monkeypatch, caplog):
    waits, join = [], threading.Thread.join

    def record(thread, timeout=None):
        if thread.name == "synod-disk":
            waits.append(timeout)
        join(thread, timeout)

    monkeypatch.setattr(threading.Thread, "join", record)
    async with synod.AsyncDistributedSystem(NAMES, data_dir=tmp_path, join=False):
        faults.hangs = ""
    assert caplog.text.count("the disk has not finished its writes") == len(NAMES)
    assert sum(waits) <= 0.5


@pytest.mark.slow
@pytest.mark.requires("pure")
async def test_the_event_loop_runs_while_a_close_waits_for_the_disk(tmp_path, faults, monkeypatch, caplog):
    """Only the application's event loop releases this disk, and only once a replica has begun to wait for it."""
    loop, close = asyncio.get_running_loop(), Host.close

    def release_from_the_loop(host):
        loop.call_soon_threadsafe(faults.released.set)
        close(host)

    monkeypatch.setattr(Host, "close", release_from_the_loop)
    async with synod.AsyncDistributedSystem(NAMES, data_dir=tmp_path, join=False):
        faults.hangs = ""
    assert faults.released.is_set()
    assert "the disk has not finished its writes" not in caplog.text
