"""Stops a replica whose data directory is lost while it runs, and saves the state in its memory as a backup.

A replica cannot know whether it has the last copy, because the same command may reach the other machines a moment later. So
it always saves. The backup goes into the data directory: a service may be unable to write anywhere else, `synod backup
--from-dir` looks there, and a directory that is not empty is never formatted for a new cell.
"""

import asyncio
import contextlib
import logging
import tempfile
from pathlib import Path
from typing import Final

from synod.base import SynodError
from synod.core.rescue import replay
from synod.core.storage import RESCUED_NAME, RealFileSystem, mark_rolled_back
from synod.runtime.durable import write_file

from ._host import Host

logger = logging.getLogger("synod.server")

CHECK_S: Final = 0.25
"""Time between two checks of the directory. The backup includes the writes that are accepted in between."""

SETTLE_S: Final = 1.0
"""Pause before each attempt to save, and before its check. The command that deletes the directory may still be running."""


async def stop_if_directory_is_lost(host: Host) -> None:
    """Check the data directory until it is lost, and then stop the replica."""
    while (loss := await asyncio.to_thread(directory_loss, host)) is None:  # noqa: ASYNC110
        await asyncio.sleep(CHECK_S)
    host.failed(loss)


def directory_loss(host: Host) -> str | None:
    """Return what has happened to the data directory; None if it is intact."""
    name = host.lost_file()
    return name and f"{Path(host.config.data_dir, name)} was deleted, moved or replaced while the replica was running"


def recovery_advice(rescued: Path, replica: int) -> str:
    """Return what to do with a saved backup, and with its replica."""
    return (
        f"The replica's data was saved from memory to {rescued}. Copy that file to a safe place, because it may be the "
        f"last copy. If the other replicas have a majority, run `synod member replace {replica}`; with --join, that is "
        "automatic. Otherwise, follow docs/operations/recovery.md"
    )


async def save_last_copy(host: Host, loss: str, must_exit: asyncio.Event) -> str:
    """Save the state of a replica that has stopped, and retry until `must_exit`. Returns the outcome, for the operator."""
    replica, directory = host.replica, Path(host.config.data_dir)
    logger.error("%s. It has stopped voting, and is saving its data from memory. Do not kill this process", loss)
    survivor = replay(replica.tree, replica.entries_in_memory(), replica.paxos.chosen_mark)
    if survivor.tree.slot < replica.paxos.chosen_mark:
        loss += ". The replica had not read all of its log yet, so the saved data lacks the latest writes"
    backup = b"".join(survivor.backup(host.config.cell_id, host.corrected_ms())[1])
    path = directory / RESCUED_NAME.format(*survivor.position)
    spare: Path | None = None
    while True:
        await asyncio.sleep(SETTLE_S)
        try:
            _write(path, backup, loss)
            await asyncio.sleep(SETTLE_S)
            path.stat()
        except (OSError, SynodError) as failure:
            # A temporary directory may end with the process, so a copy there is no reason to exit.
            spare = spare or _write_spare(path.name, backup)
            outcome = f"cannot save the data to {path}: {failure}. The data is only in {spare or 'memory'}"
            if must_exit.is_set():
                return f"{loss}, and it {outcome}"
            host.warn_limited("last copy", f"{outcome}. Retrying. Do not stop this process before you have a safe copy")
        else:
            return f"{loss}. {recovery_advice(path, replica.id)}"


def _write(path: Path, backup: bytes, loss: str) -> None:
    files, directory = RealFileSystem(), str(path.parent)
    files.make_dir(directory)
    mark_rolled_back(files, directory, loss)  # whatever is in the directory now may lack votes
    write_file(path, backup)


def _write_spare(name: str, backup: bytes) -> Path | None:
    with contextlib.suppress(OSError), contextlib.ExitStack() as undo:
        directory = Path(tempfile.mkdtemp(prefix="synod-"))
        undo.callback(directory.rmdir)
        write_file(directory / name, backup)
        undo.pop_all()
        return directory / name
    return None
