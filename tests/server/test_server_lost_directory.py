"""A replica whose data directory is lost while it runs stops voting, and saves every acknowledged write from memory."""

import contextlib
import shutil
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from _cells import Replica, synod
from _waiting import PATIENCE_S, wait_for
from synod import BlockingCell, SynodError
from synod.base import Ballot, Configuration, Entry, Member
from synod.core.storage import Identity, Store, StoreOptions, WatchedFileSystem, format_directory
from synod.core.tree import Tree
from synod.tools.backup._file import open_backup


def replace_by_copy(data: Path) -> None:
    shutil.copytree(data, data.with_name("copy"))
    data.rename(data.with_name("original"))
    data.with_name("copy").rename(data)


def deleting(pattern: str) -> Callable[[Path], object]:
    return lambda data: [path.unlink() for path in data.glob(pattern)]


LOSSES = {
    "deleted": shutil.rmtree,
    "emptied": deleting("*"),
    "moved": lambda data: data.rename(data.with_name("moved")),
    "copied": replace_by_copy,
    "log": deleting("log-*"),
    "oldest segment": lambda data: min(data.glob("*.seg")).unlink(),
    "snapshots": deleting("*.snap"),
    "boot count": deleting("boot.json"),
}


def names_in(backup: Path) -> set[str]:
    with open_backup(str(backup)) as (reader, _):
        return {path.decode() for path in Tree.restore(reader.chunks()).nodes}


@pytest.mark.parametrize("loss", LOSSES)
def test_every_kind_of_loss_is_noticed(tmp_path: Path, loss: str) -> None:
    """The store's own new and deleted files are no loss, and neither is a deleted spare snapshot."""
    data, cell = tmp_path / "data", Configuration("ab" * 16, (Member(1, "127.0.0.1:7101"),))
    files, ballot = WatchedFileSystem(str(data)), Ballot(1, 1)
    format_directory(files, str(data), Identity(1, 1, cell))
    store = Store.open(files, str(data), cell_id=cell.cell_id, replica_id=1, options=StoreOptions(1 << 16))
    with contextlib.closing(store):
        files.watch()
        for slot in range(1, 10):
            store.append(promised=ballot, chosen_mark=slot, entries=[Entry(slot, ballot, bytes(40_000))])
            store.sync()
            if slot % 3 == 0:
                store.snapshot_begin(slot)
                store.snapshot_write(b"state")
                store.snapshot_commit()
        min(data.glob("*.snap")).unlink()
        assert files.lost_file() is None
        LOSSES[loss](data)
        assert files.lost_file() is not None


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["deleted", "copied"])
def test_a_busy_replica_stops_and_saves_every_acknowledged_write(tmp_path: Path, loss: str) -> None:
    """Neither an empty cell nor the stale copy starts afterwards, even when the saved file has been taken away."""
    data, acknowledged = tmp_path / "data", []
    with Replica(tmp_path) as replica, BlockingCell(replica.hosts) as client:

        def write() -> None:
            with contextlib.suppress(SynodError):
                while True:
                    acknowledged.append(client.create(f"/{len(acknowledged)}"))

        writer = threading.Thread(target=write, daemon=True)
        writer.start()
        wait_for(lambda: len(acknowledged) > 20, "some writes")
        LOSSES[loss](data)
        assert replica.process.wait(PATIENCE_S) == 3
    writer.join()
    [saved] = data.glob("rescued-*.synod")
    assert f"saved from memory to {saved}" in replica.output()
    assert synod("backup", "--from-dir", str(data), str(tmp_path / "backup")).returncode == 0
    assert names_in(tmp_path / "backup") >= set(acknowledged)
    assert str(saved) in synod("serve", str(replica.config), "--format").stderr
    saved.unlink()
    assert synod("serve", str(replica.config), "--format").returncode == 2


@pytest.mark.slow
def test_a_replica_that_is_stopped_right_after_the_loss_saves_its_data(tmp_path: Path) -> None:
    """A deploy deletes the directory and restarts the service."""
    with Replica(tmp_path) as replica:
        assert synod("create", "/kept", cell=replica.hosts).returncode == 0
        shutil.rmtree(tmp_path / "data")
        assert replica.stop() == 3
    rescued = list(tmp_path.glob("data/rescued-*"))
    assert len(rescued) == 1
    assert "/kept" in names_in(rescued[0])


@pytest.mark.slow
def test_a_replica_that_cannot_save_keeps_trying(tmp_path: Path) -> None:
    """In the meantime, it offers a copy in the temporary directory."""
    with Replica(tmp_path, prefix=["env", f"TMPDIR={tmp_path}"]) as replica:
        assert synod("create", "/kept", cell=replica.hosts).returncode == 0
        shutil.rmtree(tmp_path / "data")
        (tmp_path / "data").touch()
        wait_for(lambda: "Do not stop this process" in replica.output(), "the warning")
        assert "/kept" in names_in(*tmp_path.glob("synod-*/rescued-*"))
        (tmp_path / "data").unlink()
        assert replica.process.wait(PATIENCE_S) == 3
    assert "/kept" in names_in(*tmp_path.glob("data/rescued-*"))
