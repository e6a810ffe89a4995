"""Which names the replicas of `LocalReplicas` have. The cell itself knows only their ids.

A directory whose nodes never changed has no roster: its ids follow the sorted names. The first change writes `nodes.json`.

A membership change takes several steps, and a crash can come between any two. So a node is the *spare* from before it is added
until it serves, and from before it is removed until its data is deleted. A spare may or may not be a member of the cell, and the
cell may need its vote. Recovery has one rule: start the spare, and remove it. That undoes an addition, and completes a removal.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from synod.base import DataDirError, NoSpace, StorageError
from synod.core.storage import RealFileSystem, decode_checksummed, encode_checksummed, give_away, read_all
from synod.runtime.durable import replacing
from synod.runtime.full_disk import FREE_SPACE, is_out_of_space

ROSTER: Final = "nodes.json"
_FORMAT: Final = 1


@dataclass(frozen=True, slots=True)
class Roster:
    """The replica id of each name. `nodes` all vote, and `spare` has at most one entry."""

    nodes: Mapping[str, int]
    spare: Mapping[str, int] = field(default_factory=dict)

    @property
    def ids(self) -> dict[str, int]:
        """The nodes and the spare."""
        return {**self.nodes, **self.spare}

    def save(self, root: str) -> None:
        """Replace the roster of a directory atomically."""
        document: dict[str, object] = {"format": _FORMAT, "nodes": self.nodes, "spare": self.spare}
        path = f"{root}/{ROSTER}"
        try:
            with replacing(Path(path)) as file:
                file.write(encode_checksummed(document))
                give_away(file.fileno(), path)
        except OSError as failure:
            message = f"{path} cannot be written: {failure.strerror}"
            if is_out_of_space(failure):
                raise NoSpace(f"{message}. {FREE_SPACE}") from failure
            if isinstance(failure, PermissionError | FileNotFoundError):
                raise DataDirError(message) from failure
            raise StorageError(message) from failure

    @classmethod
    def load(cls, root: str) -> Roster | None:
        """Return the roster of a directory, or None if its nodes never changed.

        Raises:
            DataDirError: the file is corrupted, or a newer version wrote it.
        """
        fs, path = RealFileSystem(), f"{root}/{ROSTER}"
        if not fs.exists(path):
            return None
        try:
            document = decode_checksummed(read_all(fs, path), path)
        except DataDirError:
            raise DataDirError(
                f"{path} is corrupted. Restore that file from a backup, or use another data_dir."
            ) from None
        match document:
            case {"format": version, "nodes": dict(nodes), "spare": dict(spare)} if version == _FORMAT:
                return cls(nodes, spare)
        raise DataDirError(f"{path} was written by a newer synod. Start the newer version.")
