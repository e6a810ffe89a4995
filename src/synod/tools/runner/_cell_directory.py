"""The data directory of a local cell. Its subdirectories `replica-N/` are created all together or not at all.

`creating_cell` puts a *marker* file into the data directory, locks the marker while the replicas' directories are created, and
then deletes it. The operating system releases the lock if the process dies. So another command can find three states:

    no marker           the cell is complete, or does not exist yet
    a locked marker     another process is creating the cell right now
    an unlocked marker  a kill or a power failure has interrupted the creation, and `discard_unfinished` cleans up
"""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from synod.base import UserError
from synod.runtime import platform
from synod.runtime.durable import delete_file, make_directory, sync_existing, sync_name
from synod.runtime.full_disk import FREE_SPACE, is_out_of_space
from synod.runtime.paths import path_exists
from synod.tools.common import raise_on_signals

UNFINISHED: Final = ".unfinished"
"""The name of the marker file."""

_RESTORING: Final = b"restore"
"""The marker's content while a cell is restored from a backup. For a new cell, the marker is empty."""


def replica_directory(data_dir: Path, replica_id: int) -> Path:
    """Return the directory with a replica's config, log file and data."""
    return data_dir / f"replica-{replica_id}"


def replica_ids(data_dir: Path) -> list[int]:
    """Return the ids of the replicas that have a directory here."""
    suffixes = (path.name.removeprefix("replica-") for path in data_dir.glob("replica-*"))
    return sorted(int(suffix) for suffix in suffixes if suffix.isdecimal())


@contextlib.contextmanager
def creating_cell(data_dir: Path, *, is_restore: bool) -> Iterator[None]:
    """Create `data_dir`, and keep it marked as unfinished while the `with` block creates the replicas' directories.

    If the block fails or is interrupted by a signal, the new directories are deleted, so the command can be repeated.

    Raises:
        UserError: the directory cannot be created, or another process creates a cell in it.
    """
    new_directories = [path for path in (data_dir, *data_dir.parents) if not path_exists(path)]  # innermost first
    try:
        with raise_on_signals():  # SIGTERM and SIGHUP become exceptions, so that the cleanup runs
            _create_data_directory(data_dir)
            with _marked_unfinished(data_dir, is_restore=is_restore):
                yield
    except BaseException:
        with contextlib.suppress(OSError):  # stop at a directory that was never created, or is not empty
            for path in new_directories:
                path.rmdir()
        raise


def _create_data_directory(data_dir: Path) -> None:
    try:
        make_directory(data_dir, mode=0o700)
    except OSError as failure:
        advice = f". {FREE_SPACE}" if is_out_of_space(failure) else ""
        raise UserError(f"{data_dir} cannot be created: {failure.strerror}{advice}") from failure


@contextlib.contextmanager
def _marked_unfinished(data_dir: Path, *, is_restore: bool) -> Iterator[None]:
    """Keep a locked marker during the `with` block. If the block fails, delete the replicas' directories."""
    marker = data_dir / UNFINISHED
    with _locked_marker(marker, os.O_RDWR | os.O_CREAT) as descriptor:
        if replica_ids(data_dir):  # another process was faster, and its cell may be running already
            delete_file(marker)
            raise _concurrent_creation_error(data_dir)
        try:
            os.write(descriptor, _RESTORING if is_restore else b"")
            sync_existing(marker)  # the marker must be on disk before any replica's directory is
            yield
        except BaseException:
            with contextlib.suppress(OSError):  # if this cleanup fails, the marker makes the next command repeat it
                _delete_replicas(data_dir)
                delete_file(marker)
            raise
        delete_file(marker)


def discard_unfinished(data_dir: Path, *, is_restore: bool) -> None:
    """Clean up after an interrupted creation, if there was one: delete the replicas' directories and the marker.

    If a replica has ever run, it may hold data, so only the marker is deleted. A replica can have run despite the
    marker, because `synod serve` ignores the marker.

    Args:
        data_dir: the data directory of the cell.
        is_restore: whether the current command restores a backup. Only such a command may discard an interrupted
            restore. Any other command would start an empty cell where the user expects the restored data.

    Raises:
        UserError: another process is creating the cell, or a restore was interrupted and `is_restore` is False.
    """
    marker = data_dir / UNFINISHED
    if not path_exists(marker):
        return
    with _locked_marker(marker, os.O_RDWR):
        has_run = any(_has_replica_run(data_dir, replica_id) for replica_id in replica_ids(data_dir))
        if not has_run:
            was_restoring = marker.stat().st_size > 0
            if was_restoring and not is_restore:
                raise UserError(
                    f"a restore into {data_dir} was interrupted. Nothing was started. Run `synod restore` again, or "
                    "delete the directory to start an empty cell."
                )
            _delete_replicas(data_dir)
        delete_file(marker)


def _has_replica_run(data_dir: Path, replica_id: int) -> bool:
    """Whether a start has left its traces: the log file of the process, or `boot.json`, in which the storage counts starts."""
    directory = replica_directory(data_dir, replica_id)
    return path_exists(directory / "log") or any(directory.rglob("boot.json"))


def _delete_replicas(data_dir: Path) -> None:
    for replica_id in replica_ids(data_dir):
        shutil.rmtree(replica_directory(data_dir, replica_id))
    # This syncs `data_dir`, so the deletions are durable before the caller deletes the marker. Otherwise a power
    # failure could leave some of the directories without a marker, and they would look like a complete cell.
    sync_name(data_dir / UNFINISHED)


@contextlib.contextmanager
def _locked_marker(marker: Path, open_flags: int) -> Iterator[int]:
    """Open the marker, lock it without waiting, and yield its descriptor.

    Raises:
        UserError: another process holds the lock, or has deleted the marker a moment ago.
    """
    data_dir = marker.parent
    try:
        descriptor = platform.open_file(marker, open_flags)
    except FileNotFoundError:  # another process has just deleted the marker, or the whole directory
        raise _concurrent_creation_error(data_dir) from None
    try:
        try:
            platform.lock_file(descriptor, shared=False)
        except BlockingIOError:
            raise _concurrent_creation_error(data_dir) from None
        # The lock's previous holder may have deleted the marker after it was opened here. A lock on a deleted file
        # keeps no other process out.
        is_deleted = os.fstat(descriptor).st_nlink == 0
        if is_deleted:
            raise _concurrent_creation_error(data_dir)
        yield descriptor
    finally:
        os.close(descriptor)


def _concurrent_creation_error(data_dir: Path) -> UserError:
    return UserError(f"another process is creating a cell in {data_dir}. Wait until it has finished.")
