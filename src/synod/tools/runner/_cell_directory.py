"""The directory of a local cell, whose `replica-N/` are created all together or not at all.

While they are created, a marker file lies beside them, and the creating process holds its lock. So a marker without a lock
means that a kill or a power failure has interrupted the creation, and the next command begins again.
"""

from __future__ import annotations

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
"""The marker. It is empty for a new cell, and holds `_RESTORING` for a cell from a backup."""

_RESTORING: Final = b"restore"


def replica_directory(data_dir: Path, replica_id: int) -> Path:
    """Return the directory with a replica's config, log file and data."""
    return data_dir / f"replica-{replica_id}"


def replica_ids(data_dir: Path) -> list[int]:
    """Return the ids of the replicas that have a directory here."""
    suffixes = (path.name.removeprefix("replica-") for path in data_dir.glob("replica-*"))
    return sorted(int(suffix) for suffix in suffixes if suffix.isdecimal())


@contextlib.contextmanager
def creating_cell(data_dir: Path, *, is_restore: bool) -> Iterator[None]:
    """Let the body create the replicas' directories. If it fails, delete them, so that the command can be repeated.

    Raises:
        UserError: the directory cannot be created, or another process creates a cell in it.
    """
    missing = [path for path in (data_dir, *data_dir.parents) if not path_exists(path)]
    try:
        with raise_on_signals():
            try:
                make_directory(data_dir, mode=0o700)
            except OSError as failure:
                cure = f". {FREE_SPACE}" if is_out_of_space(failure) else ""
                raise UserError(f"{data_dir} cannot be created: {failure.strerror}{cure}") from failure
            with _marked(data_dir, is_restore=is_restore):
                yield
    except BaseException:
        with contextlib.suppress(OSError):  # it was not created, or is not empty
            for path in missing:
                path.rmdir()
        raise


@contextlib.contextmanager
def _marked(data_dir: Path, *, is_restore: bool) -> Iterator[None]:
    marker = data_dir / UNFINISHED
    with _locked(marker, os.O_RDWR | os.O_CREAT) as descriptor:
        if replica_ids(data_dir):  # another process was faster, and its cell may be running already
            delete_file(marker)
            raise _another_process(data_dir)
        try:
            os.write(descriptor, _RESTORING if is_restore else b"")
            sync_existing(marker)
            yield
        except BaseException:
            with contextlib.suppress(OSError):  # the marker stays then, and the next command tries again
                _delete_replicas(data_dir)
                delete_file(marker)
            raise
        delete_file(marker)


def discard_unfinished(data_dir: Path, *, is_restore: bool) -> None:
    """Delete the directories of a cell whose creation was interrupted, unless one of its replicas has ever run.

    Raises:
        UserError: another process is creating the cell, or a restore was interrupted and this is not one.
    """
    marker = data_dir / UNFINISHED
    if not path_exists(marker):
        return
    with _locked(marker, os.O_RDWR):
        directories = [replica_directory(data_dir, replica_id) for replica_id in replica_ids(data_dir)]
        # Older releases ignore the marker, and so does `synod serve`.
        has_run = any(path_exists(path / "log") or any(path.rglob("boot.json")) for path in directories)
        if not has_run:
            if marker.stat().st_size and not is_restore:
                raise UserError(
                    f"a restore into {data_dir} was interrupted. Nothing was started. Run `synod restore` again, or "
                    "delete the directory to start an empty cell."
                )
            _delete_replicas(data_dir)
        delete_file(marker)


def _delete_replicas(data_dir: Path) -> None:
    for replica_id in replica_ids(data_dir):
        shutil.rmtree(replica_directory(data_dir, replica_id))
    sync_name(data_dir / UNFINISHED)  # the marker must outlast the directories


@contextlib.contextmanager
def _locked(marker: Path, flags: int) -> Iterator[int]:
    """Open the marker, lock it, and yield its descriptor."""
    try:
        descriptor = platform.open_file(marker, flags)
    except FileNotFoundError:
        raise _another_process(marker.parent) from None
    try:
        try:
            platform.lock_file(descriptor, shared=False)
        except BlockingIOError:
            raise _another_process(marker.parent) from None
        if not os.fstat(descriptor).st_nlink:  # its previous holder has deleted it just now
            raise _another_process(marker.parent)
        yield descriptor
    finally:
        os.close(descriptor)


def _another_process(data_dir: Path) -> UserError:
    return UserError(f"another process is creating a cell in {data_dir}. Wait until it has finished.")
