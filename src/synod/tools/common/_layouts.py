"""Find a replica's files from the directory that the user knows, however the cell was deployed."""

import os
from pathlib import Path
from typing import Final

from synod.base import UserError
from synod.runtime.paths import is_regular_file, path_exists
lazy from synod.core.storage import IDENTITY, find_rescued

_DATA: Final = (".", "data", "replica/data", "replica-*/data")
"""Where a replica's own directory is: in that of `synod serve`, next to its config, with `--join`, and with `synod up`."""

_CONFIGS: Final = ("replica.toml", "synod.toml", "replica/synod.toml", "replica-*/synod.toml")


def replicas_in(root: Path) -> list[Path]:
    """Return the own directory of each replica in a data directory."""
    for layout in _DATA:
        directories = {path.parent for path in _first_matches(root, str(Path(layout, "*")))}
        if found := sorted(data for data in directories if path_exists(data / IDENTITY) or find_rescued(data)):
            return found
    return []


def nodes_in(root: Path) -> list[Path]:
    """Return the directories of the named nodes that a `DistributedSystem` has run inside its process.

    Their names are arbitrary, so a parent of unrelated replicas looks the same. Never choose among them by their contents.
    """
    if any(is_regular_file(path) for path in _first_matches(root, IDENTITY, "replica.toml", "synod.toml", "lock")):
        return []  # the directory of one replica, or of a machine
    return [identity.parent for identity in _first_matches(root, f"*/{IDENTITY}")]


def replica_in(directory: str) -> str:
    """Return the own directory of the only replica in a data directory; `directory` itself if it has none.

    Raises:
        UserError: the directory is unreadable, or has several replicas.
    """
    found = replicas_in(Path(directory))
    return directory if found in ([], [Path(directory)]) else _only(found, directory)


def config_at(path: str) -> str:
    """Return the path of a replica's config, given that path or a directory with one replica.

    Raises:
        UserError: the directory is unreadable, or has no replica or several.
    """
    if not os.path.isdir(path):  # noqa: PTH112 -- `is_directory` raises if a parent is unreadable
        return path
    if found := _first_matches(Path(path), *_CONFIGS):
        return _only(found, path)
    raise UserError(f"{path} has no config of a replica. Specify that file, or the --data-dir of a listed machine.")


def recording_at(path: str) -> str:
    """Return the path of a recording, given that path or a data directory, whose newest recording is used.

    Raises:
        UserError: the directory is unreadable, has several replicas, or has no recording.
    """
    if not os.path.isdir(path):  # noqa: PTH112 -- as above
        return path
    if found := _first_matches(Path(replica_in(path)), "recording-*.synodrec"):
        return str(found[-1])
    raise UserError(f"{path} has no recording. To make one, start the replica with --set recorder.bytes=1000000000.")


def _first_matches(root: Path, *patterns: str) -> list[Path]:
    if not os.access(root, os.R_OK | os.X_OK):
        raise UserError(f"you may not read {root}. Run the command as its owner, or with sudo.")
    return next(filter(None, (sorted(root.glob(pattern)) for pattern in patterns)), [])


def _only(found: list[Path], directory: str) -> str:
    if len(found) > 1:
        raise UserError(f"{directory} holds several replicas. Specify one of them: {', '.join(map(str, found))}")
    return str(found[0])
